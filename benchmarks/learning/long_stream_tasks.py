"""The simulations of `billow bench long_streams`, each with a phase for every pair of outputs.

A simulation returns its fields (runs, outputs, channels, cells), and for each phase which outputs
and tiles belong to it, as masks that broadcast to (runs, outputs, tiles).
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from benchmarks.learning.untuned_tasks import Model, curvature, integrate, rms, slope, smooth_noise
from workflow.data.types import Array

Simulated = tuple[Array, dict[str, Array]]

UNSEEN_RUNS = 4
GROWTH_OUTPUTS = 32
TILES = 32
EDGE = 2  # cells of a tile that are not scored, because the model cannot see its neighbours


def _waves(rng: np.random.Generator, runs: int) -> Array:
    return smooth_noise(rng, (runs, 64), 1) + 1j * smooth_noise(rng, (runs, 64), 1)


def _ginzburg_landau(a: Array, twist: float | Array = 1.5) -> Array:
    return np.asarray(a + (0.5 + 0.75j) * curvature(a) - (1 - 1j * twist) * abs(a) ** 2 * a)


def _turbulence(rng: np.random.Generator, runs: int) -> Array:
    start = 0.5 * _waves(rng, runs)
    return integrate(_ginzburg_landau, start, outputs=2, interval=20, steps=160)[:, -1]


def _channels(amplitude: Array, *others: Array) -> Array:
    return np.stack([amplitude.real, amplitude.imag, *(other.real for other in others)], 2)


def growth(rng: np.random.Generator, runs: int, outputs: int) -> Simulated:
    """An instability grows briefly, and stays turbulent."""
    start = 2e-3 * _waves(rng, runs)
    amplitude = integrate(_ginzburg_landau, start, outputs=outputs, interval=0.2, steps=2)
    grows = np.arange(outputs)[:, None] <= GROWTH_OUTPUTS
    return _channels(amplitude), {"growth": grows, "turbulence": ~grows}


def bursts(rng: np.random.Generator, runs: int, outputs: int) -> Simulated:
    """A profile loses its margin of stability slowly, until a fast mode restores it."""

    def rate(state: Array) -> Array:
        waves, mode, margin = state[:, 0], state[:, 1].real, state[:, 2].real
        drive = mode - margin - 0.02 * waves.real
        of_waves = 0.3 * _ginzburg_landau(waves) - 0.6 * mode * waves
        of_mode = 8 * mode * (1 - mode) * drive + 0.004 * (1 - 2 * mode) + curvature(mode)
        of_margin = 1.6 * mode**2 - 0.02 + 2 * curvature(margin)
        return np.stack([of_waves, of_mode, of_margin], 1)

    waves = _turbulence(rng, runs)
    margin = np.broadcast_to(rng.uniform(0.4, 0.9, (runs, 1)), waves.shape)
    start = np.stack([waves, 0.0005 / margin, margin], 1)
    states = integrate(rate, start, outputs=outputs, interval=0.12, steps=1)
    fields = _channels(*np.moveaxis(states, 2, 0))
    is_quiet = fields[:, :, 2].mean(-1, keepdims=True) < 0.1
    return fields, {"burst": ~is_quiet, "quiet": is_quiet}


def drift(rng: np.random.Generator, runs: int, outputs: int) -> Simulated:
    """A parameter ramps from calm waves to defect turbulence."""
    ramp = np.full((runs, 64), 2.5 / (0.2 * outputs))

    def rate(state: Array) -> Array:
        return np.stack([_ginzburg_landau(state[:, 0], state[:, 1].real), ramp], 1)

    start = np.stack([0.6 * _waves(rng, runs), np.zeros_like(ramp)], 1)
    states = integrate(rate, start, outputs=outputs, interval=0.2, steps=2)
    third = 3 * np.arange(outputs)[:, None] // outputs
    phases = {name: third == i for i, name in enumerate(("early", "middle", "late"))}
    return _channels(*np.moveaxis(states, 2, 0)), phases


def tiles(rng: np.random.Generator, runs: int, outputs: int) -> Simulated:
    """Burgers' equation, with a shock in one tile. Each tile counts as an output."""

    def rate(u: Array) -> Array:
        return np.asarray(0.3 * curvature(u) - slope(u**2 / 2))

    distance = np.arange(1152) - rng.uniform(400, 800, (runs, 1))
    jump = rng.uniform(0.45, 0.6, (runs, 1))
    flow = 0.85 + jump * (distance / 2000 - np.tanh(jump * distance / 0.6))
    start = flow + 0.08 * smooth_noise(rng, flow.shape, 3)
    u = integrate(rate, start, outputs=outputs // TILES, interval=0.7, steps=3)
    u = u[..., 96:-32]  # away from the inflow and the outflow
    is_steep = slope(u).reshape(*u.shape[:2], TILES, -1).min(-1) < -0.12
    return u[:, :, None], {"shock": is_steep, "smooth": ~is_steep}


def noisy(rng: np.random.Generator, runs: int, outputs: int) -> Simulated:
    """Steady turbulence. A fiftieth of the first run's outputs have 10 to 300 times the noise."""
    start = _turbulence(rng, runs)
    fields = _channels(integrate(_ginzburg_landau, start, outputs=outputs, interval=0.12, steps=1))
    noise = 0.003 * rng.normal(size=fields.shape)
    for output in np.flatnonzero(rng.random(outputs) < 0.02):
        noise[0, output] *= 10 ** rng.uniform(1, 2.5)
    return fields + noise, {"all": np.ones((outputs, 1), bool)}


TASKS = {task.__name__: task for task in (growth, bursts, drift, tiles, noisy)}


@dataclass(frozen=True)
class LongStream:
    """The runs of one task and seed. Only the first is trained on."""

    fields: Tensor
    phases: dict[str, Array]

    @classmethod
    def of(cls, task: str, seed: int, outputs: int) -> LongStream:
        fields, phases = TASKS[task](np.random.default_rng(seed), 1 + UNSEEN_RUNS, outputs)
        return cls(torch.tensor(fields, dtype=torch.float32), phases)

    @property
    def tiles(self) -> int:
        return int(next(iter(self.phases.values())).shape[-1])

    def windows(self, runs: slice, unroll: int) -> tuple[Tensor, dict[str, Tensor]]:
        """Return (samples, frames, channels, cells) in stream order, and each phase's indices."""
        by_tile = self.fields.unflatten(-1, (self.tiles, -1)).transpose(2, 3)
        samples = by_tile[runs].unfold(1, unroll + 1, 1).movedim(-1, 3)
        first_targets = slice(1, 1 + samples.shape[1])
        indices = {}
        for name, mask in self.phases.items():
            whole = np.broadcast_to(mask, by_tile.shape[:3])
            indices[name] = torch.tensor(np.flatnonzero(whole[runs, first_targets]))
        return samples.flatten(0, 2), indices

    @torch.no_grad()
    def errors(self, model: Model) -> dict[str, float]:
        """Return the RMS error of one step over that of persistence, by phase of unseen runs."""
        pairs, phases = self.windows(slice(1, None), 1)
        start, truth = pairs.unbind(1)
        cells = slice(EDGE, -EDGE) if self.tiles > 1 else slice(None)
        ratios = rms((model(start) - truth)[..., cells]) / rms((start - truth)[..., cells])
        return {name: float(ratios[own].mean()) for name, own in phases.items()}
