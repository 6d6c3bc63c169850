"""Loggers get every step, also across a resume, and cannot hold up training."""

import contextlib
import glob
import json
import math
import os
import subprocess
import sys

import numpy as np
import pytest
import yaml

import billow
from tests.support.runs import SMALL, with_numpy_learner
from tests.support.slurm_site import wait_for
from workflow.errors import ConfigError
from workflow.monitor.loggers import processes
from workflow.monitor.loggers.progress import LoggerProgress, tracked_runs
from workflow.state.journal import read_journal

LINES = "tests.integration.loggers.own:Lines"


@pytest.fixture(autouse=True)
def patient_driver(monkeypatch):
    """Wait for the loggers, whose low priority can delay them for long on a busy machine."""
    monkeypatch.setattr(processes, "FINISH_S", 200)
    monkeypatch.setattr(processes, "BEHIND_S", math.inf)


def run(folder, *loggers):
    config = yaml.safe_load(with_numpy_learner(SMALL)) | {"loggers": [*loggers]}
    return billow.run(config, "limits.max_steps=12", out=folder / "run", inline=True)


def resume(folder):
    return billow.resume(folder / "run", "limits.max_steps=20", inline=True)


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def losses(path):
    logged = [line[1:] for line in lines(path) if line[0] == "log"]
    return [(step, metrics["train/loss"]) for step, metrics in logged if "train/loss" in metrics]


def journaled(folder):
    events = [e for e in read_journal(folder / "run") if e["event"] == "learner/loss"]
    steps = sorted({event["step"] for event in events})
    return [
        (s, pytest.approx(np.mean([e["value"] for e in events if e["step"] == s]))) for s in steps
    ]


@pytest.mark.medium
def test_a_logger_gets_the_config_every_step_and_the_summary_across_a_resume(tmp_path):
    run(tmp_path, {"use": LINES, "path": str(path := tmp_path / "lines")})
    summary = resume(tmp_path).summary
    assert losses(path) == journaled(tmp_path)
    assert len(losses(path)) == 20
    run_id = lines(path)[0][2]
    assert [line for line in lines(path) if line[0] != "log"] == [
        ["start", 12, run_id],
        ["finish", "stopped", 12],
        ["start", 20, run_id],
        ["finish", "stopped", 20],
    ]
    assert ["log", 20, {"validation/loss": summary["loss_last"]}] in lines(path)


@pytest.mark.medium
def test_failing_and_slow_loggers_are_reported_and_training_goes_on(tmp_path, monkeypatch, caplog):
    def wait(process, until):  # the slow logger gets no time, and the others all that they need
        slow = process is slow_ones[-1]
        original(process, 0 if slow else until)

    slow_ones, original, make = [], processes.LoggerProcess.wait, processes.LoggerProcess.end
    monkeypatch.setattr(processes.LoggerProcess, "wait", wait)
    monkeypatch.setattr(
        processes.LoggerProcess, "end", lambda one, s: slow_ones.append(one) or make(one, s)
    )
    specs = [
        {"use": LINES, "path": str(tmp_path / t), "trouble": t} for t in ("raise", "crash", "slow")
    ]
    assert run(tmp_path, *specs).summary["training_steps"] == 12
    for text in ("log raised OSError: the server is away", "code 9", "goes on as process"):
        assert text in caplog.text
    events = {e["event"] for e in read_journal(tmp_path / "run") if e["source"] == "loggers"}
    assert events == {"logger/failed", "logger/lost", "logger/unfinished", "logger/incomplete"}
    assert sorted(losses(tmp_path / "raise")) == journaled(tmp_path)
    assert not losses(tmp_path / "slow")
    (tmp_path / "go").touch()
    wait_for(lambda: ["finish", "stopped", 12] in lines(tmp_path / "slow"))
    assert losses(tmp_path / "slow") == journaled(tmp_path)

    monkeypatch.setattr(processes.LoggerProcess, "wait", original)
    complete = lines(tmp_path / "raise")
    with pytest.raises(ConfigError, match="already has 12 training steps"):
        billow.resume(tmp_path / "run", inline=True)
    assert losses(tmp_path / "crash") == journaled(tmp_path)
    assert lines(tmp_path / "raise") == complete


