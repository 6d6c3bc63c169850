"""Large frames are stored once and passed by reference. Runs that copy them are the reference."""

import json
import os
import signal

import numpy as np
import pytest

import billow
from learners.replay import Shard
from tests.support.plugins.large_frames import (
    BY_VALUE,
    FIELDS,
    FRAME_BYTES,
    HERE,
    NEXT,
    OUTPUTS,
    write_config,
)
from tests.support.runs import run_in
from workflow.commands.cli.app import main
from workflow.data.arrays import stored
from workflow.driver.checkpoints.checkpointer import Checkpointer
from workflow.errors import CheckpointError, NodeLost, PayloadLost
from workflow.runtime.executor import InlineExecutor
from workflow.state.checkpoint import list_checkpoints, read_resume_state, verify_checkpoint

pytestmark = pytest.mark.slow

CHANNELS = "learners.model.network.channels"


def chain(*stages):
    return f"transforms.chain={json.dumps(stages)}"


PATCH = chain(NEXT, {"use": f"{FIELDS}:Patch", "size": 16})
LATE_PATCH = f"replay.augment=[{{use: '{FIELDS}:Patch', size: 16}}]"
APPENDED = chain(NEXT, {"use": f"{FIELDS}:Parameters", "append_to": "input"}), f"{CHANNELS}=5"
CASES = {
    "window": (),
    "given": (chain(NEXT | {"given": ["k"], "stride": 2}), f"{CHANNELS}=5"),
    "patch": (PATCH,),
    "appended": APPENDED,
    "function": (chain(NEXT, {"use": f"{HERE}:shifted"}),),
    "no window": (
        chain(
            {"use": f"{FIELDS}:Channels", "records": ["k"], "name": "input"},
            {"use": f"{FIELDS}:Channels", "records": ["u", "v"]},
        ),
        f"{CHANNELS}=1",
    ),
    "other normaliser": ("transforms.normaliser={use: 'transforms.normalise:RunningNormaliser'}",),
    "small boxes": ("source.tiles={x: 4, y: 2}", "replay.batches_per_sample=0.25"),
    "one reader": ("transforms.count=1",),
    "votes": ("learners.count=3", "replay.micro_batches=1", "reducer.redundancy=3"),
    "own learner": (f"learners.use={HERE}:OwnLearner",),
    "stages": ("learners.stages={count: 2}",),
    "spilled": ("replay.memory_mb=1",),
}


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    return write_config(tmp_path_factory.mktemp("large")).read_text()


@pytest.fixture
def train(tmp_path, text):
    def train(*overrides, inline=True, **options):
        done = run_in(tmp_path, *overrides, text=text, inline=inline, **options)
        assert done.summary["status"] in ("ended", "stopped"), done.summary["reason"]
        return done

    return train


def outcome(summary):
    return {key: summary[key] for key in ("weights_digest", "ledger", "loss_first", "loss_last")}


class Movable:
    """A source in memory that can be given to a shard."""

    spills, shard = False, None
    exists, fetch = stored.LocalSource.exists, staticmethod(stored.LocalSource.fetch)

    def __init__(self, arrays):
        self.arrays = arrays


def frames(checkpoint):
    return {file.name: file.stat() for file in (checkpoint / "frames").iterdir()}


@pytest.mark.parametrize("case", CASES)
def test_references_give_the_weights_that_copies_give(train, case):
    shared, copied = train(*CASES[case]), train(*CASES[case], BY_VALUE, name="copied")
    assert outcome(shared.summary) == outcome(copied.summary)
    assert not (list_checkpoints(copied.folder)[0] / "frames").exists()
    assert frames(list_checkpoints(shared.folder)[0])
    for event, key in (("validation/baselines", "value"), ("forgetting/loss", "terms")):
        assert shared.events(event)[-1][key] == copied.events(event)[-1][key]


