"""Irregular times, extreme numbers, invalid cells, static fields and simulations that blow up."""

from functools import partial

import numpy as np
import pytest

from learners.data.store import SampleStore
from tests.unit.transforms.test_fields import frame, samples, windows
from transforms.channel_normaliser import ChannelNormaliser
from transforms.fields import Channels, Coarsen, Mask, NextStep, Parameters, Patch
from workflow.data.arrays import stored
from workflow.data.recipes import RawSamples
from workflow.data.types import Dropped, Member, Unit
from workflow.data.windows.steps import single_step
from workflow.errors import ConfigError
from workflow.ingest import chain as chains

X = np.linspace(0, 2 * np.pi, 64, endpoint=False)
NOISE = np.random.default_rng(0).normal(size=64)
U = {"records": ("u",)}


def wave(shift):
    return np.sin(X - shift) + 0.5 * np.cos(3 * (X - shift))


def ensemble(members, *, together=True):
    """Return the frames of members, each a list of (iteration, time, field)."""
    outputs = [(step, index) for index, own in enumerate(members) for step in range(len(own))]
    order, frames = sorted(outputs) if together else outputs, []
    for i, (step, index) in enumerate(order):
        iteration, time_s, u = members[index][step]
        running = tuple({m for _, m in order[i:]}) if together else (index,)
        member = Member(index=index, step=step, iteration=iteration, running=running)
        frames.append(frame(i, {"u": u}, time_s=time_s, member=member))
    return frames


def normalised(made, normaliser):
    moments = {}
    for sample in made:
        moments = normaliser.merge(moments, normaliser.measure(sample))
    raw = {name: np.stack([s.arrays[name] for s in made]) for name in made[0].arrays}
    return {name: normaliser.normalise(name, a, moments) for name, a in raw.items()}, moments


# ---------------------------------------------------------------- time


@pytest.mark.parametrize("members", [0, 2])
@pytest.mark.parametrize(
    ("settings", "outputs", "expected"),
    [
        ({}, [(0, 0), (100, 50), (110, 55), (120, 60), (130, 65)], [(55, 60), (60, 65)]),
        ({"period": 10}, [(0, 0), (100, 50), (110, 55), (120, 60)], [(50, 55), (55, 60)]),
        ({}, [(0, 0), (1, 40), (2, 41), (3, 42)], [(41, 42)]),
        ({"period": 10}, [(0, 0), (10, 1), (20, 2), (30, 6), (40, 10)], [(0, 1), (1, 2)]),
        ({}, [(0, 0), (10, 4), (20, 8), (30, 9), (40, 10), (50, 11)], [(4, 8)]),
        ({"interval_s": 1}, [(0, 0), (10, 4), (20, 8), (30, 9), (50, 10)], [(8, 9), (9, 10)]),
        ({"tolerance": None}, [(0, 0), (1, 1), (2, 5), (4, 6)], [(0, 1), (1, 5)]),
    ],
)
def test_one_rule_pairs_the_outputs_of_simulations_and_members(
    members, settings, outputs, expected
):
    own = [(iteration, time_s, np.full(4, time_s)) for iteration, time_s in outputs]
    frames = ensemble([own] * members) or [frame(i, {"u": u}, time_s=t) for i, t, u in own]
    assert sorted(set(windows(NextStep(**U, **settings), frames))) == expected


def test_a_member_with_another_interval_is_named_and_left_out(caplog):
    members = [[(10 * i, dt * i, np.full(4, dt * i)) for i in range(5)] for dt in (1, 3, 1)]
    assert {b - a for a, b in windows(NextStep(**U), ensemble(members))} == {1}
    assert "member 1 that are 3 s" in caplog.text


def test_members_with_only_a_first_and_a_last_output_are_paired():
    members = [[(0, 0, np.zeros(4)), (500, 9, np.ones(4))]] * 3
    assert windows(NextStep(**U), ensemble(members, together=False)) == [(0, 1)] * 2


