"""A Kelvin-Helmholtz run with one far field per box, and measures of its growth stage."""

from __future__ import annotations

import dataclasses
import enum
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from producers import shear, simulation
from producers.khi import KelvinHelmholtz
from producers.radiation import FarField
from producers.solver import pic
from workflow.data.types import Array


class Clock(enum.Enum):
    """What tells how far a plane has grown."""

    KICKS = "kicks"  # mean square of an electron's change of u in a step
    BZ = "B_z"  # energy [J]
    EX = "E_x"


@dataclass(frozen=True, kw_only=True)
class Boxes:
    """What boxes radiated, each by its own clock."""

    name: str
    steps: Array  # of the dumps
    forward: Array  # (boxes,) whether the box's stream moves to +x
    plane: Array  # (boxes,) which shear plane it is at
    intensity: Array  # (dumps, boxes, directions, frequencies): |A|^2 of the window up to a dump
    grown: dict[Clock, Array]  # (dumps, planes) in the half of the run's box around a plane
    clouds: Array | None = None  # (dumps, boxes, electrons, 6): u and its change in a step [m_e c]


def sides(middle: Array, height: int) -> dict[str, Array]:
    """forward and plane of boxes whose middles are at y [cells]."""
    return {
        "forward": shear.flow_sign(middle, height) > 0,
        "plane": (middle > height / 2).astype(int),
    }


def ours(
    config: KelvinHelmholtz,
    fill: Callable[[pic.Slab], None],
    *,
    name: str,
    omega: Array,
    dumps: Sequence[int],
    every: int,
    boxes: tuple[int, int],
    length: tuple[int, ...] | None = None,
    column: int = 0,
    clouds: int = 0,
    shifts: Sequence[int] = (0,),
    rows: Sequence[int] | None = None,
    mirrored: bool = False,
) -> Boxes:
    """One run of ours, in this process; threads: of config.

    fill: puts the particles into a slab. omega [rad/s]; every: steps that a dump holds; boxes along
    x, y, along y a multiple of the threads. length [cells]: of what the radiation's window lies
    over, if not the run's box; column: where in it that begins. clouds: electrons drawn of a box.
    shifts [cells]: the run is periodic along x, and so can be seen from several places at once; the
    boxes of each come one after the other. rows: in which rows of boxes of `length` ours lie, if
    not in the first ones. mirrored: every second column of boxes is seen in a mirror, which turns x
    round, and half of the rows further: the same set-up, and another box of it.
    """
    radiation, plasma = config.radiation, config.plasma
    assert radiation is not None
    particles = int(np.prod(config.grid)) * config.particles_per_cell
    slabs = pic.allocate(plasma, particles=particles, zeros=pic.private_zeros)
    chosen = {
        slab.index: [
            _cells(slab, boxes, shift, rows or range(boxes[1]), mirrored=mirrored)
            for shift in shifts
        ]
        for slab in slabs
    }
    turned = dataclasses.replace(
        radiation, directions=tuple((-x, y, z) for x, y, z in radiation.directions)
    )
    far_fields = {
        index: [
            [
                FarField(
                    turned if mirrored and n % boxes[0] % 2 else radiation,
                    omega=omega * config.dt_s,
                    cell=(1.0 / plasma.step,) * len(config.grid),
                    length=length or config.grid,
                )
                for n, _ in enumerate(of_boxes)
            ]
            for of_boxes in of_shifts
        ]
        for index, of_shifts in chosen.items()
    }

    def radiate(slab: pic.Slab, step: int) -> None:
        both = (itertools.chain.from_iterable(a[slab.index]) for a in (far_fields, chosen))
        for far, parts in zip(*both, strict=True):
            for cells, moved in parts:
                electrons = simulation.electrons(slab, cells)
                corner = electrons.corner + np.array([column, 0.0, 0.0]) + moved
                seen = dataclasses.replace(electrons, corner=corner)
                far.add_particles(seen, config.system.weighting, step)

    found, grown, drawn = [], [], []
    rng = np.random.default_rng(0)
    with simulation.SlabThreadPool(slabs) as each:
        each(fill)
        for step in range(1, dumps[-1] + 1):
            observed = any(dump - every < step <= dump for dump in dumps)
            each(functools.partial(pic.advance, keep=observed))
            each(functools.partial(pic.exchange_boundaries, slabs=slabs))
            each(functools.partial(pic.finish, slabs=slabs))
            if observed:
                each(functools.partial(radiate, step=step))
            if step in dumps:
                found.append(
                    [
                        _taken(far, config)
                        for i in range(len(shifts))
                        for of_shifts in far_fields.values()
                        for far in of_shifts[i]
                    ]
                )
                grown.append(_grown(config, slabs))
                if clouds:
                    seen = [_drawn(s, boxes, i, clouds, rng) for i in shifts for s in slabs]
                    drawn.append(np.concatenate(seen))
    row = np.tile(np.arange(boxes[1]).repeat(boxes[0]), len(shifts))
    middle = (row + 0.5) * config.grid[1] / boxes[1]
    return Boxes(
        name=name,
        steps=np.array(dumps, float),
        intensity=np.array(found),
        grown={clock: np.array([now[clock] for now in grown]) for clock in Clock},
        clouds=np.array(drawn) if clouds else None,
        **sides(middle, config.grid[1]),
    )


