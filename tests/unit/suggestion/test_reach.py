"""`init` finds how far a signal moves, on fields for which that is known."""

import numpy as np
import pytest

from tests.unit.suggestion.test_domain import generate
from workflow.commands.suggestion.reach import Travel
from workflow.scoring.travel import cells_travelled, examined_cells


def waves(grid, size, symbol, outputs=8):
    """Return (outputs, 1, *grid). `symbol(k, |k|, t)` scales the modes of structures of a size."""
    k = np.array(np.meshgrid(*[2 * np.pi * np.fft.fftfreq(n) for n in grid], indexing="ij"))
    length = np.sqrt(np.square(k).sum(axis=0))
    noise = np.fft.fftn(np.random.default_rng(0).normal(size=grid))
    start = noise * np.exp(-((length * size) ** 2) / 2)
    return np.array([np.fft.ifftn(start * symbol(k, length, t)).real[None] for t in range(outputs)])


def moving(grid, size, *shift):
    return waves(grid, size, lambda k, _, t: np.exp(-1j * t * np.tensordot(shift, k, 1)))


def spreading(grid, size, speed):
    return waves(grid, size, lambda _, length, t: np.cos(length * speed * (t + 3)))


def with_land(fields):
    return np.where(np.arange(fields.shape[-1]) < 20, np.nan, fields)


def rotating_in_place():
    field, phase = waves((256,), 10, lambda *_: 1), 1.1 * np.arange(8)[:, None, None]
    return np.concatenate([np.cos(phase) * field, np.sin(phase) * field], axis=1)


CASES = {
    "slow advection": (lambda: moving((256,), 10, 0.5), 0.5),
    "fast advection": (lambda: moving((256,), 10, 14.5), 14.5),
    "further than its structures": (lambda: moving((256,), 2, -60), 60),
    "a rough pattern": (lambda: moving((256,), 0, 9), 9),
    "on a static background": (lambda: moving((256,), 3, 20) + 50 * moving((256,), 5, 0), 20),
    "with an offset and growth": (
        lambda: 1e3 + moving((256,), 3, 20) * 1.5 ** np.arange(8)[:, None, None],
        20,
    ),
    "beside land": (lambda: with_land(moving((64, 96), 2, 0, 12)), 12),
    "diagonal": (lambda: moving((96, 96), 2, 14, -7), 14),
    "three dimensions": (lambda: moving((8, 50, 24), 2, 0, 7, 0), 7),
    "both ways": (lambda: spreading((256,), 2, 14.5), 14.5),
    "all directions": (lambda: spreading((128, 128), 2, 14.5), 14.5),
    "growth in place": (lambda: waves((256,), 10, lambda k, _, t: 2.0**t), 0),
    "rotation in place": (rotating_in_place, 0),
    "diffusion": (lambda: waves((256,), 2, lambda _, length, t: np.exp(-t * length**2)), 0),
    "noise": (lambda: np.random.default_rng(0).normal(size=(8, 2, 64, 64)), 0),
}


@pytest.mark.parametrize("name", CASES)
def test_the_distance_is_found(name):
    make, cells = CASES[name]
    frames = [frame[:, *examined_cells(frame.shape[1:])].astype(np.float32) for frame in make()]
    found = cells_travelled([frames[first : first + 3] for first in range(6)])
    assert found == pytest.approx(cells, rel=0.15, abs=1)


def test_nothing_is_known_of_fields_that_do_not_change():
    assert cells_travelled([[np.sin(np.arange(32.0))[None]] * 3]) is None


@pytest.mark.parametrize(("shift", "reach"), [(1, 18), (14.5, 34), (40, 66), (100, 130)])
def test_the_network_reaches_beyond_the_signal(tmp_path, shift, reach):
    _, model, text = generate(tmp_path, moving((512,), 3, shift)[:, 0], "time,x")
    assert model["network"]["reach"] == reach
    assert "will fail" not in text


def test_a_signal_that_no_network_follows_is_named_with_a_remedy(tmp_path):
    _, model, text = generate(tmp_path, moving((2048,), 3, 250)[:, 0], "time,x")
    assert model["network"]["reach"] == 130
    assert "# Tried: Check: the signal moves about 250 cells" in text
    assert "at least 3 times as often" in text


def test_the_remedy_names_the_interval():
    assert "at most 100 solver steps" in Travel((2048,), 250).warnings(300, "solver steps")[-1]


@pytest.mark.parametrize(
    ("grid", "cells", "size", "is_followed"),
    [
        ((512, 512), 1, [40, 40], True),
        ((512, 512), 12, [96, 96], True),
        ((512, 512), 50, [160, 160], False),
        ((4, 512, 512), 1, [4, 40, 40], True),
        ((128, 128, 128), 4, [32, 32, 32], True),
        ((128, 128, 128), 12, [40, 40, 40], False),
    ],
)
def test_a_patch_grows_with_the_distance(grid, cells, size, is_followed):
    travel = Travel(grid, cells)
    assert (travel.patch_size(), cells <= travel.followed_cells()) == (size, is_followed)
