"""The simulations of `billow bench untuned`, their files, and the error of a model on them.

A simulation with time gives an array (runs, outputs, channels, *grid). Designs give an array
(designs, channels, nodes), whose last channel is the result.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from workflow.data.types import Array

Model = Callable[[Tensor], Tensor]  # from physical inputs to physical outputs

SCORED_OUTPUTS = 36  # of an unseen run, at least
NODES = np.arange(72).reshape(6, 12)  # of a design's mesh
TRIANGLES = np.array(
    [corners for n in NODES[:-1, :-1].flat for corners in ((n, n + 1, n + 13), (n, n + 13, n + 12))]
)
EDGES = torch.tensor(
    sorted({(int(a), int(b)) for corners in TRIANGLES for a in corners for b in corners if a != b})
).T
SHAPE = ("height", "place", "width")  # the parameters of a design, after its two coordinates


def smooth_noise(rng: np.random.Generator, shape: tuple[int, ...], cells: float) -> Array:
    """Return noise of unit variance that is correlated over so many cells of the last axis."""
    length = shape[-1]
    spectrum = np.fft.rfft(rng.normal(size=(*shape[:-1], 2 * length)))
    waves = 2 * np.pi * np.fft.rfftfreq(2 * length)
    noise = np.fft.irfft(spectrum * np.exp(-((waves * cells) ** 2) / 2))[..., :length]
    noise -= noise.mean(-1, keepdims=True)
    return np.asarray(noise / noise.std(-1, keepdims=True))


def _padded(u: Array) -> Array:
    return np.concatenate([u[..., :1], u, u[..., -1:]], -1)


def slope(u: Array) -> Array:
    padded = _padded(u)
    return np.asarray(padded[..., 2:] - padded[..., :-2]) / 2


def curvature(u: Array) -> Array:
    return np.diff(_padded(u), 2)


def integrate(
    rate: Callable[[Array], Array], u: Array, *, outputs: int, interval: float, steps: int
) -> Array:
    """Take so many steps of a low-storage Runge-Kutta method between two outputs."""
    frames = []
    dt = interval / steps
    for _ in range(outputs):
        frames.append(u)
        for _ in range(steps):
            u = u + dt * rate(u + dt / 2 * rate(u + dt / 3 * rate(u)))
    return np.stack(frames, 1)


def growth(rng: np.random.Generator, runs: int) -> Array:
    """The complex Ginzburg-Landau equation. Noise grows 500-fold, and becomes turbulent."""

    def rate(a: Array) -> Array:
        return np.asarray(a + (0.5 + 0.75j) * curvature(a) - (1 - 1.5j) * abs(a) ** 2 * a)

    noise = smooth_noise(rng, (runs, 64), 1) + 1j * smooth_noise(rng, (runs, 64), 1)
    amplitude = integrate(rate, 1e-3 * noise, outputs=180, interval=0.12, steps=3)
    return np.stack([amplitude.real, amplitude.imag], 2)


def decay(rng: np.random.Generator, runs: int) -> Array:
    """Damped shallow water waves."""

    def rate(state: Array) -> Array:
        height, speed = state[:, 0], state[:, 1]
        flux = np.stack([(1 + height) * speed, height + speed**2 / 2], 1)
        return np.asarray(0.08 * curvature(state) - slope(flux) - 0.04 * state)

    start = 0.3 * smooth_noise(rng, (runs, 2, 64), 1.5)
    return integrate(rate, start, outputs=180, interval=0.4, steps=2)


def ensemble(rng: np.random.Generator, runs: int) -> Array:
    """Short runs of the viscous Burgers equation, with different amplitudes."""

    def rate(u: Array) -> Array:
        return np.asarray(0.4 * curvature(u) - slope(u**2 / 2))

    start = rng.uniform(0.3, 1, (runs, 1, 1)) * smooth_noise(rng, (runs, 1, 32), 2)
    return integrate(rate, start, outputs=13, interval=0.7, steps=4)


def shear(rng: np.random.Generator, runs: int) -> Array:
    """The Kelvin-Helmholtz instability of two forced shear layers, on half the solver's cells."""
    modes = np.fft.fftfreq(32, 1 / 32)
    kx, ky = np.meshgrid(modes / 2, modes)
    squares = kx**2 + ky**2
    squares[0, 0] = 1
    unaliased = (abs(ky) < 11) & (abs(kx) < 5.5)
    y = np.broadcast_to(np.arange(32)[:, None] * np.pi / 16, (32, 32))
    layers = -1j * ky * np.fft.fft2(np.tanh(2 * np.sin(y))) * unaliased

    def derivative(waves: Array, spectrum: Array) -> Array:
        return np.fft.ifft2(1j * waves * spectrum).real

    def velocity(vorticity: Array) -> tuple[Array, Array]:
        return derivative(ky, vorticity / squares), derivative(-kx, vorticity / squares)

    def rate(vorticity: Array) -> Array:
        u, v = velocity(vorticity)
        advection = np.fft.fft2(u * derivative(kx, vorticity) + v * derivative(ky, vorticity))
        return np.asarray(-0.02 * squares * (vorticity - layers) - unaliased * advection)

    noise = np.fft.fft2(rng.normal(size=(runs, 32, 32))) * np.exp(-squares / 4)
    vorticity = integrate(rate, layers + 0.02 * noise, outputs=72, interval=0.5, steps=5)
    return np.stack(velocity(vorticity), 2)[..., ::2, ::2]


