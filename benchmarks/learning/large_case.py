"""The simulations of `billow bench large_simulation`.

    python -m benchmarks.learning.large_case KIND CELLS AXES PATH:OUTPUTS ...

writes consecutive parts of one simulation to these files or streams.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np

import billow
from workflow.data.types import Array

EDDY_CELLS = 24
MACH = 0.15
FORCING = 0.002  # of the momentum, per time in which sound crosses a cell
VISCOSITY, HYPERVISCOSITY = 0.015, 0.03
TIME_STEP, STEPS_PER_OUTPUT, SPIN_UP = 0.6, 4, 10
HALO = 2  # cells of the stencil


def eddies(cells: int, axes: int, seed: int) -> Array:
    """Return a periodic velocity (axes, *grid) without divergence, with an RMS of 1."""
    grid = (cells,) * axes
    waves = np.array(np.meshgrid(*[np.fft.fftfreq(cells)] * axes, indexing="ij"))
    length = np.sqrt(np.square(waves).sum(axis=0)).clip(1e-9)
    noise = np.random.default_rng(seed).standard_normal((axes, *grid))
    spectra = np.fft.fftn(noise, grid, range(1, axes + 1))
    spectra *= np.exp(-np.square((length * EDDY_CELLS - 1) / 0.42))
    spectra -= waves * (waves * spectra).sum(axis=0) / length**2
    velocity = np.fft.ifftn(spectra, grid, range(1, axes + 1)).real
    return np.asarray(velocity / velocity.std(), np.float32)


def _with_halo(state: Array, axis: int, *, is_wall: bool) -> Array:
    widths = [(HALO, HALO) if i == axis else (0, 0) for i in range(state.ndim)]
    padded = np.pad(state, widths, "symmetric" if is_wall else "wrap")
    if is_wall:  # the gas slips along it
        normal = np.moveaxis(padded, axis, 1)[axis]
        normal[:HALO] *= -1
        normal[-HALO:] *= -1
    return padded


def _tendency(state: Array, *, walls: bool) -> Array:
    """Finite volumes with central fluxes, at a sound speed of 1."""
    total = np.concatenate([np.zeros_like(state[:1]), FORCING * state[1:]])
    for axis in range(1, state.ndim):
        padded = np.moveaxis(_with_halo(state, axis, is_wall=walls and axis == 1), axis, -1)
        flux = padded * (padded[axis] / padded[0])
        flux[axis] += padded[0]
        faces = (flux[..., 1:-2] + flux[..., 2:-1]) / 2 + HYPERVISCOSITY * np.diff(padded, 3)
        faces -= VISCOSITY * np.diff(padded[..., 1:-1])
        total -= np.moveaxis(np.diff(faces), -1, axis)
    return total


def turbulence(cells: int, axes: int, *, walls: bool = False, seed: int = 7) -> Iterator[Array]:
    """Yield the density and the momenta of an isothermal gas. `walls` close the first axis."""
    momenta = MACH * eddies(cells, axes, seed)
    if walls:
        distance = np.minimum(np.arange(cells), np.arange(cells)[::-1]) / EDDY_CELLS
        momenta *= np.tanh(2 * distance, dtype=np.float32).reshape(-1, *[1] * (axes - 1))
    state = np.concatenate([np.ones_like(momenta[:1]), momenta])
    for step in itertools.count(-SPIN_UP * STEPS_PER_OUTPUT):
        if step >= 0 and step % STEPS_PER_OUTPUT == 0:
            yield state
        stage = state
        for share in (1 / 3, 1 / 2, 1):
            stage = state + np.float32(share * TIME_STEP) * _tendency(stage, walls=walls)
        state = stage


def pattern(cells: int, axes: int) -> Iterator[Array]:
    """Yield fields of the same shape that only move, for measurements of memory and disk."""
    tile = next(turbulence(32, axes))
    state = np.tile(tile, [1, *[cells // 32] * axes])
    for output in itertools.count():
        yield np.roll(state, output, 1) * np.float32(1 + output / 1000)


def steepening(cells: int, axes: int) -> Iterator[Array]:
    """Yield a viscous Burgers wave, which forms its fronts after about a hundred outputs."""
    rng, x = np.random.default_rng(7), 2 * np.pi * np.arange(cells) / cells
    u = sum(rng.normal() * np.sin(mode * x + 7 * rng.random()) for mode in range(3, 8))
    u = np.asarray(u / np.abs(u).max())

    def tendency(u: Array) -> Array:
        left, right = np.roll(u, 1), np.roll(u, -1)
        return np.asarray((left + u + right) * (left - right) / 6 + 0.4 * (left - 2 * u + right))

    while True:
        yield u[None].astype(np.float32)
        for _ in range(2):
            u = u + 0.2 * tendency(u + 0.1 * tendency(u))


KINDS: dict[str, Callable[[int, int], Iterator[Array]]] = {
    "periodic": turbulence,
    "walls": partial(turbulence, walls=True),
    "pattern": pattern,
    "steepening": steepening,
}


def write(outputs: Iterator[Array], parts: Sequence[str]) -> None:
    """Write each part, given as PATH:OUTPUTS."""
    numbered = enumerate(outputs)
    for path, count in (part.split(":") for part in parts):
        with billow.Writer(path) as writer:
            for step, state in itertools.islice(numbered, int(count)):
                writer.write(step, {f"q{i}": field for i, field in enumerate(state)})


if __name__ == "__main__":
    kind, cells, axes, *parts = sys.argv[1:]
    write(KINDS[kind](int(cells), int(axes)), parts)