@pytest.mark.parametrize("large", [False, True])
def test_each_step_of_an_unrolled_sample_equals_the_sample_of_that_step(large):
    def chain(unroll):
        step = NextStep(**U, history=2, stride=2, given=("f",), unroll=unroll)
        forcing = partial(Parameters, names=("a",))
        return [step, forcing(time=True, append_to="input"), forcing(name="theta")]

    def make(stages):
        chains.check(stages, None)
        for i in range(10):
            one = frame(i, {"u": wave(i), "f": wave(-i)}, parameters={"a": 0.1 * i})
            one = chains.stacked(stages, one, seed=0)
            arrays = {n: stored.in_memory(a) if large else a for n, a in one.arrays.items()}
            one = chains.add_to_window(stages, type(one)(**vars(one) | {"arrays": arrays}), seed=0)
            if not isinstance(one, Dropped):
                yield i, chains.complete(stages, one, seed=0)

    single, unrolled = dict(make(chain(1))), dict(make(chain(3)))
    assert [*unrolled] == [8, 9]
    normaliser = ChannelNormaliser(history=2)
    moments = normaliser.measure(unrolled[9])
    raw = {name: stored.stack([array]) for name, array in unrolled[9].arrays.items()}
    batch = {name: rows[0] for name, rows in RawSamples(raw, normaliser, moments).gather().items()}
    assert stored.is_stored(raw["input"]) == stored.is_stored(raw["target"]) == large
    for step, i in enumerate((5, 7, 9)):
        for name, expected in single[i].arrays.items():
            np.testing.assert_equal(
                np.asarray(single_step(unrolled[9].arrays, 2, step)[name]), np.asarray(expected)
            )
            scaled = normaliser.normalise(name, np.asarray(expected)[None], moments)[0]
            np.testing.assert_equal(single_step(batch, 2, step)[name], scaled)


@pytest.mark.parametrize(
    ("later", "message"),
    [
        ([Channels(records=("k",), name="k2")], "values of the last one"),
        ([Parameters(name="theta"), Patch(size=2)], "must precede Parameters"),
    ],
)
def test_inputs_that_are_not_known_for_each_step_are_refused(later, message):
    with pytest.raises(ConfigError, match=message):
        chains.check([NextStep(**U, unroll=2), *later], None)


# ---------------------------------------------------------------- numbers


@pytest.mark.parametrize(
    ("offset", "size"), [(101325, 0.02), (1e9, 1e-3), (2e-31, 1e-31), (0, 1e-60), (-3e45, 1e44)]
)
def test_fields_of_any_magnitude_keep_their_signal(offset, size):
    frames = [frame(i, {"u": offset + size * wave(i)}) for i in range(9)]
    normaliser = ChannelNormaliser(history=1)
    batch, moments = normalised(samples([NextStep(**U)], frames), normaliser)
    np.testing.assert_allclose(batch["target"][-1, 0], wave(8) / wave(8).std(), atol=1e-3)
    back = normaliser.denormalise("target", batch["target"], moments)[-1, 0]
    np.testing.assert_allclose((back.astype(float) - offset) / size, wave(8), atol=1e-3)


def test_units_parameters_and_time_keep_their_precision():
    frames = [
        frame(
            i,
            {"u": wave(i).astype("f4")},
            units={"u": Unit(si=1e42)},
            time_s=1.7e9 + i,
            parameters={"n": 1e50 * (1 + 1e-9 * i)},
        )
        for i in range(5)
    ]
    batch, _ = normalised(
        samples([Channels(**U), Parameters(time=True)], frames), ChannelNormaliser()
    )
    np.testing.assert_allclose(batch["input"].T, [(np.arange(5) - 2) / 2**0.5] * 2, atol=1e-4)
    assert batch["target"].std() == pytest.approx(1, abs=1e-4)


def test_ordinary_float64_fields_are_stored_as_float32():
    (made,) = samples([Channels(records=("u", "v"))], [frame(0, {"u": 300 + 9 * X, "v": 0 * X})])
    assert made.arrays["target"].dtype == np.float32


@pytest.mark.parametrize("limit", [None, 40])
def test_replay_widens_for_a_float64_sample(limit, tmp_path):
    store = SampleStore({"u": (2, 2)}, slots=4, limit=limit, folder=tmp_path)
    rows = [np.full((2, 2), v) for v in (*np.float32([1, 2, 3]), 1 + 1e-12)]
    for slot, row in enumerate(rows):
        store.put(slot, {"u": row})
    np.testing.assert_equal(store.take("u", np.arange(4)), rows)


