"""One suite for all that replay can keep, draw and evict: restored, spilled, and distributed right.

Chi-square limits are for p = 1e-4 by the Wilson-Hilferty approximation; all seeds are fixed.
"""

from __future__ import annotations

import itertools
import pickle
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.peers.published_replay import FirstSlots
from learners.replay import Shard
from learners.replay_policies import (
    ByLoss,
    Everyone,
    Oldest,
    RegimeBalanced,
    TimeBalanced,
    Uniform,
)
from workflow.data import plugins
from workflow.data.types import Box, Descriptor, Sample

COMBINATIONS = {
    "uniform reservoir": {},
    "published sampler": {"draw": FirstSlots()},
    "first in, first out": {"keep": Everyone(), "evict": Oldest()},
    "first in, random out": {"keep": Everyone()},
    "time-balanced": {"keep": TimeBalanced(bins=4), "evict": TimeBalanced(bins=4)},
    "regime-balanced": {"keep": RegimeBalanced(), "evict": RegimeBalanced()},
    "prioritised": {"draw": ByLoss()},
    "the worst learnt stay": {"keep": Everyone(), "evict": ByLoss(), "draw": ByLoss(power=2.0)},
}
every = pytest.mark.parametrize("choices", COMBINATIONS.values(), ids=COMBINATIONS)
BOX = Box(index=0, offset=(0,), extent=(1,))
POINTS = 3


def sample(i):
    particles = np.full((POINTS, 2), i, dtype=np.float32)
    arrays = {"particles": particles, "spectrum": particles[0]}
    made = Sample(stream="s", iteration=i, time_s=i * 1e-16, box=BOX, arrays=arrays)
    return replace(made, descriptor=Descriptor(pace=-3.0 * (i % 50 > 45), spread=i / 100))


SAMPLES = [sample(i) for i in range(400)]


def shard(choices, *, seed=7, now=3, reservoir=12, rows=6, **more):
    return Shard(
        part=0,
        seed=seed,
        now=now,
        reservoir=reservoir,
        rows=rows,
        normaliser=None,
        arrays=("particles", "spectrum"),
        **choices,
        **more,
    )


def iterations(keys):
    return [key.iteration for key in keys]


def loss_of(rows):
    """Learners find late iterations harder."""
    return float(np.mean(iterations(rows)))


def go_on(made, first, last):
    """Insertions and batches in turn, with losses of the batch before; digests of the batches."""
    digests, told = [], []
    for i in range(first, last):
        made.insert([SAMPLES[i]])
        manifest, batch = made.batch(i, {}, told)
        told = [(manifest["rows"], loss_of(batch.sample_keys))]
        digests.append(batch.digest)
    return digests


# ---------------------------------------------------------------- promises of all


@pytest.mark.medium
@every
def test_a_shard_that_was_restored_goes_on_bit_for_bit(choices):
    going, restored = shard(choices), shard(choices)
    go_on(going, 0, 60)
    restored.load_state(pickle.loads(pickle.dumps(going.state())))
    assert restored.contents() == going.contents()
    assert go_on(restored, 60, 120) == go_on(going, 60, 120)
    assert restored.contents() == going.contents()
    one, other = going.state(), restored.state()
    assert one.keys() == other.keys()
    assert all(one[name].tobytes() == other[name].tobytes() for name in one)


@pytest.mark.medium
def test_any_keep_goes_with_any_evict_and_any_draw():
    keeps = [Uniform(), Everyone(), TimeBalanced(bins=4), RegimeBalanced()]
    evicts = [Uniform(), Oldest(), TimeBalanced(bins=4), RegimeBalanced(), ByLoss()]
    for keep, evict, draw in itertools.product(keeps, evicts, [Uniform(), ByLoss(), FirstSlots()]):
        going, restored = (shard({"keep": keep, "evict": evict, "draw": draw}) for _ in range(2))
        go_on(going, 0, 30)
        restored.load_state(going.state())
        assert go_on(restored, 30, 40) == go_on(going, 30, 40), (keep, evict, draw)


@pytest.mark.medium
@every
def test_what_lies_on_disk_comes_back_bit_for_bit(choices, tmp_path):
    spilled = shard(choices, memory_bytes=5 * 4 * (2 * POINTS + 2), folder=tmp_path)  # 5 of 15
    assert go_on(spilled, 0, 80) == go_on(shard(choices), 0, 80)
    on_disk = {*np.fromfile(tmp_path / "spectrum.rows", np.float32)[::2].astype(int)}
    held = spilled.contents()
    assert len(on_disk) == 10
    assert on_disk <= {*iterations(held["now"]), *iterations(held["reservoir"])}
    restored = shard(choices)
    restored.load_state(spilled.state())
    assert go_on(restored, 80, 100) == go_on(spilled, 80, 100)