@pytest.mark.parametrize("settings", [(), APPENDED], ids=["window", "appended"])
def test_a_frame_is_stored_once_and_written_once(train, settings):
    done = train(*settings, "replay.reservoir=100", "learners.keep_checkpoints=3")
    last, _, earlier = map(frames, list_checkpoints(done.folder))
    pieces = stored.pieces_in(read_resume_state(list_checkpoints(done.folder)[0]).arrays.values())
    values = [array.reshape(-1).view(np.uint64) for array in stored.fetch(pieces).values()]
    assert sum(file.st_size for file in last.values()) == sum(words.nbytes for words in values)
    large = [words for words in values if words.nbytes == FRAME_BYTES]
    assert sum(len(np.unique(words)) > 1 for words in large) == 2 * OUTPUTS  # not a parameter
    assert len(earlier) < len(last)
    assert all(last[name].st_ino == file.st_ino for name, file in earlier.items())


def test_a_damaged_frame_is_noticed(train):
    (checkpoint,) = list_checkpoints(train("limits.max_steps=4").folder)
    with next((checkpoint / "frames").iterdir()).open("r+b") as file:
        file.write(b"torn")
    with pytest.raises(CheckpointError, match=r"frames/\w+\.bin"):
        verify_checkpoint(checkpoint)


@pytest.mark.usefixtures("ray_session")
def test_a_run_on_ray_resumes_exactly_without_values_in_the_driver(train, monkeypatch):
    settings = ("learners.count=1", "replay.micro_batches=2")
    whole = train(*settings, BY_VALUE, name="whole").summary
    with monkeypatch.context() as patch:
        patch.setattr(stored, "fetch", None)  # in the driver only
        first = train(*settings, "limits.max_steps=5", inline=False)
        billow.resume(first.folder, "limits.max_steps=9", "transforms.count=1", inline=False)
    last = billow.resume(first.folder, "limits.max_steps=null", inline=True)
    assert outcome(last.summary) == outcome(whole)


@pytest.mark.usefixtures("ray_session")
def test_frames_outlive_the_actors_that_held_them(train):
    settings = (*APPENDED, "replay.memory_mb=100", "transforms.prefetch=1", "transforms.count=1")
    settings += ("learners.count=1", "replay.micro_batches=2")
    victims, helpers = ["window-0", "shard-0"], []

    def kill(run):
        if not helpers and run.checkpointer.saved_step:
            helpers.extend(run.executor._helpers.all())
            os.kill(helpers[0].pid, signal.SIGKILL)
        if victims and run.training.steps >= 8 - 2 * len(victims) and (pid := run._pid(victims[0])):
            os.kill(pid, signal.SIGKILL)
            victims.pop(0)

    done = train(*settings, inline=False, on_turn=kill)
    assert (done.summary["restarts"], len(helpers)) == (2, 1)
    assert not done.summary["checkpoint"]["incomplete"]
    verify_checkpoint(list_checkpoints(done.folder)[0])
    assert outcome(done.summary) == outcome(train(*settings, name="whole").summary)


@pytest.mark.parametrize("case", ["appended", "no window"])
def test_each_frame_is_moved_to_a_shard_before_replay_receives_it(train, monkeypatch, case):
    failed, arrived = set(), {}

    def move(host, sources, shard):
        def copy():
            if shard == 1 and sources[0] not in failed:
                failed.add(sources[0])
                raise NodeLost("the helper died")

        for source in sources:
            source.shard = shard
        call = host.beside_shard(shard, copy)
        moving[call] = sources
        return call

    def result(host, call):
        value = plain_result(host, call)
        for source in moving.pop(call, ()):
            assert source not in arrived
            arrived[source] = source.shard
        return value

    def insert(shard, samples):
        pieces = stored.pieces_in(a for sample in samples for a in sample.arrays.values())
        assert all(piece.source in arrived for piece in pieces)
        return plain_insert(shard, samples)

    moving, plain_result, plain_insert = {}, InlineExecutor.result, Shard.insert
    reference = train(*CASES[case], name="reference")
    monkeypatch.setattr(InlineExecutor, "share", lambda host, payload: Movable(payload))
    monkeypatch.setattr(InlineExecutor, "move", move)
    monkeypatch.setattr(InlineExecutor, "group_shards", lambda host, count: [[0], [1]])
    monkeypatch.setattr(InlineExecutor, "result", result)
    monkeypatch.setattr(Shard, "insert", insert)
    assert outcome(train(*CASES[case]).summary) == outcome(reference.summary)
    assert failed
    assert {*arrived.values()} == {0, 1}


