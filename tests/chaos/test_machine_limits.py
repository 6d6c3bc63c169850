"""A limit of the machine either does no harm, or ends the run with a summary that names it."""

import json
import os
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.command_line import BILLOW, started, wait_for_event, wait_until
from tests.support.stream_kit import wait_for
from workflow.state.checkpoint import list_checkpoints
from workflow.system.processes import is_alive, python_environment

pytestmark = pytest.mark.slow

MODULE = """
import numpy as np, time, torch

def waves(outputs=100_000, cells=16, then_wait_s=0):
    x = np.arange(cells, dtype="f4") / 9
    for i in range(outputs):
        yield {"u": np.sin(x + i / 10)[None] * np.cos(x - i / 30)[:, None]}
    time.sleep(then_wait_s)

def net():
    network = torch.nn.PReLU()
    network.register_buffer("large", torch.rand(2**20))  # so that the weights need Ray's store
    return network
"""
CONFIG = """
source: {producer: {use: "own:waves"}}
transforms: {count: 1, chain: [{use: "transforms.fields:NextStep", records: [u]}]}
replay: {recent: 2, reservoir: 60, batch_size: 1, batches_per_sample: 1}
learners:
  count: 1
  checkpoint_every: 100000
  model: {use: "learners.supervised:Supervised", network: {use: "own:net"}}
  optimizer: {use: "learners.optimizers:Adam", lr: 0.01}
"""
# Loaded by every Python process. Ray's agent runs BEHAVIOUR before its imports.
AGENTS = """
import os, pathlib, sys, time
def hook(event, arguments):
    if event == "exec" and getattr(arguments[0], "co_filename", "").endswith("agent/main.py"):
        first = not pathlib.Path("agent").exists()
        pathlib.Path("agent").touch()
        BEHAVIOUR
sys.addaudithook(hook)
"""
MOUNTING = ("unshare", "--map-root-user", "--mount")


@pytest.fixture
def run(tmp_path):
    """Start a run after a shell command. `agents` is a line of Python for Ray's agents."""
    (tmp_path / "own.py").write_text(MODULE)
    (tmp_path / "run.yaml").write_text(CONFIG)

    def start(*overrides, before="", agents="", **variables):
        if agents:
            (tmp_path / "sitecustomize.py").write_text(AGENTS.replace("BEHAVIOUR", agents))
        environment = python_environment() | variables
        environment["PYTHONPATH"] = f"{tmp_path}{os.pathsep}{environment['PYTHONPATH']}"
        command = ["bash", "-c", f'{before} && exec "$@"', "bash", *BILLOW] if before else BILLOW
        if before.startswith("mount"):
            if subprocess.run([*MOUNTING, "true"]).returncode:
                pytest.skip("needs mount namespaces")
            command = [*MOUNTING, *command]
        words = ["run", "run.yaml", "--plain", "--out", "run", *overrides]
        return started(tmp_path, *words, command=command, cwd=tmp_path, env=environment)

    return start


def summary_of(process, tmp_path, code):
    assert process.wait() == code, process.output()
    assert "Traceback" not in process.output()
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["ledger_closed"]
    assert summary["restarts"] == 0, process.output()
    return summary


def named(process, name):
    (found,) = (p for p in psutil.Process(process.pid).children(True) if name in p.name())
    return found


def test_slow_imports_a_crash_at_the_start_soft_limits_and_a_long_tmpdir_do_no_harm(run, tmp_path):
    scratch = tmp_path / ("long" * 20)
    scratch.mkdir()
    agents = "os._exit(1) if first else time.sleep(17)"  # Ray allows 15 s
    options = {"before": "ulimit -Sn 32 -Sv 500000", "RAY_TMPDIR": str(scratch)}
    with run("limits.max_steps=2", agents=agents, **options) as process:
        wait_for_event("learner/join", tmp_path / "run", process)
        assert f"--fallback_directory={scratch}/" in " ".join(named(process, "raylet").cmdline())
        assert summary_of(process, tmp_path, 0)["training_steps"] == 2
    assert "is started again" in process.output()
    assert not list(scratch.iterdir())


def test_a_signal_ends_a_slow_start(run, tmp_path):
    with run(agents="time.sleep(3600)") as process:
        wait_until((tmp_path / "agent").exists, process)
        family = psutil.Process(process.pid).children(recursive=True)
        process.terminate()
        assert summary_of(process, tmp_path, 130)["reason"] == "by SIGTERM, before training began"
        wait_for(lambda: not any(is_alive(p.pid) for p in family), "end of Ray")


@pytest.mark.parametrize("limit", ["-n 64", "-v 2400000"])
def test_a_hard_limit_is_named(run, tmp_path, limit):
    with run("cluster.object_store_mb=1024", before=f"ulimit {limit}") as process:
        assert process.wait() == 3, process.output()
    assert f"`ulimit {limit[:2]}` allows" in process.output()
    assert "Traceback" not in process.output()


def test_a_full_spill_disk_is_named_and_the_weights_are_saved(run, tmp_path):
    large = ["source.producer.cells=1024", "cluster.object_store_mb=80", "replay.memory_mb=10"]
    with tempfile.TemporaryDirectory(dir="/tmp") as disk:
        mount = f"mount -t tmpfs -o size=100m none {disk}"
        with run(*large, before=mount, RAY_TMPDIR=disk) as process:
            summary = summary_of(process, tmp_path, 3)
    assert f"cannot spill to {disk}" in summary["reason"]
    assert "RAY_TMPDIR" in summary["reason"]
    assert list_checkpoints(tmp_path / "run")[0].name == f"step-{summary['training_steps']:06d}"


def test_full_shared_memory_is_named_and_the_weights_are_saved(run, tmp_path):
    growing = ["source.producer.cells=256", "replay.reservoir=5000"]
    with run(*growing, before="mount -t tmpfs -o size=700m none /dev/shm") as ours:
        wait_for_event("reduce/update", tmp_path / "run", ours)
        shared = Path(f"/proc/{ours.pid}/root/dev/shm")
        assert shared.stat().st_dev != Path("/dev/shm").stat().st_dev
        with suppress(OSError), (shared / "other").open("wb") as file:
            while file.write(bytes(2**20)):
                pass
        assert "/dev/shm on" in summary_of(ours, tmp_path, 3)["reason"]
    assert list_checkpoints(tmp_path / "run")


@pytest.mark.parametrize(
    ("victim", "name"),
    [("raylet", "raylet"), ("gcs_server", "head"), ("RuntimeEnv", "runtime environment agent")],
)
def test_a_dead_process_of_ray_is_named(run, tmp_path, victim, name):
    # Ray terminates a driver that is using the object store when the raylet dies.
    idle = ["source.producer.outputs=6", "source.producer.then_wait_s=300"]
    with run(*idle if victim == "raylet" else ()) as process:
        wait_for_event("reduce/update", tmp_path / "run", process)
        if victim == "raylet":
            time.sleep(5)  # for the few remaining steps
        if victim == "gcs_server":
            named(process, victim).suspend()
            wait_until(lambda: "Continuing it" in process.output(), process)
        named(process, victim).send_signal(signal.SIGKILL)
        summary = summary_of(process, tmp_path, 3)
    assert summary["reason"].startswith(f"ClusterLost: Ray's {name} ")
    assert bool(list_checkpoints(tmp_path / "run")) == (victim != "raylet")
