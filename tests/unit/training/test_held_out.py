"""Held-out windows stay few, evenly spread over a run of any length, and never change."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from transforms.normalise import RunningNormaliser
from workflow.data.types import Box, Domain, Member, Sample
from workflow.errors import CheckpointError
from workflow.migrations.validation_samples import current_samples
from workflow.system.prefixes import under, with_prefixes
from workflow.training.validation.held_out import HeldOutWindows


def sample(iteration, box=0, stream="khi"):
    value = np.full((3, 2), iteration + box / 100, np.float32)
    return Sample(
        stream=stream,
        iteration=iteration,
        time_s=iteration * 1e-16,
        box=Box(index=box, offset=(0, 8 * box), extent=(16, 8), particles=9),
        arrays={"particles": value},
    )


def windows(iterations, *, boxes=4, limit=4, keep=16, normaliser=None):
    held = HeldOutWindows(windows=limit, keep=keep, normaliser=normaliser)
    for iteration in iterations:
        held.add([sample(iteration, box) for box in range(boxes)][::-1])
    return held


def iterations(held):
    return [int(name.partition("/")[2]) for name in held.arrays({}, max_samples=100)]


@given(count=st.integers(1, 400), limit=st.integers(2, 9))
def test_windows_are_few_and_evenly_spread_however_long_the_run_gets(count, limit):
    kept = iterations(windows(range(count), boxes=1, limit=limit, keep=limit))
    assert len(kept) == min(count, limit)
    assert (kept[0], kept[-1]) == (0, count - 1)
    assert max(np.diff(kept), default=0) <= max(1, 3 * count / (limit - 1))


def test_a_window_gives_the_same_samples_as_long_as_it_is_there():
    held = windows([0], boxes=9, limit=4, keep=16)
    first = held.arrays({}, max_samples=8)["khi/0"]["particles"]
    assert first.shape == (2, 3, 2)
    for iteration in range(1, 100):
        held.add([sample(iteration, box) for box in range(9)])
        again = held.arrays({}, max_samples=8)["khi/0"]["particles"]
        assert np.array_equal(first, again)


def evaluated_boxes(held, max_samples):
    values = [a["particles"][:, 0, 0] for a in held.arrays({}, max_samples=max_samples).values()]
    return set(np.round(100 * (np.concatenate(values) % 1)).astype(int).tolist())


def test_of_many_boxes_those_kept_are_spread_over_their_rows_and_columns():
    kept = evaluated_boxes(windows([7], boxes=64, limit=4, keep=16), 1000)
    assert len({box // 8 for box in kept}) == len({box % 8 for box in kept}) == 4


@pytest.mark.parametrize("count", [9, 17, 33, 70])  # just after the windows were thinned
@pytest.mark.parametrize(
    ("boxes", "keep", "periodic"),
    [(8, 16, 16), (2, 16, 16), (7, 16, 16), (8, 256, 16), (8, 64, 32), (32, 64, 64), (30, 999, 64)],
)
def test_validation_covers_all_boxes_however_long_the_run_gets(count, boxes, keep, periodic):
    held = windows(range(count), boxes=boxes, limit=16, keep=keep)
    assert evaluated_boxes(held, keep) == evaluated_boxes(held, periodic) == set(range(boxes))


@pytest.mark.parametrize("outputs", [3, 10, 41])
def test_one_member_covers_all_boxes_and_more_than_its_first_output(outputs):
    held = HeldOutWindows(windows=4, keep=64, normaliser=None)
    for step in range(outputs):
        member = Member(index=3, step=step, held_out=True)
        held.add([replace(sample(step, box), member=member) for box in range(8)])
    assert evaluated_boxes(held, 64) == set(range(8))
    assert min(32, 8 * outputs) <= len(held.samples()) <= 64
    assert held.samples()[-1].iteration >= outputs // 2


def test_a_resumed_run_evaluates_the_same_samples_in_the_same_places():
    domain = Domain(axes=("x", "z"), first=(0, 0), shape=(16, 64), spacing_m=(1.0, 2.0))
    whole, resumed = (HeldOutWindows(windows=4, keep=16, normaliser=None) for _ in range(2))
    for iteration in range(20):
        samples = [sample(iteration, box) for box in range(8)]
        samples = [
            replace(s, box=replace(s.box, domain=domain, tile=(("t", 0, 1),))) for s in samples
        ]
        whole.add(samples)
        resumed.add(samples)
        state, resumed = resumed.state(), HeldOutWindows(windows=4, keep=16, normaliser=None)
        resumed.load_state(state)
        np.testing.assert_equal(*(held.arrays({}, max_samples=4) for held in (whole, resumed)))
    assert [vars(s.box) for s in resumed.samples()] == [vars(s.box) for s in whole.samples()]


def test_windows_that_predate_rotation_keep_their_evaluated_samples():
    state, held = windows(range(3)).state(), windows([])
    del state["places"]
    held.load_state(under("held_out/", current_samples(1, with_prefixes({"held_out": state}))))
    assert evaluated_boxes(held, 8) == {1, 3}


def test_an_iteration_of_which_nothing_is_left_is_no_window():
    held = windows([1, 2], boxes=0)
    assert len(held) == 0
    assert held.arrays({}, max_samples=10) == {}


def test_arrays_are_normalised_with_the_moments_of_now():
    normaliser = RunningNormaliser()
    held = windows([2], boxes=1, normaliser=normaliser)
    moments = normaliser.measure(sample(4)) | {"particles/m2": np.full(2, 3 * 4.0)}
    normal = held.arrays(moments, max_samples=4)["khi/2"]["particles"]
    assert normal[0] == pytest.approx(np.full((3, 2), (2 - 4) / 2))  # of box 0


def test_windows_go_on_from_their_state_as_if_nothing_had_happened():
    one, other = windows(range(11)), HeldOutWindows(windows=4, keep=16, normaliser=None)
    state = one.state()
    assert all(isinstance(array, np.ndarray) for array in state.values())
    other.load_state(state)
    for held in (one, other):
        held.add([sample(11), sample(11, 1)])
        held.add([sample(12, 3)])
    ours, theirs = (held.state() for held in (one, other))
    assert ours.keys() == theirs.keys()
    assert all(ours[name].tobytes() == theirs[name].tobytes() for name in ours)
    assert iterations(other) == iterations(one) == [0, 4, 7, 12]


def test_no_windows_have_a_state_too():
    other = windows([5])
    other.load_state(windows([]).state())
    assert len(other) == 0


@pytest.mark.parametrize(
    "damage",
    [
        lambda state: state.pop("about"),
        lambda state: state.pop("counts"),
        lambda state: state.pop("places"),
        lambda state: state.update({"places": state["places"][:-9]}),
        lambda state: state.pop("data/particles"),
        lambda state: state.update({"data/particles": state["data/particles"][:3]}),
        lambda state: state.update({"about": state["about"][:-9]}),
    ],
)
def test_a_torn_state_is_refused_and_changes_nothing(damage):
    state, held = windows([1, 2]).state(), windows([5])
    damage(state)
    with pytest.raises(CheckpointError, match="earlier checkpoint"):
        held.load_state(state)
    assert iterations(held) == [5]
