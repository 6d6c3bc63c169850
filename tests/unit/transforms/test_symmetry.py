"""Mirror images and folds."""

from dataclasses import replace

import numpy as np
import pytest

from transforms.folds import Fold
from transforms.history import History
from transforms.symmetry import Mirror
from workflow.data.types import Box, Domain, Frame, Member
from workflow.errors import ConfigError


def frame(box=0, iteration=0):
    arrays = {"particles": np.ones((5, 3)), "a": np.ones(2), "b": np.zeros(2), "long": np.ones(3)}
    place = Box(index=box, offset=(0,), extent=(1,))
    return Frame(
        stream="s", iteration=iteration, time_s=0.0, dt_s=1.0, box=place, arrays=arrays, units={}
    )


def test_particles_and_spectra_are_reflected_together():
    stage, rng, one = Mirror(columns=(0, 2), swap={"a": "b"}), np.random.default_rng(0), frame()
    made = [stage.apply(one, rng).arrays for _ in range(200)]
    found = [(*m["particles"][4], m["a"][0], m["b"][0]) for m in made]
    assert set(found) == {(1, 1, 1, 1, 0), (-1, 1, -1, 0, 1)}
    assert 80 < found.count(found[0]) < 120


@pytest.mark.parametrize(
    ("columns", "swap"),
    [((), {}), ((0, 0), {}), ((3,), {}), ((0,), {"a": "b", "b": "a"}), ((0,), {"a": "long"})],
)
def test_an_impossible_mirror_is_refused(columns, swap):
    with pytest.raises(ConfigError, match="swap" if swap else "columns"):
        Mirror(columns=columns, swap=swap).reflect(frame().arrays)


@pytest.mark.parametrize(("by", "axis"), [("box", 1), ("iteration", 0)])
def test_a_group_stays_in_one_fold_and_all_folds_are_used(by, axis):
    frames = [[frame(box, 100 * i) for i in range(20)] for box in range(4)]
    folds = np.array([[Fold(by=by).apply(f, None).arrays["fold"] for f in row] for row in frames])
    assert not np.ptp(folds, axis=axis).any()
    assert set(folds.argmax(axis=2).flat) == {0, 1, 2, 3}


def test_a_sole_box_is_split_by_iteration_or_by_member():
    def folds(frames):
        return [int(Fold().apply(one, None).arrays["fold"].argmax()) for one in frames]

    whole = replace(frame().box, domain=Domain(axes=("x",), first=(0,), shape=(1,)))
    outputs = [replace(frame(0, 100 * i), box=whole) for i in range(20)]
    assert set(folds(outputs)) == {0, 1, 2, 3}
    members = [Member(index=i % 2, step=i, held_out=False) for i in range(20)]
    assert folds(replace(f, member=m) for f, m in zip(outputs, members, strict=True)) == [0, 1] * 10


def test_a_reflected_position_stays_in_the_box():
    image = Mirror(columns=(0,), positions=(2,)).reflect({"particles": np.full((1, 3), 0.25)})
    assert image["particles"].tolist() == [[-0.25, 0.25, 0.75]]


def test_frames_of_one_history_are_not_reflected_independently():
    mirror, history = Mirror(columns=(0,), swap={"a": "b"}), History(of="a", length=2, steps=2)
    mirror.check_place([history, mirror])
    with pytest.raises(ConfigError, match="Move Mirror after"):
        mirror.check_place([mirror, history])