# ---------------------------------------------------------------- invalid cells


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize(
    ("value", "cells"),
    [(np.nan, 40), (-9999, 40), (-999.9, 1), (9.96921e36, 20), (1e20, 20), (3e9, 1), (np.inf, 2)],
)
def test_invalid_cells_are_named_and_left_out_of_the_statistics(value, cells, dtype, caplog):
    fields = [(280 + 10 * wave(i)).astype(dtype) for i in range(4)]
    valid = np.array(fields)[:, cells:]
    for u in fields:
        u[:cells] = value
    chain = chains.with_field_check([Channels(**U)])
    made = samples(chain, [frame(i, {"u": u}) for i, u in enumerate(fields)])
    batch, _ = normalised(made, ChannelNormaliser())
    assert np.isnan(batch["target"][:, 0, :cells]).all()
    expected = (valid - valid.mean()) / valid.std()
    np.testing.assert_allclose(batch["target"][:, 0, cells:], expected, atol=1e-4)
    found = f"'u' of the simulation has {cells} invalid"
    assert ("declared as missing" if np.isnan(value) else found) in caplog.text


@pytest.mark.parametrize(
    "u",
    [
        1e12 * (X == 0),
        1e9 * np.exp(-((X - 3) ** 2) * 300),
        np.exp(-((np.arange(20000) - 90.5) ** 2) / 4),
        np.exp(-((np.arange(4096) - 2.0) ** 2)) + 1e-16 * np.resize(NOISE, 4096),
        np.where(X < 1, 1e20, 0),
        np.where(X < 1, 1e6, 1 + (X < 3)),
        np.where(X < 1, 1.0, 1e-5 * NOISE),
        np.exp(5 * NOISE),
        np.arange(9936, 10000),
    ],
)
def test_sources_peaks_and_materials_are_not_taken_for_faults(u):
    (made,) = samples([Channels(**U)], [frame(0, {"u": u})])
    np.testing.assert_allclose(made.arrays["target"][0], u, rtol=1e-6, atol=1e-30)


def test_outliers_of_several_sizes_are_found_beside_a_peak():
    u = np.exp(-((np.arange(2**17) - 300.0) ** 2) / 50) + 1e-3 * np.resize(NOISE, 2**17)
    u[[7, 8, 2**16 + 5]] = -1e30, 1e15, 1e13
    (made,) = samples([Channels(**U)], [frame(0, {"u": u})])
    assert np.flatnonzero(np.isnan(made.arrays["target"])).tolist() == [7, 8, 2**16 + 5]


def test_mask_names_a_fill_value_or_turns_detection_off():
    u = np.where(X < 1, -1, np.where(X > 6.1, 1e9, wave(0) + 3))
    (made,) = samples([Mask(fill_value=-1, detect=False), Channels(**U)], [frame(0, {"u": u})])
    np.testing.assert_allclose(made.arrays["target"][0], np.where(X < 1, np.nan, u), rtol=1e-6)


def test_a_fill_value_is_found_after_rounding_to_float32():
    u = np.where(X < 1, -99.9, wave(0)).astype("f4").astype("f8")
    (made,) = samples([Mask(fill_value=-99.9), Channels(**U)], [frame(0, {"u": u})])
    np.testing.assert_equal(np.isnan(made.arrays["target"][0]), X < 1)


def test_both_parts_of_an_invalid_complex_cell_are_masked():
    (made,) = samples([Channels(**U)], [frame(0, {"u": np.where(X < 1, np.nan, X + 1j)})])
    np.testing.assert_equal(np.isnan(made.arrays["target"]), [X < 1, X < 1])


def coast(u):
    return np.where(X < 1, 1e20, u)


@pytest.mark.parametrize("together", [False, True])
def test_a_state_at_rest_does_not_turn_its_fill_value_into_data(together):
    member = [(i, i / 2, coast(i * wave(i))) for i in range(4)]
    frames = ensemble([member, member], together=together)
    for one in frames:
        one.arrays.update({} if one.member.step else {"k": X})
    made = samples([NextStep(**U, given=("k",))], frames)
    assert sorted(s.member.step for s in made) == [2, 2, 3, 3]
    assert max(np.nanmax(s.arrays["input"]) for s in made) < 10


def test_a_uniform_field_shares_the_fill_value_of_the_others():
    (made,) = samples([Channels(records=("u", "k"))], [frame(0, {"u": coast(X), "k": coast(5)})])
    np.testing.assert_equal(np.isnan(made.arrays["target"]), [X < 1, X < 1])


