"""Those who follow jobs spare Slurm's controller."""

import threading
from itertools import pairwise
from types import SimpleNamespace

import pytest

from workflow.commands.cli import jobs
from workflow.commands.jobs import queue_watch, slurm, slurm_commands
from workflow.commands.jobs.job import EXIT_CODE, LOG, SCRIPT, write_manifest
from workflow.state.liveness import RunStatus


class Controller:
    """Answers squeue on a clock that only `sleep` advances. Jobs end after 300 s."""

    def __init__(self, folder):
        self.folder, self.now, self.queries = folder, 0.0, []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def squeue(self, *words):
        self.queries.append(self.now)
        (ids,) = (word.removeprefix("--jobs=") for word in words if word.startswith("--jobs="))
        state = "PENDING" if self.now < 300 else "COMPLETED"
        rows = [f"{i}|{state}|({i})|1:00|{self.folder / i / SCRIPT}" for i in ids.split(",")]
        return "\n".join(reversed(rows))

    def submit(self, job_id):
        (self.folder / job_id / "job").mkdir(parents=True)
        write_manifest(self.folder / job_id, scheduler="slurm", id=job_id)
        return self.folder / job_id


@pytest.fixture
def controller(tmp_path, monkeypatch):
    made = Controller(tmp_path)
    monkeypatch.setattr(slurm, "command", made.squeue)
    for module in (jobs, queue_watch):
        monkeypatch.setattr(module, "time", made)
    return made


def test_one_query_serves_all_jobs_of_a_page(controller, monkeypatch):
    monkeypatch.setattr(threading, "Thread", lambda target, daemon: SimpleNamespace(start=target))
    folders = [controller.submit(str(job_id)) for job_id in range(40)]
    watch, run = queue_watch.QueueWatch(), RunStatus(state="waiting", why="", over=False)
    for _ in range(100):
        shown = [watch(folder, run).why for folder in folders]
        controller.sleep(1)
    assert shown == [f"job {i} is PENDING ({i})" for i in range(40)]
    assert controller.queries == [0, 2, 6, 14, 30, 60, 90]


def test_following_a_job_queries_every_half_minute(controller, capsys):
    folder = controller.submit("7")
    (folder / LOG).write_text("the output\n")
    (folder / EXIT_CODE).write_text("2")
    assert jobs.follow(jobs.find_job(folder)) == 2
    assert "the output" in capsys.readouterr().out
    later = [at for at in controller.queries if at >= 30]
    assert len(controller.queries) - len(later) <= 4
    assert all(30 <= after - before < 40 for before, after in pairwise(later))
    assert 300 <= later[-1] < 340


def test_a_query_for_several_own_jobs_is_limited_to_the_user(controller, monkeypatch):
    def squeue(*words):
        limited.append("--me" in words)
        return controller.squeue(*words)

    limited, folders = [], [controller.submit(str(job_id)) for job_id in range(2)]
    for folder in folders:
        (folder / SCRIPT).touch()
    monkeypatch.setattr(slurm, "command", squeue)
    found = [jobs.find_job(folder) for folder in folders]
    slurm.statuses(found)
    monkeypatch.setattr(slurm.os, "getuid", lambda: -5)
    assert [status.state for status in slurm.statuses(found)] == ["PENDING"] * 2
    assert limited == [True, False]


@pytest.mark.parametrize(("cpus", "job_threads"), [(8, None), (4, 1), (8, 2)])
def test_the_cores_of_a_job_are_known_without_its_details(monkeypatch, cpus, job_threads):
    monkeypatch.setattr(slurm_commands, "command", lambda *words: "2" * (words[0] == "sinfo"))
    for name in ("JOB_ID", "CPUS_ON_NODE", "JOB_CPUS_PER_NODE"):
        monkeypatch.setenv(f"SLURM_{name}", str(cpus))
    monkeypatch.setenv("SLURMD_NODENAME", "node")
    assert slurm_commands.cores_per_node(job_threads) == 4
