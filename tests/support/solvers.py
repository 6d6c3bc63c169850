"""Solvers whose pace a test controls, and a small run for their stream `state.sst`.

A solver computes for as long as the file `hold-N` exists before output N. It creates `at-N` when it
gets there, and saves a value of its final state in `result`. If `handles-signals` exists, the
Writer's solver answers SIGTERM with the file `restart`.
"""

import json
import os
import sys
import time
from pathlib import Path

from torch import nn

from tests.support.command_line import started
from workflow.system.processes import python_environment

OUTPUTS = 40
WRITER = f"""
import os, pathlib, signal, time
import billow, numpy as np

stops = []
if os.path.exists("handles-signals"):
    signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
y, x = np.indices((20, 28))
T = 300 + 20 * np.sin(2 * np.pi * x / 28) + 10 * np.cos(4 * np.pi * y / 20)
while os.path.exists("hold-open"):
    time.sleep(0.02)
with billow.Writer("state.sst") as writer:
    for output in range({OUTPUTS}):
        pathlib.Path(f"at-{{output}}").touch()
        while os.path.exists(f"hold-{{output}}"):
            time.sleep(0.02)
        writer.write(output, {{"T": T}})
        T = 0.5 * (T + np.roll(T, 1, 1))
        if stops:
            pathlib.Path("restart").touch()
            break
pathlib.Path("result").write_text(repr(T[0, 0]))
"""
CONFIG = {
    "source": {"contact": "state.sst"},
    "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["T"]}]},
    "replay": {"batch_size": 2, "batches_per_sample": 1},
    "validation": {"evaluate_every": 5},
    "diagnosis": {"enabled": False},
    "learners": {
        "count": 1,
        "model": {
            "use": "learners.supervised:Supervised",
            "network": {"use": f"{__name__}:Network"},
        },
        "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
    },
}


class Network(nn.PReLU):
    """Trains slowly while the file `slow` exists, and fails once `fail` does."""

    def __init__(self):
        super().__init__()

    def forward(self, x):
        if self.training and os.path.exists("fail"):
            raise RuntimeError("a bug in the user's code")
        if self.training and os.path.exists("slow"):
            time.sleep(0.2)
        return super().forward(x)


def write_config(folder):
    (folder / "run.yaml").write_text(json.dumps(CONFIG))


def start_in(folder, name, *arguments, **options):
    """Start Billow, or another `command`, in a folder. Its output goes to the subfolder `name`."""
    (folder / name).mkdir(exist_ok=True)
    options.setdefault("env", python_environment())
    return started(folder / name, *arguments, cwd=folder, **options)


def start_writer(folder, stream="state.sst", **how):
    script = WRITER.replace("state.sst", stream)
    return start_in(folder, "solver", command=[sys.executable, "-c", script], **how)


def paced_example(source: Path) -> str:
    """Return the C++ example with the same controls as `WRITER`."""
    hold = """
        std::ofstream("at-" + std::to_string(step / 5));
        while (std::ifstream("hold-" + std::to_string(step / 5))) usleep(20000);
        output.BeginStep();"""
    save = 'if (rank == 0) std::ofstream("result") << std::hexfloat << T[NX];\n  MPI_Finalize();'
    text = source.read_text().replace("output.BeginStep();", hold).replace("MPI_Finalize();", save)
    return f"#include <unistd.h>\n#include <fstream>\n{text}"
