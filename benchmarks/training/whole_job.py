"""A whole run on frames from a file, beside PyTorch DDP with the frames in memory.

Both have two one-thread workers and fused AdamW, and normalise each batch. Billow also validates
and writes checkpoints, as it does by default. Steps are timed from step 20 on, pauses included.
Memory is the peak of the proportional set sizes of all processes.

A further run measures the pause for a checkpoint: how much later the step after one starts than the
step after a mere validation. Its peer is a copy of the weights and the optimizer's state. The run
also shows all the time that a checkpoint adds, as its files are written on the learners' cores.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import torch
import torch.distributed as dist
from torch import Tensor, nn

import billow
from benchmarks.common.processes import ROOT
from benchmarks.common.rows import row, show, timed
from workflow.data.types import Array
from workflow.state.journal import read_journal

HERE = "benchmarks.training.whole_job"
WARM_UP = 20  # steps
PAUSE_STEPS = 20  # between validations when pauses are measured; every second has a checkpoint
SAMPLE_S = 3.0  # between measurements of memory, which pause the processes


class Case(NamedTuple):
    shape: tuple[int, ...]  # of a frame: (channels, *grid)
    frames: int
    batch: int
    steps: int
    batches_per_sample: float = 0.5


class Result(NamedTuple):
    step_ms: float
    memory_gb: float


CASES = {
    "tiny": Case((1, 128), 200, 16, 3000),
    "medium": Case((1, 1024), 100, 4, 420),
    "wide": Case((1, 1024), 100, 4, 220),
    "feed": Case((4, 256, 256), 100, 16, 220, batches_per_sample=12),
}
WIDTHS = {"medium": 1155, "wide": 6144}


class Gain(nn.Module):
    """Scales the first row of each channel."""

    def __init__(self) -> None:
        super().__init__()
        self.gain = nn.Parameter(torch.ones(1))

    def forward(self, x: Tensor) -> Tensor:
        return (self.gain * x[..., :1, :]).expand_as(x)


def network(case: str) -> nn.Module:
    """Return an almost free network, or one with 1,500, 3.7 million or 50 million parameters."""
    if case == "feed":
        return Gain()
    width = WIDTHS.get(case)
    a, b, c = (
        [nn.Linear(*sizes) for sizes in ((1024, width), (width, width), (width, 1024))]
        if width
        else [nn.Conv1d(*sizes, 5, padding=2) for sizes in ((1, 16), (16, 16), (16, 1))]
    )
    return nn.Sequential(a, nn.GELU(), b, nn.GELU(), c)


def timed_network(case: str, log: str) -> nn.Module:
    """Return a `network` that appends its process and the time to a file when a step starts."""

    def note_start(module: nn.Module, inputs: object) -> None:
        if module.training and torch.is_grad_enabled():
            with Path(log).open("a") as file:
                file.write(f"{os.getpid()} {time.time()}\n")

    built = network(case)
    built.register_forward_pre_hook(note_start)
    return built


def first_row_error(output: Tensor, target: Tensor) -> Tensor:
    return (output[..., 0, :] - target[..., 0, :]).square().mean()


def frames(case: str) -> Array:
    first = np.random.default_rng(0).standard_normal(CASES[case].shape, np.float32)
    return np.stack([np.roll(first, i, -1) for i in range(CASES[case].frames)])


def draw_batch(data: Tensor, size: int) -> list[Tensor]:
    """Return normalised inputs and targets."""
    rows = torch.randint(len(data) - 1, (size,))
    return [data[some].sub_(0.1).mul_(0.9) for some in (rows, rows + 1)]


def ddp_worker(
    rank: int, case: str, steps: int, folder: Path, ranks: int = 2, interface: str = "lo"
) -> None:
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = interface
    meeting = f"file://{folder}/meet"
    dist.init_process_group("gloo", init_method=meeting, rank=rank, world_size=ranks)
    data, times = torch.from_numpy(frames(case)), []
    model = nn.parallel.DistributedDataParallel(network(case), gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    loss: Any = first_row_error if case == "feed" else nn.functional.mse_loss
    for _ in range(steps):
        inputs, targets = draw_batch(data, CASES[case].batch)
        optimizer.zero_grad()
        loss(model(inputs), targets).backward()
        optimizer.step()
        times.append(time.time())
    if rank == 0:
        (folder / "ddp.json").write_text(json.dumps(times))
    dist.barrier()
    os._exit(0)  # Gloo's threads sometimes abort an ordinary exit


def write_config(folder: Path, case: str, steps: int) -> Path:
    """Write the frames of a case, and the config that trains on them."""
    sizes = CASES[case]
    names = [f"u{i}" for i in range(sizes.shape[0])]
    with billow.Writer(folder / "data.bp5") as writer:
        for i, frame in enumerate(frames(case)):
            writer.write(i, dict(zip(names, frame, strict=True)))
    model = {"network": {"use": f"{HERE}:network", "case": case}}
    model |= {"loss": {"use": f"{HERE}:first_row_error"}} if case == "feed" else {}
    config = {
        "source": {"contact": str(folder / "data.bp5")},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": names}]},
        "replay": {
            "batch_size": sizes.batch,
            "reservoir": sizes.frames,
            "batches_per_sample": sizes.batches_per_sample,
        },
        "learners": {
            "count": 2,
            "model": {"use": "learners.supervised:Supervised", **model},
            "optimizer": {"use": "torch.optim:AdamW", "lr": 1e-4},
        },
        "limits": {"steps_after_end": steps, "max_steps": steps},
    }
    (folder / "c.yaml").write_text(json.dumps(config))
    return folder / "c.yaml"


def step_ms(times: Sequence[float], warm_up: int = WARM_UP) -> float:
    return 1e3 * (times[-1] - times[warm_up - 1]) / (len(times) - warm_up)


def peak_gb(*words: object) -> float:
    """Run a Python module, and return the peak memory of its processes."""
    command, peak = [sys.executable, "-m", *map(str, words)], 0
    with psutil.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(psutil.Error):  # one has just exited, or the wait is over
                family = [process, *process.children(recursive=True)]
                peak = max(peak, sum(one.memory_full_info().pss for one in family))
                process.wait(SAMPLE_S)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return peak / 1e9


def update_times(folder: Path) -> list[float]:
    updates = (e for e in read_journal(folder) if e["event"] == "reduce/update")
    return sorted({event["step"]: event["t"] for event in updates}.values())


def checkpoint_ms(case: str, checkpoints: int) -> tuple[float, float]:
    """Return the medians of a checkpoint's pause, and of all the time that it adds.

    A first one, which allocates memory, is omitted.
    """
    every = 2 * PAUSE_STEPS
    steps = every * (checkpoints + 1) + PAUSE_STEPS
    with tempfile.TemporaryDirectory() as name:
        log = Path(name) / "starts.txt"
        logging = {"use": f"{HERE}:timed_network", "case": case, "log": str(log)}
        settings = [
            f"learners.checkpoint_every={every}",
            f"validation.evaluate_every={PAUSE_STEPS}",
            f"learners.model.network={json.dumps(logging)}",
        ]
        words = ["run", str(write_config(Path(name), case, steps)), *settings, "--out", f"{name}/r"]
        command = [sys.executable, "-m", "billow", *words]
        subprocess.run(command, cwd=ROOT, stdout=subprocess.DEVNULL, check=True)
        pids, times = np.loadtxt(log).T
    learners = [pid for pid in set(pids) if np.sum(pids == pid) >= steps]
    starts = np.max([times[pids == pid][-steps:] for pid in learners], axis=0)
    intervals = np.diff(starts)[every + PAUSE_STEPS - 1 :].reshape(-1, 2, PAUSE_STEPS)
    after_validation, after_checkpoint = intervals[:, 0], intervals[:, 1]
    pause = np.median(after_checkpoint[:, 0]) - np.median(after_validation[:, 0])
    added = np.median(after_checkpoint.sum(axis=1)) - np.median(after_validation.sum(axis=1))
    return 1e3 * float(pause), 1e3 * float(added)


def state_copy_ms(case: str) -> float:
    """Return the median time to copy the weights and the two moments of AdamW to new memory."""
    state = [p.detach().numpy().copy() for p in network(case).parameters() for _ in range(3)]
    copies: list[Array] = []
    times = [timed(lambda: copies.extend(map(np.copy, state))) for _ in range(3)]
    return 1e3 * statistics.median(times)


def compare(case: str, steps: int) -> tuple[Result, Result]:
    """Return the results of Billow and of DDP."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        ours_gb = peak_gb("billow", "run", write_config(folder, case, steps), "--out", folder / "r")
        ours = update_times(folder / "r")
        assert len(ours) == steps
        theirs_gb = peak_gb(HERE, case, steps, folder)
        theirs = json.loads((folder / "ddp.json").read_text())
    return Result(step_ms(ours), ours_gb), Result(step_ms(theirs), theirs_gb)


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return medians of three rounds for three networks, or one round for the smaller two."""
    rows = []
    for case in ("tiny", "medium") if quick else ("tiny", "medium", "wide"):
        steps = CASES[case].steps
        rounds = [compare(case, steps) for _ in range(1 if quick else 3)]
        for i, unit in enumerate(("ms per step", "GB")):
            ours, theirs = (statistics.median(pair[j][i] for pair in rounds) for j in range(2))
            rows.append(row(case, unit, ours, "PyTorch DDP", theirs))
        pause_ms, added_ms = checkpoint_ms(case, checkpoints=3)
        rows.append(row(case, "ms of pause per checkpoint", pause_ms, "copy", state_copy_ms(case)))
        rows.append(row(case, "ms in all per checkpoint", added_ms))
    show("Whole job", rows, 2)
    return rows


if __name__ == "__main__":
    given = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
    torch.multiprocessing.spawn(ddp_worker, given, nprocs=2)  # type: ignore[attr-defined, no-untyped-call]
