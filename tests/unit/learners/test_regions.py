"""Regions against the known planes of a shear flow, for any selection of its boxes."""

import itertools
from dataclasses import replace

import numpy as np
import pytest

from learners.evaluation.regions import BULK, LAYER, UNKNOWN, regions
from workflow.data.types import Box, Domain, Member, Sample

SHORT = {BULK[1]: "+", BULK[-1]: "-", LAYER[1]: "1", LAYER[-1]: "2", UNKNOWN: "?"}
CELLS = 32
PLANES = (8, 24)


def double_shear(position):
    return np.where((position > PLANES[0]) & (position < PLANES[1]), -0.2, 0.2)


def tiled(tiles, shear="y", *, profile=double_shear, mixing=0.0, thermal=0.001, first=0):
    """One sample per tile. Particles have crossed the planes by up to `mixing` cells."""
    axes, rng = tuple(sorted(tiles)), np.random.default_rng(0)
    domain = Domain(axes=axes, first=(first,) * len(axes), shape=(CELLS,) * len(axes))
    edges = [itertools.pairwise(domain.edges(axis, tiles[axis])) for axis in axes]
    samples = []
    for index, spans in enumerate(itertools.product(*edges)):
        offset, extent = zip(*((low, high - low) for low, high in spans), strict=True)
        position = np.linspace(*spans[axes.index(shear)], 202)[1:-1] - first
        cloud = rng.normal(0, thermal, (200, 3))
        cloud[:, 0] += profile((position + mixing * rng.uniform(-1, 1, 200)) % CELLS)
        box = Box(index=index, offset=offset, extent=extent, domain=domain)
        samples.append(Sample(stream="s", iteration=0, time_s=0.0, box=box, arrays={"u": cloud}))
    return samples


def names(samples):
    found = regions(samples, "u")
    return "".join(SHORT[found[sample.key]] for sample in samples)


def expected(samples, shear):
    found = ""
    for sample in samples:
        low, high, _ = sample.box.spans[shear]
        touched = [str(i) for i, plane in enumerate(PLANES, 1) if low <= plane <= high]
        found += touched[0] if touched else "+" if double_shear(low) > 0 else "-"
    return found


@pytest.mark.parametrize("count", range(3, 17))
def test_any_tiling_gives_the_boxes_that_touch_a_plane(count):
    samples = tiled({"x": 2, "y": count})
    assert names(samples) == expected(samples, "y")


@pytest.mark.parametrize(
    ("tiles", "shear"),
    [
        ({"x": 4, "y": 8}, "y"),
        ({"x": 8, "z": 8}, "x"),
        ({"x": 2, "y": 3, "z": 8}, "z"),
        ({"x": 1, "y": 7, "z": 2}, "y"),
    ],
)
@pytest.mark.parametrize("mixing", [0.0, 0.8])
def test_a_subset_in_any_order_is_right_or_unknown(tiles, shear, mixing):
    samples, rng = tiled(tiles, shear, mixing=mixing, first=-5), np.random.default_rng(1)
    assert names(samples) == expected(samples, shear)
    for _ in range(60):
        subset = [samples[i] for i in rng.permutation(len(samples))[: rng.integers(1, 10)]]
        pairs = zip(names(subset), expected(subset, shear), strict=True)
        assert all(name in (true, "?") for name, true in pairs)


def test_boxes_without_a_domain_are_right_or_unknown():
    samples = [replace(s, box=replace(s.box, domain=None)) for s in tiled({"x": 1, "y": 8})]
    assert names(samples) == "+11--22+"
    for chosen in itertools.product([False, True], repeat=8):
        subset = list(itertools.compress(samples, chosen))
        pairs = zip(names(subset), expected(subset, "y"), strict=True)
        assert all(name in (true, "?") for name, true in pairs)


def test_tiles_without_a_grid_have_regions():
    samples = [
        replace(s, box=Box(index=i, offset=(), extent=(), tile=(("y", i, 8),)))
        for i, s in enumerate(tiled({"y": 8}))
    ]
    assert names(samples) == "+11--22+"


@pytest.mark.parametrize(
    ("flow", "result"),
    [
        ({"profile": lambda y: np.where(y < 16, 0.2, -0.2)}, "?++11--?"),  # walls, or periodic
        ({"profile": lambda y: np.where(y < 16, 0.2, -0.2), "mixing": 1.0}, "2++11--2"),
        ({"profile": lambda y: np.where(y < 16, 0.2, -0.2), "thermal": 0.08}, "?++11--?"),
        ({"profile": lambda y: 0.2}, "++++++++"),
        ({"profile": lambda y: 0.0}, "????????"),  # a thermal plasma
        ({"profile": lambda y: np.resize([0.2, -0.2], len(y))}, "????????"),  # two streams
        ({"profile": lambda y: 0.2 * np.sign(16 - y) * (abs(y - 16) > 8)}, "????????"),
        ({"mixing": 2.0}, "+11--22+"),
    ],
)
def test_other_flows_get_no_layer_without_evidence(flow, result):
    assert names(tiled({"y": 8}, **flow)) == result


def test_members_are_not_each_others_neighbours():
    forward, backward = (tiled({"y": 2}, profile=lambda y, u=u: u) for u in (0.2, -0.2))
    first = replace(forward[0], member=Member(index=0, step=0))
    second = replace(backward[1], member=Member(index=1, step=0))
    assert names([first, second]) == "??"
