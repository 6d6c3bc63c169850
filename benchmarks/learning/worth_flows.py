"""The flows of `billow bench worth`, each with a solver that runs at several resolutions.

A solver takes a state (channels, cells, cells) of a periodic domain, and how many times coarser
that grid is than the flow's own. It yields the outputs that follow.
"""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numba
import numpy as np
from scipy import fft

from benchmarks.learning import large_case as gas
from workflow.data.types import Array

HALO = gas.HALO
VORTEX_VISCOSITY, VORTEX_INTERVAL, VORTEX_STEPS, VORTEX_WAVES = 5e-4, 0.008, 3, 12
MIXTURE_STEP, MIXTURE_STEPS = 5.0, 2


class Flow(NamedTuple):
    """A problem and its solver.

    Attributes:
        start: Returns a random state for the cells along an axis and a seed.
        solve: The solver.
        cells: Along each axis.
        spin_up: Outputs after the start that are discarded.
        coarsenings: The factors by which the cheaper solvers divide the cells.
    """

    start: Callable[[int, int], Array]
    solve: Callable[[Array, float], Iterator[Array]]
    cells: int
    spin_up: int
    coarsenings: tuple[float, ...]


def gas_start(cells: int, seed: int) -> Array:
    return next(gas.turbulence(cells, 2, seed=seed))


def solve_gas(state: Array, coarsening: float) -> Iterator[Array]:
    """Solve the equations of `large_case.turbulence` with a compiled kernel."""
    spacing = float(coarsening)  # so that the kernel is compiled once
    now = np.pad(state.astype(np.float32), [(0, 0), (HALO, HALO), (HALO, HALO)], "wrap")
    first, second = now.copy(), now.copy()
    velocity = np.empty_like(now[1:])
    steps = math.ceil(gas.STEPS_PER_OUTPUT / coarsening)
    step = gas.TIME_STEP * gas.STEPS_PER_OUTPUT / steps
    while True:
        for _ in range(steps):
            _gas_stage(now, now, first, velocity, step / 3, spacing)
            _gas_stage(now, first, second, velocity, step / 2, spacing)
            _gas_stage(now, second, first, velocity, step, spacing)
            now, first = first, now
        yield now[:, HALO:-HALO, HALO:-HALO].copy()


@numba.njit(fastmath=True, error_model="numpy")  # type: ignore[untyped-decorator]
def _gas_stage(
    base: Array, stage: Array, out: Array, velocity: Array, step: float, spacing: float
) -> None:
    """Add the tendency of `stage` over one step to `base`. All arrays have a periodic halo."""
    padded, density = stage.shape[1], stage[0]
    cells = padded - 2 * HALO
    for axis in range(2):
        for i in range(padded):
            for j in range(padded):
                velocity[axis, i, j] = stage[1 + axis, i, j] / density[i, j]
    u, v = velocity[0], velocity[1]
    viscous = gas.VISCOSITY / spacing**2
    hyperviscous = gas.HYPERVISCOSITY / spacing  # part of the scheme, which keeps any grid stable
    of_near = np.float32(step * (viscous + 4 * hyperviscous))
    of_far, of_flux = np.float32(-step * hyperviscous), np.float32(-step / (2 * spacing))
    for channel in range(3):
        q, old, new = stage[channel], base[channel], out[channel]
        forcing = gas.FORCING * (channel > 0)
        of_own = np.float32(step * (forcing - 4 * viscous - 12 * hyperviscous))
        along_y, along_x = np.float32(channel == 1), np.float32(channel == 2)
        for row in range(cells):
            i = row + HALO
            for column in range(cells):
                j = column + HALO
                flux = q[i + 1, j] * u[i + 1, j] - q[i - 1, j] * u[i - 1, j]
                flux += q[i, j + 1] * v[i, j + 1] - q[i, j - 1] * v[i, j - 1]
                flux += along_y * (density[i + 1, j] - density[i - 1, j])
                flux += along_x * (density[i, j + 1] - density[i, j - 1])
                near = q[i + 1, j] + q[i - 1, j] + q[i, j + 1] + q[i, j - 1]
                far = q[i + 2, j] + q[i - 2, j] + q[i, j + 2] + q[i, j - 2]
                change = of_flux * flux + of_own * q[i, j] + of_near * near + of_far * far
                new[i, j] = old[i, j] + change
            for k in range(HALO):
                new[i, k], new[i, cells + HALO + k] = new[i, cells + k], new[i, HALO + k]
        for k in range(HALO):
            for j in range(padded):
                new[k, j], new[cells + HALO + k, j] = new[cells + k, j], new[HALO + k, j]


