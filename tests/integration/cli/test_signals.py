"""SIGINT, SIGTERM, SIGUSR1 and SIGUSR2 stop a run with a checkpoint and exit code 130."""

import json
import os
import signal
import socket
import time
from contextlib import suppress

import psutil
import pytest
import ray

import billow
from learners.learner import TorchLearner
from tests.support.command_line import started, wait_for_event, wait_until
from tests.support.sources.foreign_series import config_for, write_series
from workflow.commands.cli.app import main
from workflow.state.liveness import run_status
from workflow.system.process.signals import STOPS
from workflow.system.processes import is_alive

ENDLESS = ("limits.steps_after_end=100000", "learners.count=1", "transforms.count=1")


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    folder = tmp_path_factory.mktemp("series")
    path = folder / "config.yaml"
    path.write_text(json.dumps(config_for(write_series(folder / "s.bp5", range(9)))))
    return path


def assert_checkpointed(folder, number):
    summary = billow.load_run(folder).summary
    assert (summary["status"], summary["signal"]) == ("stopped", number.name)
    facts = folder / f"checkpoints/step-{summary['training_steps']:06d}/checkpoint.json"
    assert json.loads(facts.read_text())["weights_digest"] == summary["weights_digest"]
    assert summary["restarts"] == summary["frames_lost"] == 0


@pytest.mark.medium
@pytest.mark.parametrize("number", STOPS, ids=lambda number: number.name)
def test_inline_and_the_handlers_are_restored(config, tmp_path, monkeypatch, number):
    backward = TorchLearner.backward

    def signalling(self, batch, out=None):
        if batch.step == 3:
            signal.raise_signal(number)
            signal.raise_signal(signal.SIGTERM)  # schedulers signal more than once
        return backward(self, batch, out)

    monkeypatch.setattr(TorchLearner, "backward", signalling)
    before = [signal.getsignal(n) for n in STOPS]
    assert main(["run", str(config), *ENDLESS, "--inline", "--out", str(tmp_path)]) == 130
    assert [signal.getsignal(n) for n in STOPS] == before
    assert_checkpointed(tmp_path, number)


@pytest.mark.medium
@pytest.mark.parametrize(
    "number",
    [
        signal.SIGTERM,
        *(
            pytest.param(n, marks=pytest.mark.slow)
            for n in (signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)
        ),
    ],
    ids=lambda number: number.name,
)
def test_on_ray_with_every_process_of_the_job_signalled(config, tmp_path, number):
    with started(tmp_path, "run", config, *ENDLESS, "--out", tmp_path / "run") as run:
        wait_for_event("reduce/update", tmp_path / "run", run)
        children = psutil.Process(run.pid).children(recursive=True)
        for pid in [run.pid, *(child.pid for child in children)]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        assert run.wait() == 130, run.output()
        assert "***" not in run.output()  # the head of a C++ stack
        deadline = time.monotonic() + 30
        while alive := [child for child in children if is_alive(child.pid)]:
            assert time.monotonic() < deadline, alive
            time.sleep(0.1)
    assert_checkpointed(tmp_path / "run", number)


@pytest.mark.slow
def test_while_waiting_for_resources(config, tmp_path, ray_session):
    address = ray.get_runtime_context().gcs_address
    options = ("--address", address, "cluster.gpus={learner: 64}", "--out", tmp_path / "run")
    with started(tmp_path, "run", config, *ENDLESS, *options) as run:
        wait_for_event("shard/join", tmp_path / "run", run)
        wait_until(lambda: run_status(tmp_path / "run", time.time()).state == "waiting", run)
        assert "64 GPUs (0 available)" in run_status(tmp_path / "run", time.time()).why
        run.send_signal(signal.SIGUSR1)
        assert run.wait() == 130, run.output()
    assert "by SIGUSR1, before training began" in run.output()


@pytest.mark.slow
def test_while_connecting_to_a_cluster_that_does_not_answer(config, tmp_path):
    environment = os.environ | {
        "RAY_AUTH_MODE": "disabled",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    }
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(120)
        options = ("--address", f"127.0.0.1:{silent.getsockname()[1]}", "--out", tmp_path / "run")
        with started(tmp_path, "run", config, *options, env=environment) as run, silent.accept()[0]:
            run.terminate()
            assert run.wait() == 130, run.output()


@pytest.mark.medium
def test_a_dead_page_server_is_reported_while_waiting_for_a_stream(config, tmp_path):
    absent = f"source.contact={tmp_path}/absent.sst"
    with started(
        tmp_path, "run", config, absent, "--inline", "--page", "--out", tmp_path / "run"
    ) as run:
        wait_for_event("shard/join", tmp_path / "run", run)
        (server,) = psutil.Process(run.pid).children()
        server.kill()
        wait_until(lambda: "The page server was killed by signal 9" in run.output(), run)
        assert not (tmp_path / "run/page.url").exists()
        run.terminate()
        assert run.wait() == 130, run.output()
