"""The particle-in-cell simulation loop and the conversion of its outputs to frames."""

from __future__ import annotations

import functools
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from producers import units
from producers.farfield.sums import ParticleBlocks
from producers.kernel_cache import compile_once
from producers.parallel import hosts, ranks, rendezvous
from producers.parallel.ranks import Outputs, Signal
from producers.parallel.slots import OutputSlot, Slabs
from producers.radiation import FarField
from producers.settings import SimulationSettings
from producers.solver import pic
from workflow.data.types import Array, Box, Frame, Hosting, Series

log = logging.getLogger(__name__)

ELECTRON, ION = 0, 1


def fill(setup: SimulationSettings, seed: int, slab: pic.Slab) -> None:
    """Fill a slab with its initial particles."""
    for row in slab.rows:
        at, inside, electrons, ions = setup.particles(seed, row)
        pic.place(slab, ELECTRON, at, inside, electrons)
        pic.place(slab, ION, at, inside, ions)


# ---------------------------------------------------------------- outputs


def electrons(slab: pic.Slab, chosen: Array | None = None) -> ParticleBlocks:
    """Return a view of a slab's electrons for the radiation sums; `chosen` selects cells."""
    mine = slab.particles[ELECTRON]
    return ParticleBlocks(
        block=mine.block,
        first=mine.starts,
        count=mine.count,
        width=slab.plasma.width,
        grid=slab.shape,
        corner=np.array([0.0, slab.rows.start, 0.0]),
        cells=chosen,
    )


def radiate(
    slab: pic.Slab, far_fields: Mapping[int, FarField], weighting: float, step: int
) -> None:
    """Accumulate the radiation of a slab's electrons for the step ending at `step`.

    `far_fields` has one accumulator per slab index, so that slabs can run in separate threads. The
    previous u must have been saved with `pic.advance(slab, keep=True)`.
    """
    far_fields[slab.index].add_particles(electrons(slab), weighting, step)


# ---------------------------------------------------------------- the run


def rank_program(
    setup: SimulationSettings,
    seed: int,
    slabs: Slabs,
    slots: Sequence[Sequence[OutputSlot]],
    rank: int,
) -> Iterator[Signal]:
    """Run one rank, yielding at each synchronisation point."""
    outputs, weighting = setup.outputs, setup.system.weighting
    mine = slabs[rank * setup.threads : (rank + 1) * setup.threads]
    far_fields = {slab.index: far for slab in mine if (far := setup.far_field()) is not None}
    with SlabThreadPool(mine) as each:
        each(functools.partial(fill, setup, seed))
        for step in range(outputs[-1] + 1):
            if step in outputs:
                yield Signal.CLAIM
                slot = slots[rank][outputs.index(step) % ranks.SLOTS]
                slot.fill(mine)
                if far_fields:
                    charge = slabs[0].plasma.species[ELECTRON].charge / weighting
                    slot.observe(tuple(far_fields.values()), charge)
                yield Signal.SHOW
            if step == outputs[-1]:
                return
            radiates = setup.radiates(step + 1)
            each(functools.partial(pic.advance, keep=radiates or step + 1 in outputs))
            yield Signal.MEET
            each(functools.partial(pic.exchange_boundaries, slabs=slabs))
            yield Signal.MEET
            each(functools.partial(pic.finish, slabs=slabs))
            if radiates:
                each(
                    functools.partial(
                        radiate, far_fields=far_fields, weighting=weighting, step=step + 1
                    )
                )


class SlabThreadPool:
    """Applies a function to each slab of a rank, with one thread each if there are several."""

    def __init__(self, slabs: Slabs) -> None:
        self._slabs = slabs
        self._threads = ThreadPoolExecutor(len(slabs)) if len(slabs) > 1 else None

    def __enter__(self) -> SlabThreadPool:
        return self

    def __call__(self, work: Callable[[pic.Slab], None]) -> None:
        calls = (
            map(work, self._slabs)
            if self._threads is None
            else self._threads.map(work, self._slabs)
        )
        for _ in calls:
            pass

    def __exit__(self, *_: object) -> None:
        if self._threads is not None:
            self._threads.shutdown()


def warm_up(plasma: pic.Plasma, far_field: FarField | None = None) -> None:
    """Compile the kernels that such a plasma needs, or load them from numba's cache."""
    began = time.monotonic()
    tiny = pic.minimal_plasma(plasma)
    (slab,) = pic.allocate(tiny, particles=1, zeros=pic.private_zeros)
    one = np.zeros((len(tiny.grid), 1))
    pic.place(slab, ELECTRON, one.astype(np.int32), one, np.zeros((3, 1)))

    def step() -> None:
        pic.step((slab,), keep=True)
        OutputSlot.of((slab,), pic.private_zeros).fill((slab,))

    def observe() -> None:
        if far_field is not None:
            radiate(slab, {slab.index: far_field}, 1.0, 1)
            far_field.amplitude()

    compile_once([step, observe])
    log.info("kernels for %s are ready (%.1f s)", plasma.dtype, time.monotonic() - began)


