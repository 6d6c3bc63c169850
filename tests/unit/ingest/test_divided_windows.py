"""Time windows that actors hold give what one process gives, frame by frame, for any stream."""

import copy
import json
import logging
from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from transforms.channel_normaliser import ChannelNormaliser
from transforms.fields import Channels, NextStep, Parameters, Patch
from workflow.data.arrays import stored
from workflow.data.types import Box, Dropped, Frame, Member
from workflow.data.windows.division import Outline
from workflow.errors import ConfigError, PayloadLost
from workflow.ingest import chain as chains
from workflow.ingest.actors import packing
from workflow.ingest.chain.field_check import FieldCheck
from workflow.ingest.detached import fetch_list
from workflow.ingest.messages import SampleResult
from workflow.ingest.partition import ShardGroups, shards_of
from workflow.ingest.sample_table import moments_by_box
from workflow.ingest.scheduling import ordered
from workflow.ingest.scheduling.window_jobs import OrderedResult, PreparedFrames
from workflow.runtime.dispatcher import Dispatcher, DriverContext
from workflow.runtime.executor import InlineExecutor

BOXES, OUTPUTS, READERS, CELLS = 9, 24, 4, 24
SERVERS = ShardGroups([[0, 2], [1]])
NORMALISER = ChannelNormaliser()
CHAINS = [
    [NextStep(records=("u",))],
    [NextStep(records=("u", "v"), history=2, stride=2)],
    [NextStep(records=("u",), unroll=2, validation_unroll=3, given=("k",))],
    [NextStep(records=("u",), given=("k",)), Parameters(names=("a",), append_to="input")],
    [NextStep(records=("u",), history=0, given=("k",))],
    [NextStep(records=("v", "u")), Patch(size=8)],
    [Channels(records=("u", "v")), FieldCheck()],
]


def calm_output(i, rng, scale=1.0):
    x = np.arange(CELLS)
    frames = []
    for b in range(BOXES):
        u = scale * (1 + b) * np.sin(x / 5 + i / 3 + b) * rng.uniform(0.9, 1.1)
        arrays = {"u": u, "v": 300 + np.cos(x / 7 + i), "k": x / 9 + b}
        box = Box(index=b, offset=(b * CELLS,), extent=(CELLS,))
        facts = {"stream": "s", "iteration": i, "time_s": 0.5 * i, "dt_s": 0.5}
        frames.append(Frame(**facts, box=box, arrays=arrays, parameters={"a": 1.0}))
    return frames


def changed(frame, name, change):
    if name not in frame.arrays:
        return frame
    return replace(frame, arrays={**frame.arrays, name: change(frame.arrays[name].copy())})


def with_cells(value, cells):
    def change(array):
        array[:cells] = value
        return array

    return change


def without(frame, name):
    return replace(frame, arrays={key: a for key, a in frame.arrays.items() if key != name})


def restarted(frame):
    return replace(frame, stream="s#2")


def moved(frame):
    return replace(frame, box=replace(frame.box, offset=(-CELLS,)))


DEFECTS = [
    lambda f: None,
    lambda f: changed(f, "u", lambda u: 1e5 * u),
    lambda f: changed(f, "u", lambda u: 50 * u),
    lambda f: changed(f, "u", lambda u: 1e3 * (-1.0) ** np.arange(CELLS)),
    lambda f: changed(f, "u", lambda u: 0 * u),
    lambda f: changed(f, "u", with_cells(np.nan, 3)),
    lambda f: changed(f, "u", with_cells(-9999, 6)),
    lambda f: changed(f, "u", lambda u: with_cells(-9999, 6)(0 * u)),
    lambda f: changed(f, "k", lambda k: k + 1),
    lambda f: without(f, "k"),
    lambda f: without(f, "u"),
    lambda f: replace(f, parameters={"a": 2.0}),
    lambda f: replace(f, parameters={"a": 1.0, "b": 0.5}),
    lambda f: replace(f, parameters={"a": 1.0, "b": f.time_s}),
    lambda f: replace(f, time_s=f.time_s + 0.2),
    restarted,
    moved,
]


