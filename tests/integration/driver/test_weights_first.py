"""Every ending keeps the weights, damaged frames cost only their samples, and a refused resume
changes nothing. Unbroken runs are the reference."""

import errno
import json
import os
import shutil
import signal
from contextlib import nullcontext

import pytest
import torch

import billow
from learners.learner import TorchLearner
from learners.replay import Shard
from tests.integration.driver.test_checkpoint_safety import fail_once, names
from tests.support.plugins.large_frames import write_config
from tests.support.runs import run_in, use_single_steps
from workflow.commands.cli.app import main
from workflow.data.windows import TimeWindows
from workflow.errors import ClusterLost, NodeLost, QuorumError, StreamError
from workflow.runtime.executor import InlineExecutor
from workflow.state import frame_files, frame_writer
from workflow.state.checkpoint import (
    DIVERGED,
    frame_locations,
    list_checkpoints,
    read_metadata,
    revise_verdict,
    verify_checkpoint,
)
from workflow.state.run_lock import LOCK

NO_RESTARTS = "learners.max_restarts=0"
ONE_LEARNER = "learners.count=1", "replay.micro_batches=2"


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    return write_config(tmp_path_factory.mktemp("large")).read_text()


@pytest.fixture(scope="module")
def whole(tmp_path_factory, text):
    return run_in(tmp_path_factory.mktemp("whole"), text=text, inline=True)


@pytest.fixture(scope="module")
def stopped_run(tmp_path_factory, text):
    place = tmp_path_factory.mktemp("stopped")
    with pytest.MonkeyPatch.context() as patch:
        use_single_steps(patch)  # so that the checkpoints have batches of later steps
        stop = at_step(8, lambda run: run.ask_to_stop())  # a limit would end the reading too
        return run_in(place, text=text, inline=True, on_turn=stop).folder


@pytest.fixture
def stopped(stopped_run, tmp_path):
    """A run folder with the checkpoints of the steps 4 and 8."""
    folder = shutil.copytree(stopped_run, tmp_path / "run")
    (folder / LOCK).touch()  # as `billow run` leaves it
    return folder


@pytest.fixture
def train(tmp_path, text):
    def train(*settings, inline=True, **options):
        return run_in(tmp_path, *settings, text=text, inline=inline, **options)

    return train


def at_step(step, action):
    """Return an `on_turn` that calls `action(run)` once."""
    due = [action]

    def on_turn(run):
        if due and run.training.steps >= step:
            due.pop()(run)

    return on_turn


def raising(error):
    def action(*arguments, **options):
        raise error

    return action


def assert_resumes_exactly(folder, whole, **options):
    summary = billow.resume(folder, inline=True, **options).summary
    for key in ("weights_digest", "training_steps", "ledger", "loss_last"):
        assert summary[key] == whole.summary[key], key
    assert summary["checkpoint"]["incomplete"] is None


def flip(file, offset):
    with file.open("r+b") as data:
        data.seek(offset)
        byte = data.read(1)[0]
        data.seek(offset)
        data.write(bytes([byte ^ 1]))


def delete(file, offset):
    file.unlink(missing_ok=True)


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


# ---------------------------------------------------------------- endings


@pytest.mark.medium
@pytest.mark.parametrize("error", [QuorumError, ClusterLost, StreamError, MemoryError])
def test_any_error_leaves_a_complete_checkpoint(train, whole, error):
    done = train(on_turn=at_step(6, raising(error("injected"))))
    assert "injected" in done.summary["reason"]
    newest = done.summary["checkpoint"]
    assert (newest["step"], newest["incomplete"]) == (done.summary["training_steps"], None)
    assert_resumes_exactly(done.folder, whole)


@pytest.mark.medium
@pytest.mark.parametrize("victim", ["learner", "shard"])
def test_a_death_beyond_the_restart_limit_keeps_the_weights(train, whole, victim):
    def kill(run):
        run.executor.kill(run.feed.shards[0] if victim == "shard" else run.learners.able()[0].node)

    done = train(NO_RESTARTS, on_turn=at_step(6, kill))
    assert done.summary["status"] == "failed"
    assert done.summary["checkpoint"]["step"] >= 6
    assert_resumes_exactly(done.folder, whole)


