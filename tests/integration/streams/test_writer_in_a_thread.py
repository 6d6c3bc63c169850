"""A `Writer` and its reader can be threads of one process.

Each case runs in a process of its own, because a failure freezes the interpreter.
"""

import subprocess
import sys

import pytest

from workflow.system.processes import python_environment

RUN = """
import sys, threading, numpy as np, billow
config = {
    "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
    "learners": {
        "count": 1,
        "optimizer": {"use": "torch.optim:Adam"},
        "model": {"use": "learners.supervised:Supervised", "network": {"use": "torch.nn:PReLU"}},
    },
}
def simulate(path="live.sst"):
    with billow.Writer(path) as writer:
        for i in range(30):
            writer.write(i, {"u": np.sin(np.arange(32) / 5 + i / 10)})
def train(path="live.sst", inline=sys.argv[2] == "inline"):
    run = billow.run(config, f"source.contact={path}", inline=inline, out=path + ".run")
    results.append((run.summary["status"], run.summary["frames_seen"], run.summary["loss_last"]))
results = []
first, second = (simulate, train) if sys.argv[1] == "writer" else (train, simulate)
thread = threading.Thread(target=first, daemon=True)
thread.start()
second()
thread.join()
simulate("file.bp5")
train("file.bp5", inline=True)
assert results[0] == results[1] and results[0][:2] == ("ended", 30), results
"""
ERRORS = """
import threading, numpy as np, billow, pytest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tests.integration.streams.test_array_writer import read

def simulate():
    with ThreadPoolExecutor() as pool:  # the writer outlives the thread that opened it
        writer = pool.submit(billow.Writer, "a.sst").result()
    with pytest.raises(billow.StreamError, match="already has a running writer"):
        billow.Writer("a.sst")
    u = np.zeros((300, 300))
    with pytest.raises(ZeroDivisionError), writer:
        for step in range(6):
            writer.write(step, {"u": u})
            u += 1
            with pytest.raises(billow.DataError, match="must not change"):
                writer.write(step + 1, {"u": u.astype(int)})
        1 / 0

with ThreadPoolExecutor() as pool:
    done = pool.submit(simulate)
    frames, state = read(Path("a.sst"))
    done.result()
assert [frame.arrays["u"].mean() for frame in frames] == list(range(6))
assert state.name == "PRODUCER_LOST"
"""


def execute(folder, *words):
    command = [sys.executable, "-c", *words]
    subprocess.run(command, cwd=folder, env=python_environment(), check=True, timeout=240)


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["inline", "ray"])
@pytest.mark.parametrize("in_thread", ["writer", "run"])
def test_a_run_in_the_same_process_trains_as_on_a_file(tmp_path, in_thread, executor):
    execute(tmp_path, RUN, in_thread, executor)


@pytest.mark.medium
def test_errors_reach_the_simulation_and_the_reader(tmp_path):
    execute(tmp_path, ERRORS)