def test_a_fill_value_that_was_trained_on_is_an_error_also_after_a_checkpoint():
    first, resumed = NextStep(**U), NextStep(**U)
    assert samples([first], [frame(i, {"u": coast(0)}) for i in range(2)])
    resumed.windows.load_state(first.windows.state())
    with pytest.raises(ConfigError, match=r"earlier outputs of 'u'.*fill_value"):
        samples([resumed], [frame(2, {"u": coast(X)})])


def test_coarsening_averages_the_valid_cells():
    u = np.r_[-9999, -9999, -9999, 3:16.0]
    (made,) = samples([Coarsen(factor=2), Channels(**U)], [frame(0, {"u": u})])
    np.testing.assert_equal(made.arrays["target"][0, :3], [np.nan, 3, 4.5])


def test_frames_and_patches_without_a_valid_cell_are_dropped():
    land = np.where(X < 4, np.nan, X)
    frames = [frame(i, {"u": land * (np.nan if i == 3 else 1)}) for i in range(30)]
    made = samples([NextStep(**U), Patch(size=8)], frames)
    assert 3 < len(made) < 20
    assert all(np.isfinite(s.arrays["input"]).any() and s.iteration not in (3, 4) for s in made)


# ---------------------------------------------------------------- static fields


@pytest.mark.parametrize("alone", [False, True])
def test_a_field_written_once_stays_available_across_a_checkpoint(alone):
    first, resumed = NextStep(**U, given=("k",)), NextStep(**U, given=("k",))
    samples([first], [frame(0, {"k": X} | ({} if alone else {"u": X})), frame(1, {"u": X})])
    resumed.windows.load_state(first.windows.state())
    (made,) = samples([resumed], [frame(2, {"u": X})])
    np.testing.assert_allclose(made.arrays["input"][1], X, rtol=1e-6)


def test_parameters_that_are_written_only_with_the_static_fields_stay_available():
    chain = [NextStep(**U, given=("k",)), Parameters(name="p")]
    frames = [frame(0, {"k": X}, parameters={"a": 2.0}), frame(1, {"u": X}), frame(2, {"u": X})]
    assert [s.arrays["p"].tolist() for s in samples(chain, frames)] == [[2.0]]


def test_a_parameter_that_the_first_output_lacks_is_recorded():
    stage, values = NextStep(**U), [{"b": 1.0}, {"a": 2.0, "b": 1.0}]
    samples([stage], [frame(i, {"u": X}, parameters=p) for i, p in enumerate(values)])
    assert stage.windows.description.parameters == ("a", "b")


def test_forcing_that_changes_is_never_reused():
    frames = [frame(i, {"u": X} | ({} if i == 3 else {"f": X + i})) for i in range(6)]
    made = samples([NextStep(**U, given=("f",))], frames)
    assert [(s.iteration, s.arrays["input"][1, 0]) for s in made] == [(1, 1), (2, 2), (5, 5)]


def test_a_first_interval_that_later_outputs_contradict_is_an_error():
    frames = [frame(i, {"u": X + i}) for i in (0, 1, 10, 20, 30)]
    with pytest.raises(ConfigError, match="Set NextStep's 'period' or 'interval_s'"):
        samples([NextStep(**U)], frames)
    assert [s.iteration for s in samples([NextStep(**U, period=10)], frames)] == [20, 30]


def test_forcing_that_changes_after_it_was_reused_is_an_error():
    frames = [frame(i, {"u": X} | ({} if i % 3 else {"f": X + i})) for i in range(6)]
    with pytest.raises(ConfigError, match=r"'f' has changed .* Write it with every output"):
        samples([NextStep(**U, given=("f",))], frames)


# ---------------------------------------------------------------- blow-ups


def diffusion(alpha, outputs=14):
    u, own = NOISE, []
    for i in range(outputs):
        own.append((i, i / 2, u))
        for _ in range(5):
            u = u + alpha * (np.roll(u, 1) - 2 * u + np.roll(u, -1))
    return own


