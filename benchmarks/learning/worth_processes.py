"""The costly local processes of `billow bench worth`, besides the hydrogen of the example."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator

import numpy as np

from examples.ignition import OUTPUTS, Fields, Layer, Mixture

METHANE = Mixture("gri30.yaml", "CH4", interval_s=2e-5, cells=16)
CONDUCTION, FLUID_CELLS, FLUID_STEPS = 400.0, 64, 2  # J/kg for each kelvin to a neighbour


def methane(seed: int, t0: float = 1700.0, phi: float = 1.0) -> Iterator[Fields]:
    """Yield the tables of the chemistry of GRI-Mech 3.0, which has 53 species."""
    layer = Layer(seed, t0, phi, METHANE)
    for _ in range(OUTPUTS * METHANE.steps):
        yield layer.step(layer.react)


class Fluid:
    """Heat is conducted through carbon dioxide at rest, a little above its critical point.

    A cell's new temperature follows from its density and energy, for which CoolProp inverts the
    equation of state of Span and Wagner.
    """

    def __init__(self, seed: int) -> None:
        self._coolprop = importlib.import_module("CoolProp.CoolProp")
        self._fluid = self._coolprop.AbstractState("HEOS", "CO2")
        rng, x = np.random.default_rng(seed), np.arange(FLUID_CELLS) / FLUID_CELLS
        first, second = (np.sin(2 * np.pi * (k * x + rng.random())) for k in (4, 1))
        self._temperature = 306 + rng.uniform(10, 40) * (1 + first)
        self._density = rng.uniform(350, 600) + 200 * second

    def react(self, before: Fields) -> Fields:
        """The costly step: add some heat [J/kg] to each cell."""
        temperatures = []
        for density, temperature, heat in zip(*map(before.get, ("rho", "T", "q")), strict=True):
            self._fluid.update(self._coolprop.DmassT_INPUTS, density, temperature)
            self._fluid.update(
                self._coolprop.DmassUmass_INPUTS, density, self._fluid.umass() + heat
            )
            temperatures.append(self._fluid.T())
        return {"T": np.array(temperatures)}

    def step(self, react: Callable[[Fields], Fields]) -> Fields:
        now = self._temperature
        flow = CONDUCTION * (np.roll(now, 1) + np.roll(now, -1) - 2 * now)
        before = {"T": now, "rho": self._density, "q": flow * self._density.min() / self._density}
        after = react(before)
        self._temperature = after["T"]
        return {"before": before, "after": after}

    def outputs(self, react: Callable[[Fields], Fields]) -> Iterator[Fields]:
        for output in range(1 + OUTPUTS):
            for _ in range(FLUID_STEPS if output else 0):
                self.step(react)
            yield {"T": self._temperature}


def fluid(seed: int) -> Iterator[Fields]:
    """Yield the tables of `Fluid`."""
    layer = Fluid(seed)
    for _ in range(OUTPUTS * FLUID_STEPS):
        yield layer.step(layer.react)