def _grown(config: KelvinHelmholtz, slabs: tuple[pic.Slab, ...]) -> dict[Clock, Array]:
    """What the clocks show in each half of the box (2,)."""
    found = {clock: np.zeros(2) for clock in Clock}
    per_square = config.cell_m**3 / (2.0 * 4e-7 * np.pi) * config.system.bfield**2
    middle, electrons = config.grid[1] // 2, np.zeros(2)
    for slab in slabs:
        upper = np.array(slab.rows) >= middle
        for clock, component in ((Clock.BZ, 5), (Clock.EX, 0)):
            field = slab.inside(slab.fields)[component].astype(np.float64)
            rows = np.square(field).sum(axis=(0, 2)) * per_square
            found[clock] += rows[~upper].sum(), rows[upper].sum()
        at, _, u = pic.read(slab, simulation.ELECTRON)
        half = (at[1] >= middle).astype(int)
        kicks = np.square(u[:3].astype(np.float64) - u[3:]).sum(axis=0)
        found[Clock.KICKS] += np.bincount(half, kicks, minlength=2)
        electrons += np.bincount(half, minlength=2)
    found[Clock.KICKS] /= electrons
    return found


def _cells(
    slab: pic.Slab, boxes: tuple[int, int], shift: int, rows: Sequence[int], *, mirrored: bool
) -> list[list[tuple[Array, Array]]]:
    """The cells of each box in a slab, rows of boxes one after the other: in one or two parts, and
    how far each is moved (3,)."""
    _, y, x = np.unravel_index(np.arange(np.prod(slab.shape)), slab.shape)
    columns, height = slab.plasma.grid[:2]
    box = _box(slab, boxes, (x - shift) % columns, y + slab.rows.start)
    parts = ((x >= shift, -shift), (x < shift, columns - shift))
    found = []
    for n in np.unique(box):
        row, column = divmod(int(n), boxes[0])
        there = (row + boxes[1] // 2) % boxes[1] if mirrored and column % 2 else row
        lifted = (rows[there] - row) * height // boxes[1]
        found.append(
            [
                (np.flatnonzero(inside), np.array([along, lifted, 0.0]))
                for part, along in parts
                if (inside := part & (box == n)).any()
            ]
        )
    return found


def _box(slab: pic.Slab, boxes: tuple[int, int], x: Array, y: Array) -> Array:
    """Numbers of the boxes in which cells x, y of the whole grid are."""
    columns, rows = (n // b for n, b in zip(slab.plasma.grid, boxes, strict=False))
    return np.asarray(y // rows * boxes[0] + x // columns)


def _drawn(
    slab: pic.Slab, boxes: tuple[int, int], shift: int, count: int, rng: np.random.Generator
) -> Array:
    """So many electrons of each box in a slab, (boxes, count, 6): u and its change in a step."""
    at, _, u = pic.read(slab, simulation.ELECTRON)
    box = _box(slab, boxes, (at[0] - shift) % slab.plasma.grid[0], at[1])
    chosen = np.stack(
        [rng.choice(np.flatnonzero(box == n), count, replace=False) for n in np.unique(box)]
    )
    now, before = u[:3, chosen], u[3:, chosen]  # (3, boxes, count)
    return np.concatenate([now, now - before]).transpose(1, 2, 0)


def _taken(far_field: FarField, config: KelvinHelmholtz) -> Array:
    """|A|^2 (directions, frequencies) since the last time, in the units of the output."""
    amplitude = far_field.amplitude() / config.system.weighting
    far_field.reset()
    return np.asarray(np.square(np.abs(amplitude)).sum(axis=-1))
