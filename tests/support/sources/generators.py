"""Simulations that are Python generators."""

import os
import random
import signal
import sys
from pathlib import Path

import numpy as np


def ramp(a, seed, outputs=6, cells=4, faults=None, noise=0.0):
    """Yield 100 a + step in one reused array. A file `faults`/a makes step 3 fail once."""
    u, fault = np.zeros(cells), Path(faults or "", f"{a:g}")
    offset = noise * np.random.default_rng().random()
    for step in range(outputs):
        if faults and step == 3 and fault.exists():
            how = fault.read_text()
            fault.unlink()
            if how == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            raise ArithmeticError("unstable")
        u[:] = 100 * a + step + offset + np.arange(cells) / cells
        yield {"u": u}


def given(outputs):
    """Yield the outputs, with their lists as arrays."""
    for output in outputs:
        listed = isinstance(output, dict)
        yield (
            {k: np.array(v) if isinstance(v, list) else v for k, v in output.items()}
            if listed
            else output
        )


def drawing(seed, reseed):
    """Draw from the global generators, with PyTorch's modes changed."""
    import torch

    if reseed:
        np.random.seed(seed)
    torch.set_default_dtype(torch.float64)
    with torch.no_grad():
        for _ in range(3):
            drawn = [np.random.randn(), random.random(), torch.rand(()).item()]
            yield {"u": torch.tensor(drawn), "grad": torch.is_grad_enabled()}


def described(seed):
    for step in range(10, 14, 2):
        position = np.array([[-5.0, 0.5], [7.0, 0.25]]) + step
        yield {
            "step": step,
            "dt": 0.25,
            "spacing": (2.0, 3.0),
            "units": {"u": "m/s"},
            "u": np.full((2, 3), seed),
            "inflow": np.float32(step),
            "particles": {"e": {"position": position}},
        }


RUNNING = set()  # an entry for each generator `tracked` that has not cleaned up


def tracked(a, fails_to_close=False):
    entry = object()
    RUNNING.add(entry)
    try:
        yield from ramp(a, 0, outputs=40)
    finally:
        RUNNING.remove(entry)
        if fails_to_close:
            raise OSError("cannot clean up")


def changing(seed, cells=4):
    """Changes one array in place. Times, parameters, types and records vary between outputs."""
    u = np.zeros((2, cells), np.float32)
    for step in range(40):
        u += np.random.rand(*u.shape) * 1.5**step
        output = {"u": u, "time": 0.1 * step**2, "step": 3 * step, "spacing": (0.5, 0.25)}
        if step % 7 != 5:
            output["v"] = u.astype(np.float64 if step % 11 == 9 else np.float32) - seed
        if step % 3:
            output["inflow"] = step / 2
        yield output


def origin(seed, folder):
    """Notes the command of its process, which a fork inherits from its server."""
    Path(folder, f"origin-{seed}").write_text(" ".join(sys.orig_argv))
    yield from ramp(1, seed)