@pytest.mark.parametrize(
    ("logger", "message"),
    [
        ({"use": "absent:Logger"}, "absent"),
        ({"use": "queue:Queue"}, "has no method log"),
        ({"use": "billow.loggers:WandB", "projekt": "a"}, "project"),
    ],
)
def test_a_wrong_logger_is_refused_before_the_run(tmp_path, logger, message):
    with pytest.raises(ConfigError, match=message):
        run(tmp_path, logger)
    assert not (tmp_path / "run").exists()


def test_version_1_of_the_progress_file(tmp_path):
    text = '{"version": 1, "run_id": "a", "offset": 7, "step": 3, "errors": 0, "error": ""}'
    (file := tmp_path / "logger.json").write_text(text)
    assert LoggerProgress.read(file) == LoggerProgress(run_id="a", offset=7, step=3)


def test_version_2_of_the_progress_file(tmp_path):
    (file := tmp_path / "logger.json").write_text(
        '{"version": 2, "run_id": "a", "offset": 7, "step": 3, "errors": 0, "error": "", "unsent": '
        '[[1.5, 2, {"x": 1.0}, null]], "finished": false, "directory": "/a", "location": "b"}'
    )
    progress = LoggerProgress.read(file)
    assert (progress.offset, progress.directory, progress.unsent[0].metrics) == (7, "/a", {"x": 1})


READ = """
import glob, json, sys, mlflow
from wandb.proto.wandb_internal_pb2 import Record
client = mlflow.MlflowClient(sys.argv[1])
(run,) = client.search_runs([client.get_experiment_by_name("billow").experiment_id])
curve = sorted((m.step, m.value) for m in client.get_metric_history(run.info.run_id, "train/loss"))
rows, files = [], sorted(glob.glob("wandb/offline-run-*/*.wandb"))
for file in files:
    data, at, whole = open(file, "rb").read(), 7, b""
    while at + 7 <= len(data):  # LevelDB's log format, in blocks of 32 KiB
        if (left := -at % 2**15) < 7:
            at += left
        size, kind = int.from_bytes(data[at + 4 : at + 6], "little"), data[at + 6]
        whole, at = whole + data[at + 7 : at + 7 + size], at + 7 + size
        if kind in (1, 4):
            items, whole = Record.FromString(whole).history.item, b""
            rows.append({i.key or i.nested_key[0]: json.loads(i.value_json) for i in items})
other = [(row["step"], row["train/loss"]) for row in rows if "train/loss" in row]
ids = [file.rpartition("run-")[2] for file in files]
print(json.dumps([curve, other, ids, run.info.status, run.data.params, run.data.tags]))
"""


@pytest.mark.slow
def test_mlflow_and_wandb_continue_one_tracked_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    off = {"MLFLOW_DISABLE_TELEMETRY": "true", "WANDB_ERROR_REPORTING": "false"}
    for name, value in {**off, "HOME": str(tmp_path), "WANDB_MODE": "offline"}.items():
        monkeypatch.setenv(name, value)
    uri = "sqlite:///mlflow.db"
    mlflow = {"use": "billow.loggers:MLflow", "uri": uri}
    run(tmp_path, mlflow, {"use": "billow.loggers:WandB", "offline": True})
    (elsewhere := tmp_path / "elsewhere").mkdir()
    with contextlib.chdir(elsewhere):
        resume(tmp_path)
    assert not [*elsewhere.iterdir()]
    commands = dict(tracked_runs(tmp_path / "run"))
    assert f"sqlite:///{tmp_path}/mlflow.db" in commands["MLflow"]
    assert len(glob.glob(commands["WandB"].removeprefix("wandb sync "))) == 2
    logs = "".join(file.read_text() for file in tmp_path.glob("run/loggers/*.log"))
    assert not os.path.exists("run/journal/loggers.jsonl"), logs
    said = subprocess.check_output([sys.executable, "-c", READ, uri])
    curve, other, ids, status, parameters, tags = json.loads(said.splitlines()[-1])
    assert [*map(tuple, curve)] == [*map(tuple, other)] == journaled(tmp_path)
    assert (len(ids), len(set(ids)), status) == (2, 1, "FINISHED")
    assert (parameters["limits.max_steps"], tags["resumed.limits.max_steps"]) == ("12", "20")