def stream(rng):
    """Return outputs that drift, with defects in one box or all, for one output or many."""
    growth = rng.choice([1.0, 1.07, 1.6])
    outputs = [calm_output(i, rng, growth**i) for i in range(OUTPUTS)]
    for index in rng.integers(len(DEFECTS), size=rng.integers(4)):
        first = rng.choice([0, rng.integers(OUTPUTS)])
        box = rng.choice([None, rng.integers(BOXES)])
        box = None if DEFECTS[index] is restarted else box
        for i in range(first, min(OUTPUTS, first + rng.choice([1, 5, OUTPUTS]))):
            after = (DEFECTS[index](f) if box in (None, f.box.index) else f for f in outputs[i])
            outputs[i] = [frame for frame in after if frame is not None]
    if rng.random() < 0.3:
        return [[of_member(frame) for frame in frames] for frames in outputs]
    return outputs


def of_member(frame):
    """Let two members take turns, for six outputs each."""
    pair, turn = divmod(frame.iteration, 12)
    step, second = divmod(turn, 2)
    running = (2 * pair, 2 * pair + 1)
    member = Member(index=running[second], step=step, held_out=False, running=running)
    return replace(frame, member=member, time_s=frame.time_s - 0.5 * (frame.iteration - step))


class Windows:
    """`OrderedStages` with inline actors, and the part of the readers before them."""

    def __init__(self, chain, *, large=False):
        self.executor = InlineExecutor()
        self.dispatcher = Dispatcher(self.executor)
        self.restarts = Mock()
        services = {"executor": self.executor, "dispatcher": self.dispatcher}
        driver = DriverContext(
            **services, journal=Mock(), ledger=Mock(), restarts=self.restarts, patience_s=60
        )
        options = {"seed": 1, "groups": SERVERS, "actors": READERS, "timeout_s": 60}
        self.stages = ordered.OrderedStages(driver, chain, NORMALISER, **options)
        self.chain, self.large = chain, large
        self.results, self.refused = [], []

    def add(self, frames, *, held_out=False):
        stacked = [chains.stacked(self.chain, frame, seed=1) for frame in frames]
        self.refused += [frame for frame in stacked if isinstance(frame, Dropped)]
        frames = [frame for frame in stacked if isinstance(frame, Frame)]
        shares = [own for own in (frames[:2], frames[2::2], frames[3::2]) if own]
        prepared = PreparedFrames(
            packs=[*map(self.pack, shares)],
            boxes=[frame.box.index for frame in frames],
            outline=Outline.join([*map(Outline.of, shares)]),
            shards=shards_of("s", len(self.results), (frame.box for frame in frames), 3),
            held_out=held_out,
        )
        self.results.append(OrderedResult(prepared, lambda: None))
        self.stages.add(self.results[-1])

    def pack(self, frames):
        lists = [[f for f in frames if f.box.index % READERS == i] for i in range(READERS)]
        result = SampleResult(groups=range(READERS))
        result, *payloads = packing.pack(result, lists, len(frames) * self.large)
        return packing.unpack(self.executor, result, payloads)

    def turn(self):
        self.dispatcher.turn(0)
        self.stages.turn()

    def finish(self):
        for _ in range(2 * len(self.results) + 2):
            self.turn()
        assert all(result.is_complete for result in self.results)

    def samples(self, result):
        found = []
        for group, entry in (item for pack in result.packs for item in pack.items()):
            own = fetch_list(self.executor, entry)
            assert all(SERVERS.group_for(s.box.index, result.frames.shards) == group for s in own)
            found += own
        return sorted(found, key=lambda sample: sample.key)