@every
def test_every_sample_is_held_or_left_once_and_none_is_in_a_batch_twice(choices):
    made, gone = shard(choices), []
    for i in range(100):
        gone += made.insert([SAMPLES[i]])["evicted_unseen"]
        _, batch = made.batch(i, {}, [([SAMPLES[i].key], float(i))])
        assert len(batch.sample_keys) == 6
        assert len(set(batch.sample_keys)) == 6 or i < 5
        assert np.array_equal(batch.arrays["spectrum"][:, 0], iterations(batch.sample_keys))
    held = made.contents()
    assert len(held["reservoir"]) == 12
    assert len({*held["now"], *held["reservoir"]}) == 15
    assert not {*gone} & {*held["now"], *held["reservoir"]}


@every
def test_how_samples_are_grouped_into_calls_changes_nothing(choices):
    one, other = shard(choices), shard(choices)
    for first, last in itertools.pairwise((0, 1, 17, 90)):
        one.insert(SAMPLES[first:last])
    for i in range(90):
        other.insert([SAMPLES[i]])
    assert one.contents() == other.contents()


@every
def test_a_choice_travels_compares_and_can_be_written_into_a_config(choices):
    for choice in choices.values():
        assert pickle.loads(pickle.dumps(choice)) == choice
        assert plugins.build(plugins.spec(choice), "replay") == choice


# ---------------------------------------------------------------- who is held


def chi_square_is_fine(counts, chances):
    """Whether counts of independent draws fit their chances."""
    expected = counts.sum() * chances / chances.sum()
    possible = expected > 0
    assert not counts[~possible].any()
    assert expected[possible].min() > 4
    freedom = possible.sum() - 1
    a = 2 / (9 * max(freedom, 1))
    statistic = np.sum((counts - expected)[possible] ** 2 / expected[possible])
    return statistic <= freedom * (1 - a + 3.72 * np.sqrt(a)) ** 3


OFFERED, SIZE = 24, 6
AGE = np.arange(OFFERED)[::-1]  # offers after one's own


def time_balanced():
    """Bins of 2^-50 s have 9, 9 and 6 of the iterations, and 2 places each."""
    bins = np.floor(np.arange(OFFERED) * 1e-16 / 2.0**-50)
    return np.array([1 / np.sum(bins == b) for b in bins])


