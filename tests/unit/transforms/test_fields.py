"""Field transforms against plain NumPy, and which frames form a time window."""

from pathlib import Path

import numpy as np
import pytest

from transforms.channel_normaliser import ChannelNormaliser
from transforms.fields import Channels, Coarsen, Crop, NextStep, Parameters, Patch
from workflow.data.types import Box, Frame, Member, Sample, Unit
from workflow.errors import ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.training.validation.held_out import HeldOutWindows

GRIDS = [(8,), (4, 8), (6, 4, 8)]


def frame(iteration, arrays=None, **fields):
    arrays = arrays or {"u": np.full(4, float(iteration))}
    grid = next(iter(arrays.values())).shape
    box = Box(index=0, offset=(0,) * len(grid), extent=grid[::-1])
    usual = {"stream": "s", "time_s": 0.5 * iteration, "dt_s": 0.5, "box": box}
    return Frame(iteration=iteration, arrays=arrays, **usual | fields)


def samples(chain, frames):
    chains.check(chain, None)
    made = [chains.run(chain, one, seed=1) for one in frames]
    return [one for one in made if isinstance(one, Sample)]


def windows(stage, frames):
    made = samples([stage], frames)
    return [(*s.arrays["input"][:, 0], *s.arrays["target"][:, 0]) for s in made]


@pytest.mark.parametrize("grid", GRIDS)
def test_channels_are_ordered_and_in_si_units(grid):
    a, b, c = np.random.default_rng(0).random((3, *grid))
    given = frame(0, {"E/y": b, "E/x": a, "psi": c + 2j, "E2": c}, units={"E/y": Unit(si=1e9)})
    (made,) = samples([Channels(records=("psi", "E"))], [given])
    np.testing.assert_allclose(made.arrays["target"], [c, 0 * c + 2, a, 1e9 * b], rtol=1e-6)


@pytest.mark.parametrize("grid", GRIDS)
@pytest.mark.parametrize("first", [True, False])
def test_crop_and_coarsen_work_before_and_after_stacking(grid, first):
    u = np.random.default_rng(0).random(grid)
    resize = [Crop(region=((1, -1),) * u.ndim), Coarsen(factor=2)]
    stack = [Channels(records=("u",))]
    chain = resize + stack if first else stack + resize
    (made,) = samples(chain, [frame(0, {"u": u}, units={"u": Unit(si=1.0)})])
    corners = [u[tuple(slice(1 + i, -1, 2) for i in at)] for at in np.ndindex((2,) * u.ndim)]
    np.testing.assert_allclose(made.arrays["target"][0], np.mean(corners, axis=0), rtol=1e-6)


def test_patches_cover_every_place_and_agree_in_input_and_target():
    u = np.arange(12.0).reshape(3, 4)
    frames = [frame(i, {"u": u + 100 * i}) for i in range(60)]
    made = samples([NextStep(records=("u",)), Patch(size=(2, 3))], frames)
    assert {s.arrays["input"][0, 0, 0] % 100 for s in made} == {0, 1, 4, 5}
    for s in made:
        assert (s.arrays["target"] - s.arrays["input"]).tolist() == [[[100] * 3] * 2]


@pytest.mark.parametrize(
    ("settings", "iterations", "expected"),
    [
        ({}, [0, 1, 2, 4, 5], [(0, 1), (1, 2), (4, 5)]),
        ({}, [0, 2, 3], [(2, 3)]),
        ({}, [0, 20, 30, 40, 50], [(30, 40), (40, 50)]),
        ({}, [0, 10, 20, 40, 60, 80, 90, 95], [(10, 20), (80, 90)]),
        ({}, [5, 6, 2, 3], [(5, 6), (2, 3)]),
        ({"period": 10}, [0, 10, 30, 40, 45], [(0, 10), (30, 40)]),
        ({"history": 2}, [0, 1, 2, 4, 5, 6], [(0, 1, 2), (4, 5, 6)]),
        ({"history": 2, "stride": 2}, range(6), [(0, 2, 4), (1, 3, 5)]),
    ],
)
def test_windows_never_span_a_gap(settings, iterations, expected):
    assert windows(NextStep(records=("u",), **settings), map(frame, iterations)) == expected


@pytest.mark.parametrize(
    ("history", "stride", "unroll"), [(1, 1, 1), (2, 1, 1), (3, 1, 1), (2, 2, 1), (2, 1, 3)]
)
def test_no_training_window_contains_a_held_out_frame(history, stride, unroll):
    stage = NextStep(records=("u",), history=history, stride=stride, unroll=unroll)
    outputs, held_out = range(30), {9, 20}
    trained = []
    for i in outputs:
        stage.windows.held_out = i in held_out
        made = samples([stage], [frame(i)])
        if i not in held_out:
            trained += [{*one.arrays["input"].flat, *one.arrays["target"].flat} for one in made]
    span = stride * (history + unroll - 1)
    possible = [set(range(i - span, i + 1, stride)) for i in outputs[span:]]
    assert trained == [window for window in possible if not window & held_out]