def contents(state):
    """Return a state of the time windows, independent of the order of its tracks."""
    about = json.loads(state["about"].tobytes())
    newest = max((member for (member, _), _ in about["tracks"]), default=0)

    def values(prefix):
        return [np.asarray(a).tobytes() for name, a in state.items() if name.startswith(prefix)]

    about["tracks"] = {
        tuple(place): (track, values(f"data/{i}/"))
        for i, (place, track) in enumerate(about["tracks"])
        if place[0] // 2 == newest // 2  # an actor without frames forgets finished members later
    }
    about["given"] = {
        tuple(key): (facts, np.asarray(state[f"given/{i}"]).tobytes())
        for i, (key, facts) in enumerate(about["given"])
        if tuple(key[:2]) in about["tracks"] or key[0] < 0
    }
    return about


def one_by_one(chain, outputs, held_out):
    """Return, for each output, the windows' state before it and what its frames give."""
    chain = copy.deepcopy(chain)
    windows = chains.time_windows(chain)
    expected = []
    for i, frames in enumerate(outputs):
        windows.held_out = i in held_out
        before = contents(windows.state())
        expected.append((before, [chains.run(chain, frame, seed=1) for frame in frames]))
    return expected, contents(windows.state())


def assert_same(windows, expected):
    drops = {item.key: item.reason for item in windows.refused}
    for result, (before, made) in zip(windows.results, expected, strict=True):
        assert contents(result.before()) == before
        drops |= {item.key: item.reason for item in result.dropped}
        wanted = [sample for sample in made if not isinstance(sample, Dropped)]
        samples = windows.samples(result)
        assert [sample.key for sample in samples] == [sample.key for sample in wanted]
        for sample, other in zip(samples, wanted, strict=True):
            np.testing.assert_equal(stored.fetched(sample.arrays), dict(other.arrays))
            assert (sample.masked, sample.fingerprint) == (other.masked, other.fingerprint)
        measured = [] if result.frames.held_out else wanted
        for moments, other in zip(moments_by_box(result.tables), measured, strict=True):
            np.testing.assert_allclose(
                moments["target/mean"], NORMALISER.measure(other)["target/mean"], atol=1e-9
            )
    dropped = (item for _, made in expected for item in made if isinstance(item, Dropped))
    assert drops == {item.key: item.reason for item in dropped}


@pytest.fixture
def small_is_large(monkeypatch):
    monkeypatch.setattr(stored, "LARGE_BYTES", 2 * CELLS)
    monkeypatch.setattr(packing, "MIN_PIECE_BYTES", CELLS)


@pytest.fixture
def added_singly(monkeypatch):
    """Counts the frames that the driver has opened, by iteration."""
    counts, finish = Counter(), ordered.OrderedStages._finish

    def counting(stages, frame):
        counts[frame.iteration] += 1
        return finish(stages, frame)

    monkeypatch.setattr(ordered.OrderedStages, "_finish", counting)
    return counts


@pytest.mark.medium
@pytest.mark.usefixtures("small_is_large")
@pytest.mark.parametrize("seed", range(28))
def test_samples_drops_and_checkpoints_are_those_of_one_process(seed):
    rng = np.random.default_rng(seed)
    chain, outputs = CHAINS[seed % len(CHAINS)], stream(rng)
    held_out = set(rng.integers(OUTPUTS, size=2).tolist())
    windows = Windows(chain, large=rng.random() < 0.5)

    def divided():
        for i, frames in enumerate(outputs):
            windows.add(frames, held_out=i in held_out)
            for _ in range(rng.choice([0, 0, 1, 2])):
                windows.turn()
        windows.finish()

    try:
        expected, last = one_by_one(chain, outputs, held_out)
    except ConfigError:  # such as a fill value that earlier windows have used as data
        with pytest.raises(ConfigError):
            divided()
        return
    divided()
    assert_same(windows, expected)
    assert contents(windows.stages.state()()) == last