def _wavenumbers(cells: int) -> tuple[Array, Array]:
    """Return those of a real transform on a domain of length 2 pi."""
    along_y, along_x = fft.fftfreq(cells, 1 / cells), fft.rfftfreq(cells, 1 / cells)
    ky, kx = np.meshgrid(along_y, along_x, indexing="ij")
    return ky.astype(np.float32), kx.astype(np.float32)


def _on_grid(spectra: Array, cells: int) -> Array:
    """Return the spectra of a real transform for another grid, without its shortest wave."""
    kept = min(cells, spectra.shape[-2]) // 2
    resized = np.zeros((len(spectra), cells, cells // 2 + 1), spectra.dtype)
    for rows in (slice(kept), slice(1 - kept, None)):
        resized[:, rows, :kept] = spectra[:, rows, :kept]
    return resized


def vortex_start(cells: int, seed: int) -> Array:
    """Return a velocity without divergence, with an RMS of 1."""
    ky, kx = _wavenumbers(cells)
    length = np.hypot(ky, kx)
    noise = fft.rfft2(np.random.default_rng(seed).standard_normal((cells, cells)))
    stream = noise * length * np.exp(-np.square(length / VORTEX_WAVES))
    velocity = fft.irfft2([1j * kx * stream, -1j * ky * stream])
    return np.asarray(velocity / velocity.std(), np.float32)


def solve_vortices(state: Array, coarsening: float) -> Iterator[Array]:
    """Solve incompressible flow by a dealiased spectral method, in single precision.

    Basdevant's form of the advection needs four transforms. Heun's method of third order advances
    the vorticity, with an integrating factor for the viscosity.
    """
    cells, steps = state.shape[-1], math.ceil(VORTEX_STEPS / coarsening)
    step = VORTEX_INTERVAL / steps
    ky, kx = _wavenumbers(cells)
    squared = ky**2 + kx**2
    to_velocity = np.array([1j * kx, -1j * ky], np.complex64) / squared.clip(1)
    of_products = step * np.array([ky * kx, ky**2 - kx**2])
    decay = np.exp(-VORTEX_VISCOSITY * squared * step / 3)

    def change(vorticity: Array) -> Array:
        u, v = fft.irfft2(_on_grid(to_velocity * vorticity, 3 * cells // 2), norm="forward")
        products = fft.rfft2([v * v - u * u, u * v], norm="forward")
        return np.asarray((of_products * _on_grid(products, cells)).sum(axis=0))

    u, v = _on_grid(fft.rfft2(state.astype(np.float32), norm="forward"), cells)
    vorticity = 1j * (ky * v - kx * u)
    while True:
        for _ in range(steps):
            first = change(vorticity)
            second = change(decay * (vorticity + first / 3))
            third = change(decay * (decay * vorticity + 2 / 3 * second))
            vorticity = decay * (decay**2 * (vorticity + first / 4) + 3 / 4 * third)
        yield fft.irfft2(to_velocity * vorticity, norm="forward")


def mixture_start(cells: int, seed: int) -> Array:
    return np.random.default_rng(seed).normal(0.5, 0.1, (1, cells, cells))


def solve_mixture(state: Array, coarsening: float) -> Iterator[Array]:
    """Solve the Cahn-Hilliard equation with FiPy's implicit finite volumes."""
    fipy = importlib.import_module("fipy")
    cells = state.shape[-1]
    mesh = fipy.PeriodicGrid2D(nx=cells, ny=cells, dx=coarsening, dy=coarsening)
    share = fipy.CellVariable(mesh=mesh, value=state.ravel().astype(float))
    on_faces = share.arithmeticFaceValue
    separation = fipy.DiffusionTerm(coeff=1 - 6 * on_faces * (1 - on_faces))
    equation = fipy.TransientTerm() == separation - fipy.DiffusionTerm(coeff=(1.0, 1.0))
    solver = fipy.LinearBicgstabSolver()  # here the fastest of its solvers from SciPy
    while True:
        for _ in range(MIXTURE_STEPS):
            equation.solve(share, dt=MIXTURE_STEP, solver=solver)
        yield np.array(share.value, np.float32).reshape(state.shape)


FLOWS = {
    "gas": Flow(gas_start, solve_gas, cells=320, spin_up=0, coarsenings=(4 / 3, 2)),
    "vortices": Flow(vortex_start, solve_vortices, cells=288, spin_up=25, coarsenings=(2, 3, 4)),
    "mixture": Flow(mixture_start, solve_mixture, cells=288, spin_up=15, coarsenings=(4 / 3, 2)),
}