HELD = {
    "uniform reservoir": np.full(OFFERED, SIZE / OFFERED),
    "first in, first out": (AGE < SIZE).astype(float),
    "first in, random out": (1 - 1 / SIZE) ** np.minimum(AGE, OFFERED - SIZE),
    "time-balanced": time_balanced(),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", HELD)
def test_who_is_held_after_many_offers_has_the_chance_it_should_have(name):
    """One of those held is looked at in each of many runs, so that the counts are independent."""
    rng, counts = np.random.default_rng(1), np.zeros(OFFERED)
    for seed in range(700):
        made = shard(COMBINATIONS[name], seed=seed, now=1, reservoir=SIZE)
        made.insert(SAMPLES[: OFFERED + 1])
        held = iterations(made.contents()["reservoir"])
        assert len(set(held)) == SIZE
        counts[held[rng.integers(SIZE)]] += 1
    assert chi_square_is_fine(counts, HELD[name])


def test_bins_of_time_share_the_places_however_long_the_run_gets():
    """Phases differ tenfold in samples; the bins are wider every time."""
    made = shard(COMBINATIONS["time-balanced"], now=1, reservoir=40)
    times = np.cumsum(np.where(np.arange(400) // 50 % 2, 10, 1))
    for i, time in enumerate(times):
        made.insert(
            [Sample(stream="s", iteration=i, time_s=float(time), box=BOX, arrays=SAMPLES[0].arrays)]
        )
        held = times[iterations(made.contents()["reservoir"])]
        if i < 60:
            continue
        width = 2.0 ** np.ceil(np.log2((held.max() - held.min()) / 4))
        shares = np.unique(held // width, return_counts=True)[1]
        assert len(shares) <= 5
        assert len(held) == 40
    assert shares.max() - shares.min() <= 2


def held_of_two_regimes(rare, columns, reservoir):
    """Offer 1,120 samples, whose other columns are unknown."""
    made = shard(COMBINATIONS["regime-balanced"], now=1, reservoir=reservoir)
    for i in range(1121):
        descriptor = Descriptor(**dict.fromkeys(columns, -70.5 if i in rare else 2.5))
        made.insert([replace(SAMPLES[0], iteration=i, descriptor=descriptor)])
    return sorted(iterations(made.contents()["reservoir"]))


@pytest.mark.parametrize(
    ("columns", "root"), [(["pace"], 2), (["spread"], 3), (["pace", "spread"], 3)]
)
@pytest.mark.parametrize("rare", [range(40), range(500, 540), range(0, 1120, 28)], ids=str)
def test_the_share_of_a_regime_is_a_root_of_its_count(columns, root, rare):
    """The other regime is 27 times as large."""
    held = held_of_two_regimes(rare, columns, 60)
    assert sum(i in rare for i in held) == pytest.approx(60 / (1 + 27 ** (1 / root)), abs=2)


def test_the_samples_of_a_regime_are_spread_over_it():
    rare = range(500, 540)
    held = [i for i in held_of_two_regimes(rare, Descriptor._fields, 24) if i in rare]
    assert np.diff(held).max() <= 3 * np.diff(held).min()


def test_a_stream_that_fits_is_drawn_as_from_a_uniform_reservoir():
    one, other = (
        shard(COMBINATIONS[name], reservoir=60, replayed=0.9)
        for name in ("regime-balanced", "uniform reservoir")
    )
    assert go_on(one, 0, 63) == go_on(other, 0, 63)


@pytest.mark.parametrize(
    ("configured", "candidates", "expected"), [(0.9, 24, 0.75), (0.9, 360, 0.61), (0.5, 360, 0.5)]
)
def test_a_stream_that_outgrows_the_reservoir_gives_more_recent_samples(
    configured, candidates, expected
):
    made = shard(COMBINATIONS["regime-balanced"], replayed=configured)
    made.insert(SAMPLES[: candidates + 3])
    recent = np.mean([made.batch(step, {})[1].from_now for step in range(200)])
    assert 1 - recent / 6 == pytest.approx(expected, abs=0.02)


def test_the_best_learnt_go_first():
    made = shard(COMBINATIONS["the worst learnt stay"], now=1, reservoir=10)
    made.insert(SAMPLES[:11])
    losses = np.random.default_rng(2).permutation(10)
    made.batch(0, {}, [([SAMPLES[i].key], float(loss)) for i, loss in enumerate(losses)])
    made.insert(SAMPLES[11:15])
    held = iterations(made.contents()["reservoir"])
    assert set(range(10)) - set(held) == set(np.flatnonzero(losses < 4))


# ---------------------------------------------------------------- who is drawn

DRAWN = {
    Uniform(): np.ones(10),
    FirstSlots(): np.arange(10) < 1,
    ByLoss(power=0.0): np.ones(10),
    ByLoss(power=1.0): 1 / np.arange(1, 11),
}


@pytest.mark.medium
@pytest.mark.parametrize("draw", DRAWN, ids=repr)
def test_who_is_replayed_has_the_chance_it_should_have(draw):
    """With one replayed row a batch, draws are independent. The loss falls from place to place."""
    made, counts = shard({"draw": draw}, now=1, reservoir=10, rows=2), np.zeros(10)
    made.insert(SAMPLES[:11])
    made.batch(0, {}, [([SAMPLES[i].key], 10.0 - i) for i in range(10)])
    for step in range(2000):
        _, batch = made.batch(step, {})
        counts[batch.sample_keys[1].iteration] += 1
    assert chi_square_is_fine(counts, DRAWN[draw].astype(float))


def test_the_published_sampler_never_learns_from_what_lies_in_later_slots():
    """Of 400 samples it replays some 4 (1 + ln 380/20) in all, of a memory of 20."""
    seen = {name: set() for name in ("published sampler", "uniform reservoir")}
    for name, ever in seen.items():
        made = shard(COMBINATIONS[name], now=10, reservoir=20, rows=8)
        for i in range(400):
            made.insert([SAMPLES[i]])
            _, batch = made.batch(i, {})
            ever.update(batch.sample_keys[batch.from_now :])
    assert 8 <= len(seen["published sampler"]) <= 28
    assert len(seen["uniform reservoir"]) > 60


def test_losses_of_batches_tell_which_rows_are_hard():
    """Nobody tells the loss of a row; after many batches the order of the rows is right."""
    made = shard({}, now=1, reservoir=20, rows=8)
    made.insert(SAMPLES[:21])
    hard, noise, told = np.random.default_rng(4).permutation(21), np.random.default_rng(5), []
    for step in range(300):
        manifest, batch = made.batch(step, {}, told)
        loss = hard[iterations(batch.sample_keys)].mean() + noise.normal(0, 0.3)
        told = [(manifest["rows"], float(loss))]
    estimate = made.state()["about/loss"]
    truth = hard[iterations([*made.contents()["now"], *made.contents()["reservoir"]])]
    assert np.corrcoef(estimate, truth)[0, 1] > 0.9