def test_adaptive_time_steps_are_paired_by_time():
    frames = [frame(i, time_s=t) for i, t in [(0, 0), (7, 1), (19, 2), (24, 3), (40, 5)]]
    assert windows(NextStep(records=("u",)), frames) == [(7, 19), (19, 24)]


@pytest.mark.parametrize(
    "new", [{"stream": "s#2"}, {"box": Box(index=0, offset=(4,), extent=(4,))}]
)
def test_a_restart_or_a_moved_box_starts_a_new_window(new):
    frames = [frame(0), frame(1), frame(2, **new), frame(3, **new)]
    assert windows(NextStep(records=("u",)), frames) == [(0, 1), (2, 3)]


def test_interleaved_members_are_paired_with_themselves():
    order = [(0, 0), (1, 0), (1, 1), (0, 1), (1, 3), (0, 2)]
    frames = [
        frame(i, time_s=s / 2, member=Member(index=m, step=s)) for i, (m, s) in enumerate(order)
    ]
    assert windows(NextStep(records=("u",)), frames) == [(1, 2), (0, 3), (3, 5)]


@pytest.mark.medium
def test_many_members_leave_few_windows_and_evenly_spread_validation_samples():
    stage, held = NextStep(records=("u",)), HeldOutWindows(windows=4, keep=12, normaliser=None)
    for i, (pair, step, odd) in enumerate(np.ndindex(50, 10, 2)):
        member = Member(index=2 * pair + odd, step=step, running=(2 * pair, 2 * pair + 1))
        held.add(samples([stage], [frame(i, time_s=step / 2, member=member)]))
        if i == 650:
            state, held = held.state(), HeldOutWindows(windows=4, keep=12, normaliser=None)
            held.load_state(state)
    assert sorted(stage.windows.state()) == ["about", "data/0/0/0", "data/1/0/0"]
    kept = [(s.member.index, s.member.step) for s in held.samples()]
    assert kept == [(m, step) for m in (0, 32, 64, 96) for step in (1, 5, 9)]


def test_windows_of_format_1_continue():
    """The fixture has seen iterations 0, 10 and 20, of which 10 was held out."""
    stage = NextStep(records=("u",), history=2)
    with np.load(Path(__file__).parents[2] / "released/time-windows-format-1/state.npz") as state:
        stage.windows.load_state(state)
    assert windows(stage, [frame(30), frame(40)]) == [(20, 30, 40)]


def test_parameters_time_and_given_fields_reach_the_input():
    chain = [
        NextStep(records=("u",), given=("k",)),
        Parameters(names=("b",), time=True, append_to="input"),
        Parameters(name="theta"),
    ]
    arrays = [{"u": np.full(4, i), "k": np.full(4, 10 + i)} for i in range(2)]
    frames = [frame(i, a, parameters={"b": 7, "a": 3}) for i, a in enumerate(arrays)]
    (made,) = samples(chain, frames)
    assert made.arrays["input"].T.tolist() == [[0, 11, 7, 0.5]] * 4
    assert made.arrays["theta"].tolist() == [3, 7]


@pytest.mark.parametrize(
    ("chain", "message"),
    [
        ([Patch(size=2), NextStep(records=("u",))], "must come after NextStep"),
        ([Coarsen(factor=3), Channels(records=("u",))], "does not divide"),
        ([Coarsen(factor=(2, 2)), Channels(records=("u",))], "one entry per axis"),
        ([Crop(region=((0, 9),)), Channels(records=("u",))], "exceeds the grid"),
        ([Channels(records=("u", "v"))], "must share a grid"),
        ([Parameters(names=("alpha",))], "no parameter 'alpha'"),
    ],
)
def test_mistakes_are_named(chain, message):
    with pytest.raises(ConfigError, match=message):
        samples(chain, [frame(0, {"u": np.ones(4), "v": np.ones(5)})])


@pytest.mark.parametrize("grid", GRIDS)
def test_each_channel_has_one_scale_in_input_and_target(grid):
    noise = np.random.default_rng(0).normal(size=(9, 2, *grid))
    frames = [frame(i, {"a": 1e20 * (a + i), "b": 1e-9 * b}) for i, (a, b) in enumerate(noise)]
    made = samples([NextStep(records=("a", "b"))], frames)
    normaliser, moments = ChannelNormaliser(history=1), {}
    for sample in made:
        moments = normaliser.merge(moments, normaliser.measure(sample))
    raw = {name: np.stack([s.arrays[name] for s in made]) for name in ("input", "target")}
    x, y = (normaliser.normalise(name, array, moments) for name, array in raw.items())
    np.testing.assert_array_equal(x[1:], y[:-1])
    both = np.concatenate([x, y]).swapaxes(0, 1).reshape(2, -1)
    np.testing.assert_allclose([both.mean(1), both.std(1)], [[0, 0], [1, 1]], atol=1e-5)
    np.testing.assert_allclose(normaliser.denormalise("target", y, moments), raw["target"], 1e-3)
    with pytest.raises(DataError, match="2 channels"):
        normaliser.normalise("input", x[:, :1], moments)