@pytest.mark.medium
def test_the_shards_of_the_optimizer_outlive_all_learners(train):
    def kill(run):
        for member in run.learners.able():
            run.executor.kill(member.node)

    sharded = "reducer.sends=weights"
    done = train(sharded, NO_RESTARTS, on_turn=at_step(6, kill))
    assert done.summary["checkpoint"]["step"] >= 6
    assert_resumes_exactly(done.folder, train(sharded, name="whole"))


def test_the_driver_saves_what_it_holds_after_the_last_learner_died(train, monkeypatch):
    def free_the_disk_and_kill(run):
        run.checkpointer.wait()
        patch.undo()
        run.executor.kill(run.learners.able()[0].node)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", raising(OSError(errno.ENOSPC, "No space left on device")))
        done = train(*ONE_LEARNER, NO_RESTARTS, on_turn=at_step(6, free_the_disk_and_kill))
    assert names(done.folder) == ["step-000004"]


@pytest.mark.medium
def test_a_full_object_store_costs_neither_weights_nor_summary(train, whole, monkeypatch):
    def fill(run):
        run.checkpointer.wait()
        for method in ("keep", "beside_shard"):
            patch.setattr(InlineExecutor, method, raising(NodeLost("the store is full")))
        raise NodeLost("the store is full")

    with monkeypatch.context() as patch:
        done = train(on_turn=at_step(6, fill))
    assert json.loads((done.folder / "summary.json").read_text())["checkpoint"]["step"] >= 6
    assert_resumes_exactly(done.folder, whole)


def test_half_changed_weights_are_not_saved(train, monkeypatch):
    fail_once(monkeypatch, torch.optim.Adam, "step", RuntimeError, call=7)
    done = train(*ONE_LEARNER, NO_RESTARTS)
    assert done.summary["status"] == "failed"
    assert names(done.folder) == ["step-000004"]


@pytest.mark.medium
def test_the_weights_are_on_disk_before_replay_is_asked(train, monkeypatch):
    seen, state = [], Shard.state

    def stop(run):
        run.checkpointer.wait()
        run.ask_to_stop(signal.SIGTERM)
        monkeypatch.setattr(Shard, "state", lambda s: seen.append(names(run.folder)) or state(s))

    done = train(on_turn=at_step(6, stop))
    assert seen[-1] == names(done.folder) == ["step-000004", done.summary["checkpoint"]["name"]]
    assert done.summary["checkpoint"]["incomplete"] is None


@pytest.mark.medium
@pytest.mark.parametrize("full_from", [0, 6])
def test_weights_that_fit_are_kept_and_every_command_uses_them(
    train, whole, text, tmp_path, monkeypatch, full_from
):
    def fill(run):
        run.checkpointer.wait()
        patch.setattr(frame_files, "save_pieces", raising(OSError(errno.ENOSPC, "No space left")))

    with monkeypatch.context() as patch:
        done = train("learners.keep_checkpoints=1", on_turn=at_step(full_from, fill))
    last = whole.summary["checkpoint"]["name"]
    assert names(done.folder) == ["step-000004", last][not full_from :]
    assert "No space left" in done.summary["checkpoint"]["incomplete"]
    assert "has the weights" in done.summary["reason"]
    assert billow.load_run(done.folder).summary["checkpoint"]["name"] == last
    data, about = json.loads(text)["source"]["contact"], []
    for name, folder in (("kept", done.folder), ("whole", whole.folder)):
        assert (
            main(
                ["export", str(folder), "--out", str(tmp_path / f"{name}.model"), "--allow-failing"]
            )
            == 0
        )
        about.append(billow.load_model(tmp_path / f"{name}.model", trust="tests").about)
    for header in about:
        header.pop("extremes", None)  # like the examples, they come from the resume state
    assert about[0] == about[1]
    assert main(["evaluate", str(done.folder), *([] if full_from else ["--on", data])]) == 0
    assert_resumes_exactly(done.folder, whole, out=tmp_path / "copy")


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        ("learners.stages={count: 2}", "learners.checkpoint_every=200"),
        ("learners.count=3", "reducer.redundancy=3"),
        ("learners.count=3", "reducer.rule=median", "reducer.count=2"),
        ("learners.ema=0.9", "validation.keep_best=true"),
    ],
    ids=["stages", "votes", "reducers", "best"],
)
@pytest.mark.parametrize("complete", [False, True])
def test_every_way_of_training_resumes_after_an_error(train, monkeypatch, settings, complete):
    def fail(run):
        if complete:
            raise QuorumError("injected")
        fail_once(monkeypatch, Shard, "batch", RuntimeError)

    whole = train(*settings, "limits.steps_after_end=6", name="whole")
    done = train(*settings, "limits.steps_after_end=6", on_turn=at_step(5, fail))
    newest = done.summary["checkpoint"]
    assert newest["step"] >= 5
    assert (newest["incomplete"] is None) == complete
    assert_resumes_exactly(done.folder, whole)