def allocate_state(
    setup: SimulationSettings, zeros: pic.Allocate
) -> tuple[Slabs, tuple[tuple[OutputSlot, ...], ...]]:
    """Allocate empty slabs and the output slots of every rank."""
    particles = math.prod(setup.grid) * setup.particles_per_cell
    slabs = pic.allocate(setup.plasma, particles=particles, zeros=zeros)
    seen = setup.radiation
    detectors = (0, 0) if seen is None else (len(seen.directions), seen.frequencies)
    slots = tuple(
        tuple(
            OutputSlot.of(slabs[rank * setup.threads :][: setup.threads], zeros, detectors)
            for _ in range(ranks.SLOTS)
        )
        for rank in range(setup.ranks)
    )
    return slabs, slots


class Simulation(Outputs):
    """Iterator over the outputs of a particle-in-cell run."""

    def __init__(self, setup: SimulationSettings, seed: int, hosting: Hosting) -> None:
        super().__init__(count=setup.ranks, outputs=setup.outputs, pace_s=setup.pace_s)
        self._setup, self._seed, self._hosting = setup, seed, hosting
        self._series: Series = setup.series()
        self._species = tuple(species.name for species in setup.plasma.species)
        self._slots: tuple[tuple[OutputSlot, ...], ...] = ()

    def _start(self) -> ranks.Ranks:
        setup, plasma = self._setup, self._setup.plasma
        inline = self._hosting is Hosting.INLINE
        far = setup.hosts > 1 and not inline
        # Gather the hosts first, so that they all compile concurrently.
        group = rendezvous.gather_hosts(setup, self._seed) if far else None
        warm_up(plasma, setup.far_field())  # compile once, before the ranks fork
        slabs, self._slots = allocate_state(
            setup, pic.private_zeros if inline else ranks.shared_zeros
        )
        observed = setup.radiation
        self._detectors = {} if observed is None else observed.detectors(plasma.omega_dt)
        room = max(cells.shape[1] for (slot, *_) in self._slots for cells in slot.cells)
        self._weighting = np.full(room, setup.system.weighting, np.float32)
        life = functools.partial(rank_program, setup, self._seed, slabs, self._slots)
        if group is not None:
            return hosts.MultiHostRanks(life, setup, group, slabs, self._slots)
        return ranks.start(life, setup.ranks, hosting=self._hosting, name=type(setup).__name__)

    def _frame(self, rank: int, iteration: int, slot: int) -> Frame:
        setup, filled = self._setup, self._slots[rank][slot]
        arrays: dict[str, Array] = {}
        for index, name in enumerate(self._species):
            arrays |= self._particle_arrays(name, filled, index)
        if setup.fields:
            arrays |= dict(zip(units.YEE_POSITION, filled.fields, strict=True))
        if setup.radiation is not None:
            parts = zip(units.AXES, filled.amplitude, strict=True)
            arrays |= {f"Amplitude_distributed/{a}": part for a, part in parts} | self._detectors
        rows = range(*(r * setup.grid[1] // setup.ranks for r in (rank, rank + 1)))
        return Frame(
            stream=setup.STREAM,
            iteration=iteration,
            time_s=iteration * setup.dt_s,
            dt_s=setup.dt_s,
            box=Box(
                index=rank,
                offset=(0, rows.start, 0)[: len(setup.grid)],
                extent=(setup.grid[0], len(rows), *setup.grid[2:]),
            ),
            arrays=arrays,
            units=self._series.units,
        )

    def _particle_arrays(self, name: str, filled: OutputSlot, index: int) -> dict[str, Array]:
        n = int(filled.counts[index])
        floats, cells = filled.floats[index][:, :n], filled.cells[index][:, :n]
        axes = units.AXES[: len(self._setup.grid)]
        paths = [f"{name}/position/{a}" for a in axes]
        paths += [f"{name}/momentum/{a}" for a in units.AXES]
        if self._setup.momentum_prev:
            paths += [f"{name}/momentumPrev1/{a}" for a in units.AXES]
        return {
            **dict(zip(paths, floats, strict=False)),  # radiation keeps momentumPrev1, too
            **{f"{name}/positionOffset/{a}": c for a, c in zip(axes, cells, strict=True)},
            f"{name}/weighting": self._weighting[:n],
        }