def designs(rng: np.random.Generator, runs: int) -> Array:
    """Poisson's equation in a channel over a bump, with a mesh for each design."""
    x, level = (a.ravel() for a in np.meshgrid(np.linspace(0, 2, 12), np.linspace(0, 1, 6)))
    found = []
    for height, place, width in rng.uniform([0.1, 0.6, 0.2], [0.6, 1.4, 0.5], (runs, 3)):
        y = level + (1 - level) * height * np.exp(-(((x - place) / width) ** 2))
        found.append(np.broadcast_arrays(x, y, height, place, width, _solve_poisson(x, y)))
    return np.array(found)


def _solve_poisson(x: Array, y: Array) -> Array:
    """Use linear elements, a unit source, and zero on the lower and the upper wall."""
    corners = np.stack([np.ones(NODES.size), x, y], 1)[TRIANGLES]
    slopes = np.linalg.inv(corners)[:, 1:]
    areas = abs(np.linalg.det(corners)) / 2
    stiffness = np.zeros((NODES.size, NODES.size))
    pairs = TRIANGLES[:, :, None], TRIANGLES[:, None]
    np.add.at(stiffness, pairs, areas[:, None, None] * slopes.mT @ slopes)
    load = np.zeros(NODES.size)
    np.add.at(load, TRIANGLES, areas[:, None] / 3)
    free = NODES[1:-1].ravel()
    u = np.zeros(NODES.size)
    u[free] = np.linalg.solve(stiffness[np.ix_(free, free)], load[free])
    return u


TASKS: dict[str, tuple[Callable[[np.random.Generator, int], Array], int, int]] = {
    # The simulation, and its numbers of seen and unseen runs.
    "growth": (growth, 1, 4),
    "decay": (decay, 1, 4),
    "ensemble": (ensemble, 30, 40),
    "designs": (designs, 60, 60),
    "shear": (shear, 1, 3),
}


@dataclass(frozen=True)
class Data:
    """The runs of one task and seed."""

    seen: Tensor
    unseen: Tensor

    @property
    def is_steady(self) -> bool:
        return self.seen.ndim == 3

    def write(self, folder: Path) -> list[str]:
        """Write the seen runs as a user's files, and return the arguments of `init --from`."""
        runs = self.seen.numpy()
        if self.is_steady:
            for index, design in enumerate(runs):
                (folder / f"design{index:03}.vtk").write_text(_as_vtk(design))
            arguments = [str(folder / "design*.vtk"), "--axes", "trajectory"]
        else:
            np.save(folder / "u.npy", runs if len(runs) > 1 else runs[0])
            axes = ["trajectory"] * (len(runs) > 1) + ["time", "component", *"yx"[5 - runs.ndim :]]
            arguments = [str(folder / "u.npy"), "--axes", ",".join(axes)]
        for path in folder.iterdir():
            os.utime(path, (0, 0))  # or `init` takes the simulation to be running
        return arguments

    @torch.no_grad()
    def errors_by_phase(self, model: Model) -> Array:
        """Return the RMS error of one step over that of persistence, in each third of the time.

        Designs have one phase, with the VRMSE.
        """
        if self.is_steady:
            return np.array([self.vrmse(model)])
        start, truth = self._pairs(1)
        ratios = rms(model(start) - truth) / rms(start - truth)
        by_time = ratios.reshape(len(self.unseen), -1).mean(0)
        return np.array([float(third.mean()) for third in by_time.tensor_split(3)])

    @torch.no_grad()
    def vrmse(self, model: Model, steps: int = 1) -> float:
        """Return the mean over the samples and channels, after a rollout of so many steps."""
        guess, truth = self._pairs(steps)
        for _ in range(steps):
            guess = model(guess)
        errors = (guess - truth).flatten(2).square().mean(2).sqrt()
        return float((errors / truth.flatten(2).std(2, correction=0)).mean())

    def _pairs(self, steps: int) -> tuple[Tensor, Tensor]:
        unseen = self.unseen
        if self.is_steady:
            return unseen[:, :-1], unseen[:, -1:]
        every = max(1, unseen.shape[1] // SCORED_OUTPUTS)
        return unseen[:, :-steps:every].flatten(0, 1), unseen[:, steps::every].flatten(0, 1)


@cache
def simulate(task: str, seed: int) -> Data:
    """Return the runs of a task."""
    simulation, seen, unseen = TASKS[task]
    runs = torch.tensor(simulation(np.random.default_rng(seed), seen + unseen), dtype=torch.float32)
    return Data(runs[:seen], runs[seen:])


def rms(errors: Tensor) -> Tensor:
    return errors.flatten(1).square().mean(1).sqrt()


def _as_vtk(design: Array) -> str:
    def numbers(values: Array) -> str:
        return " ".join(map(str, values.flat))

    x, y, *shape, result = design
    cells = len(TRIANGLES)
    lines = ["# vtk DataFile Version 3.0", "design", "ASCII", "DATASET UNSTRUCTURED_GRID"]
    lines.append(f"FIELD FieldData {len(SHAPE)}")
    for name, values in zip(SHAPE, shape, strict=True):
        lines += [f"{name} 1 1 float", str(values[0])]
    lines += [f"POINTS {NODES.size} float", numbers(np.c_[x, y, np.zeros_like(x)])]
    lines += [f"CELLS {cells} {4 * cells}", numbers(np.c_[np.full(cells, 3), TRIANGLES])]
    lines += [f"CELL_TYPES {cells}", numbers(np.full(cells, 5))]
    lines += [f"POINT_DATA {NODES.size}", "SCALARS u float", "LOOKUP_TABLE default"]
    return "\n".join([*lines, numbers(result), ""])