@pytest.mark.medium
def test_steps_that_a_live_stream_cannot_repeat_are_added(train, whole, monkeypatch):
    use_single_steps(monkeypatch)
    fail_once(monkeypatch, Shard, "insert", RuntimeError, call=14)
    done = train()
    step = done.summary["checkpoint"]["step"]
    assert step > 4
    monkeypatch.setattr("workflow.driver.checkpoints.catch_up.CatchUp.remain", lambda self: False)
    summary = billow.resume(done.folder, inline=True).summary
    assert summary["training_steps"] == whole.summary["training_steps"] + step - 4
    assert [e["step"] for e in done.events("reduce/update")] == [*range(summary["training_steps"])]


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("victim", ["learner-1", "shard-0"])
def test_a_killed_process_beyond_the_restart_limit_keeps_the_weights(train, whole, victim):
    kill = at_step(5, lambda run: os.kill(run._pid(victim), signal.SIGKILL))
    settings = NO_RESTARTS, "learners.checkpoint_every=200", "validation.evaluate_every=1"
    done = train(*settings, inline=False, on_turn=kill)
    assert done.summary["status"] == "failed"
    assert done.summary["checkpoint"]["step"] >= done.summary["training_steps"] >= 5
    summary = billow.resume(done.folder).summary
    assert summary["weights_digest"] == whole.summary["weights_digest"]


# ---------------------------------------------------------------- damaged frames


def frames_of(checkpoint, part):
    """Return the file and the offset of each frame of the arrays whose names begin with `part`."""
    arrays = json.loads((checkpoint / "frames.json").read_text())["arrays"]
    pieces = {piece for name, a in arrays.items() if name.startswith(part) for piece in a["pieces"]}
    locations = map(frame_locations(checkpoint, read_metadata(checkpoint)).get, pieces)
    return sorted((checkpoint / frame_files.file_of(at.file_id), at.offset) for at in locations)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("part", "damage", "settings"),
    [
        ("replay/0", flip, ()),
        ("replay/0", delete, ("replay.memory_mb=1",)),
        ("held_out", flip, ()),
        ("batches", flip, ()),
        ("windows", flip, ()),
        ("", delete, ("reducer.max_skipped=1",)),
    ],
)
def test_damaged_frames_are_counted_as_lost(stopped, tmp_path, part, damage, settings):
    everything, lost = (frames_of(stopped / "checkpoints/step-000008", one) for one in ("", part))
    for file, offset in lost:
        damage(file, offset)
    lost = {*lost} | {(file, offset) for file, offset in everything if not file.exists()}
    assert main(["export", str(stopped), "--out", str(tmp_path / "model"), "--allow-failing"]) == 0
    assert billow.load_model(tmp_path / "model", trust="tests").about["step"] == 8
    settings += ("limits.max_steps=null",)
    with nullcontext() if part else pytest.raises(billow.RunFailed, match="its planned steps"):
        billow.resume(stopped, *settings, inline=True)
    summary = billow.load_run(stopped).summary
    assert summary["damaged_frames"] == len(lost) > 0
    assert summary["ledger_closed"]
    verify_checkpoint(list_checkpoints(stopped)[0])