def growing(amplitudes):
    return [(i, i / 2, amplitude * wave(i)) for i, amplitude in enumerate(amplitudes)]


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("stage", [NextStep, Channels])
@pytest.mark.parametrize(
    ("unstable", "largest"), [(diffusion(0.6), 40), (growing(9.0 ** np.arange(14)), 2**26)]
)
def test_a_member_that_blows_up_is_kept_out(stage, unstable, largest, together):
    frames = ensemble([diffusion(0.1), unstable, diffusion(0.2), diffusion(0.3)], together=together)
    chain = chains.with_field_check([stage(**U)])
    made = [chains.run(chain, one, seed=0) for one in frames]
    faults = [one.reason for one in made if "unstable" in getattr(one, "reason", "")]
    assert {reason[:8] for reason in faults} == {"member 1"}
    assert max(np.abs(s.arrays["target"]).max() for s in made if hasattr(s, "arrays")) < largest


def test_a_single_simulation_loses_only_what_blew_up():
    def kept(outputs):
        frames = [frame(i, {"u": u}) for i, _, u in outputs]
        return [s.iteration for s in samples(chains.with_field_check([Channels(**U)]), frames)]

    assert max(kept(diffusion(0.6))) < 4
    for change in (lambda u: np.where(X < 1, np.nan, u), lambda u: np.outer(u, np.ones(8))):
        assert max(kept([(i, t, change(u)) for i, t, u in diffusion(0.6)])) < 4
    assert kept(growing([1, 1, 1, 1, 1e9, 1, 1])) == [0, 1, 2, 3, 5, 6]
    assert kept(growing(4.0 ** np.arange(14))) == [*range(14)]
    noise = 0.1 * (-1) ** np.arange(8)[:, None]
    assert len(kept([(i, t, u + noise) for i, t, u in growing(4.0 ** np.arange(14))])) == 14


@pytest.mark.parametrize(
    "members",
    [
        [growing(np.minimum(1, 1e-6 * rate ** np.arange(40))) for rate in (1.5, 1.7, 2, 2.2)],
        [growing(power * np.arange(30) + 1e-12) for power in (100, 0.1, 1, 10)],
        [growing(np.full(9, amplitude)) for amplitude in (1, 0.1, 300, 1)],
        [growing(np.full(9, amplitude)) for amplitude in (1, 0.1, 1e5, 1)],
        [growing(np.minimum(1, 1e-6 * rate ** np.arange(40))) for rate in (0.5, 0.9, 2, 0.7, 1)],
        [growing([1e-5] * 6 + [1] * 6)],
    ],
)
def test_physical_growth_and_large_members_are_kept(members):
    frames = ensemble(members)
    assert len(samples(chains.with_field_check([Channels(**U)]), frames)) == len(frames)


def test_the_scale_follows_moments_that_change_in_place():
    normaliser, rows = ChannelNormaliser(), np.full((1, 1, 4), 5, np.float32)
    moments = {"u/count": np.array(4), "u/mean": np.array([1.0]), "u/m2": np.array([16.0])}
    normaliser.scale("u", rows, moments)[0][...] = 99  # a caller's change must not be kept
    assert (normaliser.normalise("u", rows, moments) == 2).all()
    moments["u/mean"][0] = 3
    assert (normaliser.normalise("u", rows, moments) == 1).all()


@pytest.mark.parametrize("shape", [(2, 3, 70_001), (2, 4, 3, 260, 260)])  # the second has steps
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_large_grids_are_scaled_with_the_bits_of_the_plain_formula(shape, dtype):
    rows = np.random.default_rng(0).normal(5, 3, shape).astype(dtype)[..., ::-1]
    axes = min(2, len(shape) - 2)
    one = {"count": np.array(9), "mean": np.array([4.0, 5.1, 6.3]), "m2": np.array([7.0, 80, 9])}
    moments = {f"{n}/{key}": v for n in ("input", "target") for key, v in one.items()}
    moments["target/axes"] = np.array(axes)
    mean, std = (a.reshape(-1, *[1] * axes) for a in (one["mean"], np.sqrt(one["m2"] / 9)))
    normaliser = ChannelNormaliser(history=1)
    scaled = normaliser.normalise("target", rows, moments)
    np.testing.assert_array_equal(scaled, ((rows - mean) / std).astype(np.float32), strict=True)
    back = normaliser.denormalise("target", scaled, moments)
    np.testing.assert_array_equal(back, (scaled * std + mean).astype(np.float32), strict=True)