@pytest.fixture
def losable(monkeypatch):
    """Return a list that gets each stored frame, and a set for those whose machine has died."""
    shared, lost = [], set()

    def share(host, payload):
        shared.append(stored.LocalSource(payload))
        return shared[-1]

    def fetch(sources):
        if lost.intersection(sources):
            raise PayloadLost("its machine is gone")
        return [source.arrays for source in sources]

    monkeypatch.setattr(InlineExecutor, "share", share)
    monkeypatch.setattr(stored.LocalSource, "exists", lambda source: source not in lost)
    monkeypatch.setattr(stored.LocalSource, "fetch", staticmethod(fetch))
    return shared, lost


@pytest.mark.parametrize(
    "settings", [(), (PATCH,), CASES["votes"]], ids=["window", "patch", "votes"]
)
def test_training_continues_without_the_frames_of_a_lost_machine(
    train, monkeypatch, losable, settings
):
    shared, lost = losable

    def lose_every_other_frame(run):
        if run.training.steps >= 5 and not lost:
            run.checkpointer.wait()
            lost.update(shared[::2])

    monkeypatch.setattr(InlineExecutor, "nodes_lost", lambda host: int(bool(lost)))
    done = train(*settings, on_turn=lose_every_other_frame)
    assert done.summary["ledger_closed"], done.summary["ledger"]["open"]
    assert any("lost with" in reason for reason in done.summary["ledger"]["reasons"])
    assert done.summary["updates_skipped"] == 0
    verify_checkpoint(list_checkpoints(done.folder)[0])


@pytest.mark.parametrize("limit", [7, "null"], ids=["stopped", "ended"])
@pytest.mark.parametrize(
    "settings", [(), (LATE_PATCH,), CASES["votes"]], ids=["window", "patch", "votes"]
)
def test_the_final_checkpoint_is_complete_if_a_lost_machine_was_not_counted_yet(
    train, monkeypatch, losable, settings, limit
):
    shared, lost = losable
    finish = Checkpointer.finish

    def lose_frames_and_finish(checkpointer):
        checkpointer.wait()
        lost.update(shared[: len(shared) // 2])
        finish(checkpointer)

    monkeypatch.setattr(Checkpointer, "finish", lose_frames_and_finish)
    no_earlier_one = "learners.checkpoint_every=1000"
    done = train(*settings, no_earlier_one, "replay.reservoir=100", f"limits.max_steps={limit}")
    assert done.summary["ledger_closed"], done.summary["ledger"]["open"]
    assert done.events("sample/lost")
    last = list_checkpoints(done.folder)[0]
    verify_checkpoint(last)
    arrays = read_resume_state(last).arrays
    assert stored.pieces_in(array for name, array in arrays.items() if name.startswith("replay"))
    assert stored.is_intact(arrays.values())


def test_the_commands_after_a_run_read_its_frames(train, tmp_path, text):
    data, scores = json.loads(text)["source"]["contact"], []
    for done in (train(), train(BY_VALUE, name="copied")):
        out = tmp_path / f"{done.folder.name}-out"
        out.mkdir()
        for words in (
            ("evaluate", done.folder, "--out", out / "scores"),
            ("export", done.folder, "--out", out / "model.safetensors", "--allow-failing"),
            ("infer", done.folder, "--on", data, "--out", out / "predictions.bp5"),
        ):
            assert main([*map(str, words)]) == 0
        (file,) = set((out / "scores").glob("*.json")) - {out / "scores/cost.json"}
        scores.append(json.loads(file.read_text())["one_step"])
    assert scores[0] == scores[1]
