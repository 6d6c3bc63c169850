"""Workload of `billow bench stream`: a producer with negligible cost, and no training.

An iteration has electrons and ions with PIConGPU's records and attributes, 88 bytes per pair.
Samples use 28 of these bytes: the electron's momentum, previous momentum and weighting.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from producers import units
from workflow.data.arrays.digests import digest_of_weights
from workflow.data.types import Array, Box, Frame, Grid, Hosting, Series

SPECIES = {"e": -1.0, "i": 1.0}  # and their charge
PAIR_BYTES = 88
LEARNT = (
    *(f"e/{record}/{axis}" for record in ("momentum", "momentumPrev1") for axis in "xyz"),
    "e/weighting",
)
PARTICLES = 256  # of a sample
CELLS = 16  # of a box, in x and y


@dataclass(frozen=True, kw_only=True)
class Repeated:
    """A producer in one process: iterations 0 to `last` of the same particles, boxes along y."""

    megabytes: float  # of an iteration
    last: int
    count: int = 1  # boxes
    ready: str = ""  # a file to wait for before the first iteration

    @cached_property
    def system(self) -> units.UnitSystem:
        return units.UnitSystem(cell_m=9.3e-8, dt_s=1.79e-16, weighting=326.5)

    @property
    def per_box(self) -> int:
        """Pairs of particles in a box."""
        return max(PARTICLES, round(self.megabytes * 1e6 / PAIR_BYTES / self.count))

    def offers(self) -> tuple[str, ...]:
        return units.particle_records(tuple(SPECIES), momentum_prev=True)

    def boxes(self) -> int:
        return self.count

    def series(self) -> Series:
        of_species = [self.system.of_species(name) for name in SPECIES]
        constants = [self.system.constants(n, charge=c, mass=1.0) for n, c in SPECIES.items()]
        return Series(
            grid=Grid(shape=(CELLS, CELLS * self.count), spacing_m=(self.system.cell_m,) * 2),
            dt_s=self.system.dt_s,
            software="Billow benchmark",
            units=of_species[0] | of_species[1],
            constants=constants[0] | constants[1],
            attributes={**self.system.attributes(), **units.boundaries(2)},
        )

    def iterations(self, seed: int, *, hosting: Hosting) -> Iterator[tuple[Frame, ...]]:
        rng = np.random.default_rng(seed)
        first = tuple(self._frame(i, rng) for i in range(self.count))
        while self.ready and not Path(self.ready).exists():
            time.sleep(0.05)
        for n in range(self.last + 1):
            yield tuple(replace(f, iteration=n, time_s=n * self.system.dt_s) for f in first)

    def _frame(self, index: int, rng: np.random.Generator) -> Frame:
        n, arrays = self.per_box, dict[str, Array]()
        for kind in SPECIES:
            for axis in "xyz":
                arrays[f"{kind}/momentum/{axis}"] = rng.random(n, np.float32)
                arrays[f"{kind}/momentumPrev1/{axis}"] = rng.random(n, np.float32)
            for place, axis in enumerate("xy"):
                low = CELLS * index * place
                arrays[f"{kind}/position/{axis}"] = rng.random(n, np.float32)
                arrays[f"{kind}/positionOffset/{axis}"] = rng.integers(
                    low, low + CELLS, n, np.int32
                )
            arrays[f"{kind}/weighting"] = np.ones(n, np.float32)
        return Frame(
            stream="bench",
            iteration=0,
            time_s=0.0,
            dt_s=self.system.dt_s,
            box=Box(index=index, offset=(0, CELLS * index), extent=(CELLS, CELLS)),
            arrays=arrays,
            units=self.series().units,
        )


@dataclass(frozen=True, kw_only=True)
class Nothing:
    """A model that is never trained, and its optimizer."""

    ready: str = ""  # a file that its learner creates once it has started

    def needs(self) -> Mapping[str, tuple[int, ...]]:
        return {"particles": (PARTICLES, 6)}

    def build(self, *arguments: Any, **more: Any) -> None:
        """Nothing."""

    def for_batch_size(self, batch_size: int) -> Nothing:
        return self


class Idle:
    """A learner that does nothing: it takes no processor time from the stream."""

    def __init__(self, **arguments: Any) -> None:
        if ready := arguments["model"].ready:  # its process has imported PyTorch by now
            Path(ready).touch()

    def state(self) -> Mapping[str, Array]:
        return {}

    def digest(self) -> str:
        return digest_of_weights({})


def config(
    megabytes: float,
    steps: int,
    *,
    boxes: int = 1,
    readers: int = 1,
    parameters: Sequence[str] = (),
    ready: str = "",
) -> dict[str, Any]:
    """A run that brings so many iterations to samples in the replay shard, and learns nothing."""
    here = "benchmarks.streaming.stream_case"
    return {
        "name": "stream",
        "seed": 1,
        "source": {
            "producer": {
                "use": f"{here}:Repeated",
                "megabytes": megabytes,
                "last": steps - 1,
                "count": boxes,
                "ready": ready,
            },
            "stream": {"parameters": dict(p.split("=") for p in parameters)},
        },
        "transforms": {
            "count": readers,
            "prefetch": 32,
            "chain": [
                {"use": "transforms.subsample:Subsample", "particles": PARTICLES},
                {"use": "transforms.phase_space:PhaseSpace"},
            ],
        },
        "validation": {"every": 1_000_000},
        "replay": {"batches_per_sample": 1e-9},
        "learners": {
            "count": 1,
            "use": f"{here}:Idle",
            "model": {"use": f"{here}:Nothing", "ready": ready},
            "optimizer": {"use": f"{here}:Nothing"},
        },
    }