@pytest.mark.medium
@pytest.mark.parametrize("silently", [False, True])
def test_damage_is_not_linked_into_later_checkpoints(train, monkeypatch, silently):
    def damage(run):
        run.checkpointer.wait()
        for file, offset in frames_of(list_checkpoints(run.folder)[0], "held_out")[:1]:
            status = file.stat()
            flip(file, offset)
            if silently:
                os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns - 10**9))
            damaged.append(file.parents[1])

    damaged = []
    monkeypatch.setattr(frame_writer, "CHECK_BYTES", 0)
    monkeypatch.setattr(frame_writer, "CHECK_SHARE", 0.5 * silently)
    settings = "learners.keep_checkpoints=9", "limits.steps_after_end=8"
    found = list_checkpoints(train(*settings, on_turn=at_step(10, damage)).folder)
    later = found[: found.index(damaged[0]) - 2 * silently]
    assert later
    for checkpoint in later:
        verify_checkpoint(checkpoint)


# ---------------------------------------------------------------- refusals


@pytest.mark.medium
def test_an_intact_checkpoint_is_not_given_up_for_an_earlier_damaged_one(stopped, tmp_path):
    old = stopped / "checkpoints/step-000004"
    file, offset = frames_of(old, "replay")[0]
    shutil.copy(file, tmp_path / "own").replace(file)  # the later checkpoint may link to it
    flip(file, offset)
    before = contents(stopped)
    with pytest.raises(billow.ConfigError, match="would delete the later step-000008"):
        billow.resume(old, "limits.max_steps=6", inline=True)
    summary = billow.resume(old, "limits.max_steps=6", inline=True, out=tmp_path / "new").summary
    assert (summary["training_steps"], summary["damaged_frames"]) == (6, 1)
    assert contents(stopped) == before


@pytest.mark.medium
@pytest.mark.parametrize("name", ["step-000004", "step-000008"])
@pytest.mark.parametrize("owner", [TorchLearner, Shard, TimeWindows])
def test_a_refused_resume_changes_nothing(stopped, monkeypatch, owner, name):
    revise_verdict(stopped, 8, {DIVERGED: name == "step-000004"})
    before = contents(stopped)
    monkeypatch.setattr(owner, "load_state", raising(RuntimeError("it does not fit")))
    with pytest.raises(billow.RunFailed, match="it does not fit"):
        billow.resume(stopped / "checkpoints" / name, "limits.max_steps=10", inline=True)
    assert contents(stopped) == before


@pytest.mark.slow
def test_a_refused_resume_keeps_the_recording_and_the_producers_files(run_small, monkeypatch):
    folder = run_small("limits.max_steps=2", "source.record=true", inline=True).folder
    (folder / LOCK).touch()
    before = contents(folder)
    assert any((folder / "recording").iterdir())
    monkeypatch.setattr(TorchLearner, "load_state", raising(RuntimeError("it does not fit")))
    assert main(["run", "--resume", str(folder), "--inline", "limits.max_steps=4"]) == 3
    assert contents(folder) == before


@pytest.mark.medium
def test_a_resume_that_takes_no_step_keeps_the_later_checkpoints(stopped, monkeypatch):
    revise_verdict(stopped, 8, {DIVERGED: True})
    monkeypatch.setattr("workflow.driver.run.Run._supervise", raising(StreamError("injected")))
    with pytest.raises(billow.RunFailed, match="injected"):
        billow.resume(stopped / "checkpoints/step-000004", "limits.max_steps=10", inline=True)
    assert list_checkpoints(stopped)[0].name == "step-000008"
