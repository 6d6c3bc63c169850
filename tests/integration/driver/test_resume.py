"""Runs that are stopped or killed, and go on: at their end nothing tells that they ever stopped."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

import billow
from learners.learner import TorchLearner
from learners.replay import Shard
from tests.support.programs.interrupted_run import strike
from tests.support.runs import SMALL, run_in
from workflow.commands.cli.app import main
from workflow.driver.checkpoints.resume import find, prepare_folder
from workflow.errors import DataError
from workflow.state.checkpoint import list_checkpoints
from workflow.state.journal import Journal, read_journal

ROOT = Path(__file__).parents[3]
OF_TIME = {  # in a summary
    "wall_s", "first_step_s", "rates", "peak_memory_bytes", "learner_wait_fraction", "bottleneck",
    "producer_stall_fraction", "simulation_wait", "recording", "stream_queue", "bytes",
    "checkpoint_bytes", "new_outputs", "cost",
    "forgetting",  # exams are held when there is time
}  # fmt: skip


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """A run that never stopped, and kept its stream."""
    return run_in(tmp_path_factory.mktemp("whole"), "source.record=true", inline=True)


@pytest.fixture
def config(whole, tmp_path):
    """The same workflow, on the recorded stream."""
    (told,) = whole.summary["recording"]
    start, end = SMALL.index("  producer:"), SMALL.index("transforms:")
    source = f"  contact: {whole.folder / told['archive']}\n  stream: {{engine: zarr}}\n"
    path = tmp_path / "small.yaml"
    path.write_text(SMALL[:start] + source + SMALL[end:])
    return path


@pytest.mark.medium
def test_an_epoch_that_is_undone_is_not_counted(whole, tmp_path):
    """The checkpoint is of the first; the simulation was started again, and its run then killed."""
    journal = shutil.copytree(whole.folder, tmp_path / "run") / "journal"
    shutil.copy(journal / "producer-1.jsonl", journal / "producer-2.jsonl")
    folder = prepare_folder(find(tmp_path / "run"), None)
    assert sorted(file.name for file in (folder / "journal").glob("producer-*")) == [
        "producer-1.jsonl",
        "producer-2.undone",
    ]


def go_on(folder, *arguments):
    """What the command makes of a run folder."""
    assert main(["run", "--resume", str(folder), "--plain", *arguments]) == 0, folder
    return json.loads((folder / "summary.json").read_text())


def assert_same(whole, summary, folder):
    """Everything but times is as if the run had never stopped; its journal has every step once."""
    wanted = json.loads(json.dumps(whole.summary))
    assert summary["weights_digest"] == wanted["weights_digest"]
    assert summary["status"] == "ended"
    compared = wanted.keys() - {*OF_TIME, "scheme", "pipeline"}
    different = {n for n in compared if summary[n] != wanted[n]}
    assert not different, {n: (summary[n], wanted[n]) for n in different}
    steps = [e["step"] for e in read_journal(folder) if e["event"] == "reduce/update"]
    assert steps == list(range(wanted["training_steps"]))
    seen = [e["step"] for e in read_journal(folder) if e["event"] == "stream/iteration"]
    assert seen == [*range(10, 70, 2)]


@pytest.mark.medium
@pytest.mark.timeout(600)  # three runs, one with a Ray of its own
@pytest.mark.parametrize("host", ["--inline", pytest.param("--ray", marks=pytest.mark.slow)])
def test_a_run_that_was_stopped_and_killed_ends_as_one_that_never_was(
    whole, config, tmp_path, caplog, host, request
):
    """By Ctrl-C, then by SIGKILL of all its processes, and its newest checkpoint is torn."""
    if host == "--ray":
        request.getfixturevalue("ray_session")
    folder, inline = tmp_path / "run", ["--inline"] * (host == "--inline")
    stopped = strike(config, folder, signal.SIGINT, step=13, inline=bool(inline))
    assert (stopped.status, stopped.training.steps) == ("stopped", 13)
    struck = [
        "-m",
        "tests.support.programs.interrupted_run",
        config,
        folder,
        int(signal.SIGKILL),
        35,
        host,
    ]
    killed = subprocess.run(
        [sys.executable, *map(str, struck)], cwd=ROOT, start_new_session=True, check=False
    )
    assert killed.returncode == -signal.SIGKILL
    names = [path.name for path in list_checkpoints(folder)]
    assert names == ["step-000030", "step-000020", "step-000013"]
    weights = list_checkpoints(folder)[0] / "weights.safetensors"
    weights.write_bytes(weights.read_bytes()[:-8])
    summary = go_on(folder, *inline)
    assert "step-000030 is incomplete or corrupt: weights.safetensors" in caplog.text
    assert_same(whole, summary, folder)


@pytest.mark.medium
def test_an_inline_run_takes_every_checkpoint_on_a_slow_disk(run_light, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda file: time.sleep(0.02))
    done = run_light("limits.max_steps=8", "learners.checkpoint_every=2", inline=True)
    assert sorted({event["step"] for event in done.events("checkpoint/written")}) == [2, 4, 6, 8]


@pytest.mark.medium
@pytest.mark.parametrize("error", [RuntimeError, DataError])
@pytest.mark.parametrize("actor", [TorchLearner, Shard])
def test_a_resume_that_cannot_load_leaves_its_checkpoint(run_small, monkeypatch, actor, error):
    def fail(self, state):
        raise error("out of memory")

    def contents():
        return {file: file.read_bytes() for file in folder.glob("checkpoints/*/*.*")}

    folder = run_small("limits.max_steps=2", inline=True).folder
    before = contents()
    monkeypatch.setattr(actor, "load_state", fail)
    with pytest.raises(billow.RunFailed, match="out of memory"):
        billow.resume(folder, "limits.max_steps=4", inline=True)
    assert before
    assert contents() == before


@pytest.mark.medium
def test_a_producer_of_the_run_computes_again_and_what_was_learnt_from_is_passed_over(
    whole, tmp_path, small_yaml
):
    config, folder, other = tmp_path / "small.yaml", tmp_path / "run", tmp_path / "other"
    config.write_text(small_yaml)
    strike(config, folder, signal.SIGTERM, step=25, inline=True)
    before = (folder / "summary.json").read_text(), list_checkpoints(folder)
    go_on(folder, "--inline", "--out", str(other))
    assert before == ((folder / "summary.json").read_text(), list_checkpoints(folder))
    assert_same(whole, json.loads((other / "summary.json").read_text()), other)


@pytest.mark.slow
def test_votes_go_on_with_what_they_knew_of_liars_and_sums_with_what_was_left_out(tmp_path):
    """Who was excluded stays so, and comes back when it would have."""
    votes = "learners.count=3", "replay.micro_batches=2", "reducer.redundancy=3", "reducer.count=2"
    less = "reducer.compression={use: 'learners.reducers.compression:HardThreshold', density: 0.1}"
    lie = "share: 0.1, attack: {use: 'learners.attacks:SignFlip'}"
    liar = f"learners.attacks={{1: {{use: 'learners.attacks:Sometimes', {lie}}}}}"
    path, folder = tmp_path / "small.yaml", tmp_path / "run"
    whole = run_in(tmp_path, *votes, less, liar, inline=True, name="whole")
    path.write_text((whole.folder / "config.yaml").read_text())
    excluded = whole.events("vote/excluded")
    stop = excluded[0]["step"] + 5
    strike(path, folder, signal.SIGTERM, step=stop, inline=True)
    assert_same(whole, go_on(folder, "--inline"), folder)
    told = [e for e in read_journal(folder) if e["event"].startswith("vote/")]
    assert [e["manifest"] for e in told if e["event"] == "vote/deal"] == [
        e["manifest"] for e in whole.events("vote/deal")
    ]
    assert len([e for e in told if e["event"] == "vote/excluded"]) == len(excluded)


@pytest.mark.medium
def test_compression_may_begin_in_a_resumed_run_and_not_end(tmp_path, capsys):
    less = "reducer.compression={use: 'learners.reducers.compression:HardThreshold', density: 0.1}"
    folder = run_in(tmp_path, "limits.max_steps=12", inline=True).folder
    go_on(folder, "--inline", less, "reducer.count=2", "limits.max_steps=14")
    command = ["run", "--resume", str(folder), "--inline", "limits.max_steps=16"]
    assert main([*command, "reducer.compression=null", "reducer.count=1"]) == 2
    told = capsys.readouterr().err
    assert "reducer.compression.use is '<not set>', but the checkpoint has" in told
    assert "reducer.count" not in told


@pytest.mark.medium
def test_a_stage_that_remembers_iterations_and_replay_that_remembers_losses_go_on(tmp_path):
    """With samples that lie on disk, too."""
    config = yaml.safe_load(SMALL)
    config["source"]["producer"]["radiation"] = {"frequencies": 16}
    config["transforms"]["chain"] += [
        {"use": "transforms.spectrum:LogSpectrum", "frequencies": 16},
        {"use": "transforms.history:History", "of": "spectrum", "length": 16, "steps": 4},
    ]
    config["replay"] |= {"draw": "ByLoss", "evict": "ByLoss", "reservoir": 10, "memory_mb": 0.001}
    config["learners"]["model"] |= {"array": "history", "features": 16, "points": 4}
    path, folder = tmp_path / "small.yaml", tmp_path / "run"
    whole = run_in(tmp_path, inline=True, text=yaml.safe_dump(config), name="whole")
    strike(path, folder, signal.SIGTERM, step=25, inline=True)
    assert_same(whole, go_on(folder, "--inline"), folder)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_a_live_stream_goes_on_with_what_comes_and_the_gap_is_unknown(tmp_path):
    """The simulation computes on, whoever reads: 2 boxes every second step."""
    config, folder = tmp_path / "small.yaml", tmp_path / "run"
    config.write_text(SMALL)
    contact = tmp_path / "theirs.sst"
    command = [sys.executable, "-m", "workflow.commands.cli", "simulate", str(config), "--plain"]
    command += ["--stream", str(contact), "source.stream={on_no_reader: drop}"]
    command += ["source.producer.last_step=1000000", "source.producer.pace_s=0.05"]
    theirs = {"cwd": tmp_path, "env": {**os.environ, "PYTHONPATH": str(ROOT)}}
    simulation = subprocess.Popen(command, stdout=subprocess.DEVNULL, **theirs)
    overrides = ["source.producer=null", f"source.contact={contact}", "transforms.count=1"]
    try:
        first = run_in(tmp_path, "limits.max_steps=20", *overrides, inline=False)
        second = go_on(folder, "limits.max_steps=40")
    finally:
        simulation.kill()
        simulation.wait()
    assert (first.summary["training_steps"], second["training_steps"]) == (20, 40)
    assert second["ledger_closed"], second["ledger"]["open"]
    assert second["ledger"]["uncounted"]  # only a `Writer` numbers its outputs
    seen = [e for e in read_journal(folder, undone=True) if e["event"] == "stream/iteration"]
    assert {e["stream"] for e in seen} == {"khi", "khi#2"}
    assert second["frames_produced"] <= 2 * len(seen) + 4  # a reader may have seen one more


@pytest.mark.medium
@pytest.mark.parametrize(
    ("override", "says"),
    [
        (
            "learners.model.latent=16",
            "learners.model.latent is 16, but the checkpoint has 8",
        ),
        ("replay.reservoir=40", "replay.reservoir is 40, but the checkpoint has 20"),
        ("seed=6", "seed is 6, but the checkpoint has 5"),
        ("learners.count=3", "replay.micro_batches is 3, but the checkpoint has 2"),
    ],
)
def test_what_cannot_change_is_refused_by_name_before_anything_starts(
    whole, capsys, override, says
):
    journal = (whole.folder / "journal" / "run.jsonl").read_bytes()
    assert main(["run", "--resume", str(whole.folder), override]) == 2
    said = capsys.readouterr().err
    assert says in said
    assert "Restore them, or start a new run" in said
    assert (whole.folder / "journal" / "run.jsonl").read_bytes() == journal


def test_a_folder_without_a_checkpoint_is_refused(capsys, tmp_path):
    assert main(["run", "--resume", str(tmp_path)]) == 2
    assert "has no usable checkpoint" in capsys.readouterr().err


@pytest.mark.medium
def test_a_run_that_runs_is_refused(whole, capsys, tmp_path):
    folder = tmp_path / "run"
    shutil.copytree(whole.folder, folder)
    (folder / "summary.json").unlink()
    with Journal(folder / "journal" / "run.jsonl", source="run") as journal:
        journal.write("run/start", pid=os.getpid())
    assert main(["run", "--resume", str(folder)]) == 2
    assert f"the run is still running (process {os.getpid()})" in capsys.readouterr().err
