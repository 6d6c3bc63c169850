"""`timeout` and batch schedulers signal every process of a job. No helper may die of that."""

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest

from tests.support import stream_kit as kit
from workflow import streams
from workflow.commands.inference.output import Output
from workflow.data.types import StreamState
from workflow.streams.writers.arrays import Writer
from workflow.system.process.helper import HelperProcess
from workflow.system.process.signals import STOPS
from workflow.system.processes import python_environment


@pytest.fixture
def signalled(monkeypatch):
    """Send every stop signal to each helper as it starts, and before each call. List them."""
    helpers = set()
    start, deliver = HelperProcess._start, HelperProcess.deliver

    def start_and_signal(helper, *arguments):
        process = start(helper, *arguments)
        for number in STOPS:
            process.send_signal(number)
        return process

    def signal_and_deliver(helper, call):
        helpers.add(helper.pid)
        for number in STOPS:
            os.kill(helper.pid, number)
        deliver(helper, call)

    monkeypatch.setattr(HelperProcess, "_start", start_and_signal)
    monkeypatch.setattr(HelperProcess, "deliver", signal_and_deliver)
    return helpers


def write_queued(path):
    pressure = streams.Backpressure(on_full="drop_oldest", queue=9)
    with streams.open_writer("sst", path, kit.series(), pressure=pressure) as writer:
        for step in range(3):
            writer.put(kit.frames(step))


def write_arrays(path):
    with Writer(path) as writer:
        for step in range(3):
            writer.write(step, {"u": np.zeros(4)})


def write_predictions(path):
    with Output(path, {}, 1, lambda: False) as output:
        for _ in range(3):
            output.put({"u": np.zeros(4)})


@pytest.mark.medium
@pytest.mark.parametrize("write", [write_queued, write_arrays, write_predictions])
def test_the_helpers_of_a_writer_and_its_reader_survive(tmp_path, signalled, write):
    path = tmp_path / "s.sst"
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write, path)
        with closing(streams.open_reader("sst", path, name="s", apart=True)) as reader:
            assert [iteration for iteration, *_ in kit.collect(reader)] == [0, 1, 2]
        writing.result()
    assert reader.state() is StreamState.ENDED
    assert len(signalled) == 2


def test_the_helpers_that_read_files_survive(tmp_path, signalled):
    write_arrays(tmp_path / "a.bp5")
    kit.convert(tmp_path / "a.bp5", tmp_path / "a.h5")
    for name in ("a.bp5", "a.h5"):
        assert streams.describe(tmp_path / name).iterations == (0, 1, 2)
    assert len(signalled) == 2


@pytest.mark.slow
def test_stopping_a_simulation_with_a_queue_ends_its_stream(tmp_path):
    flow = {"use": "producers.flow:VortexFlow", "grid": [16, 32], "last_step": 3000, "pace_s": 0.05}
    config = {
        "source": {"producer": flow, "stream": {"on_full": "drop_oldest"}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "learners": {
            "model": {"use": "learners.mixture:CloudMixture", "points": 32, "features": 3},
            "optimizer": {"use": "torch.optim:Adam"},
        },
    }
    (tmp_path / "c.yaml").write_text(json.dumps(config))
    command = [sys.executable, "-m", "billow", "simulate", "c.yaml", "--stream", "s.sst"]
    options = {"cwd": tmp_path, "env": python_environment(), "start_new_session": True}
    with subprocess.Popen(command, **options) as simulation:
        try:
            with closing(streams.open_reader("sst", tmp_path / "s.sst", name="s")) as reader:
                kit.wait_for(reader.poll, "iteration").release()
                os.killpg(simulation.pid, signal.SIGTERM)
                kit.collect(reader)
            assert (simulation.wait(kit.PATIENCE_S), reader.state()) == (130, StreamState.ENDED)
        finally:
            simulation.kill()