@pytest.mark.medium
@pytest.mark.parametrize("chain", CHAINS)
def test_the_driver_opens_no_frame_of_growing_masked_fields_after_the_first(
    chain, added_singly, caplog
):
    rng = np.random.default_rng(0)
    windows = Windows(chain)
    for i in range(OUTPUTS):
        frames = calm_output(i, rng, 1.5**i / 1e3)
        frames[4] = changed(frames[4], "u", with_cells(-9999, 6))
        windows.add([without(frame, "k") if i else frame for frame in frames])
    windows.finish()
    assert set(added_singly) <= {0, 1, 2}
    assert len(windows.samples(windows.results[-1])) == BOXES
    warnings = [r.message for r in caplog.records if r.levelno == logging.WARNING]
    assert ["6 invalid cell(s) in box 4" in warning for warning in warnings] == [True]


def test_a_box_that_blows_up_costs_only_its_own_windows(added_singly):
    rng = np.random.default_rng(0)
    windows = Windows(CHAINS[0])
    for i in range(12):
        frames = calm_output(i, rng)
        frames[5] = changed(frames[5], "u", lambda u, i=i: u * (1e9 if i == 7 else 1))
        windows.add(frames)
    windows.finish()
    dropped = [
        (item.key.iteration, item.key.box) for r in windows.results[1:] for item in r.dropped
    ]
    assert dropped == [(7, 5), (8, 5)]
    assert set(added_singly) == {0, 1, 2, 7}


def leaves_rest(i, frame):
    """One box moves a little, and the next by a billion times more."""
    size = {3: 1.0, 4: 1e9}.get(frame.box.index, 0.0) * (i >= 6)
    return changed(frame, "u", lambda u: size * u)


def varies_then_lacks(i, frame):
    """One box shows that a field varies, so no box may keep its own for later outputs."""
    if (i, frame.box.index) == (6, 2):
        return changed(frame, "k", lambda k: k + 1)
    return without(frame, "k") if i > 6 else frame


@pytest.mark.parametrize("change", [leaves_rest, varies_then_lacks])
def test_one_box_can_cause_others_to_be_dropped(change):
    rng = np.random.default_rng(0)
    outputs = [[change(i, frame) for frame in calm_output(i, rng)] for i in range(9)]
    windows = Windows(CHAINS[3])
    for frames in outputs:
        windows.add(frames)
    windows.finish()
    assert any(result.dropped for result in windows.results[6:])
    assert_same(windows, one_by_one(CHAINS[3], outputs, ())[0])


@pytest.mark.medium
@pytest.mark.usefixtures("small_is_large")
@pytest.mark.parametrize("large", [False, True])
def test_killed_actors_cost_no_sample(large):
    rng = np.random.default_rng(0)
    outputs = [calm_output(i, rng) for i in range(OUTPUTS)]
    windows = Windows(CHAINS[3], large=large)
    for i, frames in enumerate(outputs):
        windows.add(frames)
        if i in (9, 10, 15):
            windows.executor.kill(windows.stages.actors.started[i % READERS])
        windows.turn()
    windows.finish()
    assert windows.restarts.note.call_count == 3
    assert_same(windows, one_by_one(CHAINS[3], outputs, ())[0])


def test_a_lost_list_costs_its_frames_and_no_actor(monkeypatch):
    rng = np.random.default_rng(0)
    windows, fetch = Windows(CHAINS[0]), InlineExecutor.fetch

    def fetch_unless_lost(executor, payload):
        first = payload[0] if isinstance(payload, list) and payload else None
        if isinstance(first, Frame) and (first.iteration, first.box.index) == (6, 1):
            raise PayloadLost("its machine is gone")
        return fetch(executor, payload)

    monkeypatch.setattr(InlineExecutor, "fetch", fetch_unless_lost)
    for i in range(10):
        windows.add(calm_output(i, rng))
    windows.finish()
    counts = [len(windows.samples(result)) for result in windows.results[5:]]
    assert counts == [BOXES, BOXES - 1, BOXES - 1, BOXES, BOXES]
    assert not windows.restarts.note.called
