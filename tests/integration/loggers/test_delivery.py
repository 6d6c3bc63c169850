"""Outages, unusual names and credentials, with the logger in the test's process."""

import math
import shutil
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import yaml

from billow.loggers import MLflow
from workflow.monitor.loggers import follower
from workflow.monitor.loggers.progress import LoggerProgress
from workflow.state.journal import Journal, read_journal
from workflow.system.credentials import hide_in_yaml

NAMES = ["a+b", "a*b", "a_b", "a//b", "../a", "ρ [1/m³]", "\udc80", "x" * 300, "x" * 301]
SERVER = SimpleNamespace()
REMOTE = {"use": f"{__name__}:Remote"}
BOARD = {"use": "billow.loggers:TensorBoard"}


class Remote:
    def __init__(self):
        self.reach("construction")
        self.buffer = []

    def reach(self, *what):
        if SERVER.refuses & {*what}:
            raise OSError("https://me:hunter2@host is away")

    def start(self, config, run_id):
        self.reach("start")
        SERVER.config = config

    def log(self, step, metrics):
        self.reach("log", step)
        self.buffer.append(step)

    def flush(self):
        self.reach("flush")
        SERVER.steps += self.buffer
        self.buffer.clear()

    def finish(self, summary):
        self.reach("finish")


@pytest.fixture(autouse=True)
def journal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setattr(follower, "FLUSH_S", 0.0)
    SERVER.refuses, SERVER.steps = set(), []
    with Journal(tmp_path / "journal/run.jsonl", "run") as opened:
        yield opened


def train(journal, steps, loss=1.0):
    for step in steps:
        journal.write("learner/loss", step=step, value=loss)
        journal.write("reduce/update", step=step)


def follow(journal, spec, **config):
    config = {"name": "run", "loggers": [spec], **config}
    return follower.Follower(journal.path, journal.path.with_name("progress"), spec, config)


def send_all(journal, spec, **config):
    sender = follow(journal, spec, **config)
    sender.end({"status": "ended"})
    sender.run()
    return LoggerProgress.read(journal.path.with_name("progress"))


def board():
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    reader = EventAccumulator("tensorboard").Reload()
    return {tag: reader.Scalars(tag) for tag in reader.Tags()["scalars"]}


@pytest.mark.parametrize("method", ["construction", "start", "log", "flush"])
def test_after_an_outage_every_step_arrives_once_and_in_order(journal, method):
    sender, SERVER.refuses = follow(journal, REMOTE), {method}
    for first in (0, 30):
        train(journal, range(first, first + 30))
        assert not sender.catch_up()
    SERVER.refuses = set()
    assert sender.catch_up()
    assert SERVER.steps == [*range(60)]


@pytest.mark.parametrize("refused", ["construction", "start", "log", "flush", "finish", 7])
def test_the_next_start_sends_what_was_refused_until_the_end(journal, refused, caplog):
    train(journal, range(50))
    SERVER.refuses = {refused}
    progress = send_all(journal, REMOTE)
    assert not progress.finished
    assert "is away" in progress.error
    assert "hunter2" not in progress.error + caplog.text
    SERVER.refuses = set()
    assert send_all(journal, REMOTE).finished
    assert sorted(SERVER.steps) == [*range(50)]


def test_undone_steps_are_not_sent(journal):
    train(journal, range(3))
    since = journal.size()
    train(journal, range(3, 9))
    journal.write("run/resume", step=3, since=since, after=0)
    train(journal, range(3, 5))
    send_all(journal, REMOTE)
    assert SERVER.steps == [*range(5)]


@pytest.mark.parametrize(
    "value",
    [
        "postgresql://me:hunter2@host/db",
        "https://me:a@b/hunter2@host",
        "https://hunter2@host",
        "https://host/a?x=1&access_token=hunter2",
        {"apiKey": "hunter2"},
        {"AWS_SECRET_ACCESS_KEY": "hunter2 " * 30},
        [{"auth": ["me", "hunter2"]}],
        ["solver", "--password", "hunter2"],
        "HF_TOKEN=hunter2 solver --api-key 'a hunter2'",
    ],
)
def test_credentials_are_hidden(journal, value):
    plain = {"max_tokens": 5, "key": "u", "path": "file:///home/me@lab/data"}
    send_all(journal, REMOTE, a=value, b=plain, loggers=[{**REMOTE, "hook": "hunter2"}])
    shown = yaml.safe_load(hide_in_yaml(yaml.safe_dump({"a": value, "b": plain})))
    assert "hunter2" not in f"{SERVER.config} {shown}"
    assert SERVER.config["b"] == shown["b"] == plain


def test_tensorboard_shows_one_history_with_the_journals_times(journal):
    train(journal, range(4))
    journal.write("learner/heldout_loss", step=4, value=1e300)
    train(journal, range(4, 9))
    send_all(journal, BOARD | {"every": 2})
    journal.write("run/repeat", step=4)
    train(journal, range(4, 7), loss=2.0)
    updates = [e for e in read_journal(journal.path.parents[1]) if e["event"] == "reduce/update"]
    for _ in ("continued", "written again"):
        send_all(journal, BOARD | {"every": 2})
        curves = board()
        assert [(p.step, p.value) for p in curves["train/loss"]] == [(0, 1), (2, 1), (4, 2), (6, 2)]
        assert [p.wall_time for p in curves["train/loss"]] == [e["t"] for e in updates[::2]]
        assert [p.value for p in curves["validation/loss"]] == [math.inf]
        shutil.rmtree("tensorboard")


def test_each_name_and_each_baseline_has_its_own_curve(journal):
    for name in NAMES:
        journal.write("callback/numbers", step=1, terms={name: 1})
        journal.write("validation/baselines", step=1, metric=name, value=2, baselines={"mean": 3})
    send_all(journal, BOARD)
    assert Counter(p.value for (p,) in board().values()) == dict.fromkeys([1, 2, 3], len(NAMES))


@pytest.mark.slow
def test_a_sweep_shares_a_new_mlflow_store_and_keeps_names_apart(journal, tmp_path):
    from mlflow import MlflowClient

    uri = f"sqlite:///{tmp_path}/new/mlflow.db"
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: MLflow(uri=uri).start({"name": name}, name), "abc"))
    terms = {name: i for i, name in enumerate(NAMES)}
    journal.write("callback/numbers", step=1, terms=terms)
    assert send_all(journal, {"use": "billow.loggers:MLflow", "uri": uri}, odd=terms).finished
    runs = {run.info.run_name: run.data for run in MlflowClient(uri).search_runs(["1"])}
    assert runs.keys() == {*"abc", tmp_path.name}
    assert sorted(runs[tmp_path.name].metrics.values()) == [*terms.values()]
