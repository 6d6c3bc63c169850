"""Hydrogen ignites at hot spots in a periodic layer of air; see docs/costly-physics.md.

Each step diffuses the enthalpy and the mass fractions, and lets Cantera integrate the chemistry of
every cell in between. That takes nearly all the time. It needs `pip install cantera`.

    billow init --from ignition:fields      a model of the whole solver
    billow init --from ignition:chemistry   a model of the chemistry alone
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import cantera
import numpy as np

Fields = Mapping[str, Any]

LENGTH_M, DIFFUSIVITY = 8e-3, 3e-4
SPOT_K, RISE_K = 40.0, 300.0  # the temperature of a hot spot, and the rise that is an ignition
OUTPUTS = 40


class Mixture(NamedTuple):
    """A fuel, its mechanism, and how finely the solver works."""

    mechanism: str = "h2o2.yaml"
    fuel: str = "H2"
    interval_s: float = 1e-5  # between outputs
    cells: int = 64
    steps: int = 2  # in that interval
    tolerance: float = 1e-6


HYDROGEN = Mixture()


class Layer:
    """The solver. Its state is the enthalpy "h" (cells,) and the fractions "Y" (cells, species)."""

    def __init__(self, seed: int, t0: float, phi: float, mixture: Mixture = HYDROGEN) -> None:
        self.mixture = mixture
        self.gas = cantera.Solution(mixture.mechanism, transport_model=None)
        self.gas.set_equivalence_ratio(phi, mixture.fuel, "O2:1, N2:3.76")
        rng, x = np.random.default_rng(seed), np.arange(mixture.cells) / mixture.cells
        waves = (rng.normal() / k * np.sin(2 * np.pi * (k * x + rng.random())) for k in (1, 2, 3))
        self._cells = cantera.SolutionArray(self.gas, mixture.cells)
        self._cells.TP = t0 + SPOT_K * sum(waves), cantera.one_atm
        self.state = {"h": self._cells.enthalpy_mass, "Y": self._cells.Y}

        self._step_s = mixture.interval_s / mixture.steps
        self._reactor = cantera.IdealGasConstPressureReactor(self.gas, clone=False)
        self._integrator = cantera.ReactorNet([self._reactor])
        self._integrator.rtol, self._integrator.atol = mixture.tolerance, 1e-14
        # Finite differences, integrated exactly over half a step, keep the fractions positive.
        identity = np.eye(mixture.cells)
        laplacian = np.roll(identity, 1, axis=0) + np.roll(identity, -1, axis=0) - 2 * identity
        rates, modes = np.linalg.eigh(laplacian * (mixture.cells / LENGTH_M) ** 2)
        self._diffusion = abs(modes * np.exp(rates * DIFFUSIVITY * self._step_s / 2) @ modes.T)

    def react(self, before: Fields) -> Fields:
        """The costly step: advance the chemistry of each cell at constant pressure."""
        fractions = np.empty_like(before["Y"])
        for cell, (enthalpy, own) in enumerate(zip(before["h"], before["Y"], strict=True)):
            self.gas.HPY = enthalpy, cantera.one_atm, own
            self._reactor.volume = 1.0
            self._reactor.syncState()
            self._integrator.initial_time = 0.0
            self._integrator.advance(self._step_s)
            fractions[cell] = np.maximum(self.gas.Y, 0)
        return {"Y": fractions}

    def step(self, react: Callable[[Fields], Fields]) -> Fields:
        """Advance the layer, and return the states before and after its chemistry."""
        before = {name: self._diffusion @ values for name, values in self.state.items()}
        after = react(before)
        self.state = {name: self._diffusion @ x for name, x in {**before, **after}.items()}
        return {"before": before, "after": after}

    def outputs(self, react: Callable[[Fields], Fields]) -> Iterator[Fields]:
        """Yield the temperature and the fractions by name, at the start and after each interval."""
        for output in range(1 + OUTPUTS):
            for _ in range(self.mixture.steps if output else 0):
                self.step(react)
            self._cells.HPY = self.state["h"], cantera.one_atm, self.state["Y"]
            fractions = dict(zip(self.gas.species_names, self.state["Y"].T, strict=True))
            yield {"T": self._cells.T, "Y": fractions, "dt": self.mixture.interval_s}


def fields(seed: int, t0: float = 1000.0, phi: float = 0.5) -> Iterator[Fields]:
    """Yield the outputs of a layer with a mean temperature [K] and an equivalence ratio."""
    layer = Layer(seed, t0, phi)
    yield from layer.outputs(layer.react)


def chemistry(seed: int, t0: float = 1000.0, phi: float = 0.5) -> Iterator[Fields]:
    """Yield the table of each of its chemistry steps."""
    layer = Layer(seed, t0, phi)
    for _ in range(OUTPUTS * layer.mixture.steps):
        yield layer.step(layer.react)


def ignition_delay(run: Fields) -> float:
    """Return the time at which the mean temperature has risen by `RISE_K`, or NaN."""
    rise = np.maximum.accumulate(run["T"].mean(axis=1) - run["T"][0].mean())
    return float(np.interp(RISE_K, rise, run["time"], right=np.nan))
