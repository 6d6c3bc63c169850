"""An ensemble of heat equations: killed members, memory, and error on the held-out members.

A network maps (diffusivity, position, time) to the temperature field. The offline peer is a plain
PyTorch loop over the shuffled outputs of the same members, with the same initial weights,
optimizer, schedule, batch size and number of steps.
"""

from __future__ import annotations

import os
import signal
import tempfile
from collections import defaultdict
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import torch
from torch import nn

from benchmarks.common.rows import row, show
from benchmarks.pipeline.heat import CELLS, OUTPUTS, Heat
from workflow.data.types import Array, Hosting
from workflow.driver.checkpoints import resume
from workflow.driver.launch import launch, load_plan
from workflow.state.journal_reader import JournalTail

BATCH, RATE, EVERY, STEPS_PER_SAMPLE = 32, 0.01, 5, 2
KILL_EVERY = 20  # members


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Use 200 members and four seeds, or 40 members and one seed."""
    members, seeds = (40, 1) if quick else (200, 4)
    rows = [*faults(members), *accuracy(members, seeds)]
    show(f"Ensemble of {members} heat equations", rows, 2)
    return rows


def network(seed: int) -> nn.Module:
    """Return the surrogate, with weights that depend only on the seed."""
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        hidden = [nn.Linear(3, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU()]
        return nn.Sequential(*hidden, nn.Linear(64, CELLS**2), nn.Unflatten(1, (1, CELLS, CELLS)))


def _config(members: int, seed: int) -> dict[str, Any]:
    samples = (members - members // EVERY) * OUTPUTS
    ranges = {"alpha": {"min": 0.005, "max": 0.24}, "x": {"min": 3, "max": 13}}
    return {
        "name": "ensemble",
        "seed": seed,
        "source": {
            "producer": {"use": "benchmarks.pipeline.heat:Heat"},
            "ensemble": {"parameters": ranges, "members": members},
        },
        "transforms": {
            "count": 1,
            "chain": [
                {"use": "transforms.fields:Channels", "records": ["u"]},
                {"use": "transforms.fields:Parameters", "time": True},
            ],
        },
        "validation": {"every": EVERY, "evaluate_every": 500},
        "replay": {
            "batch_size": BATCH,
            "reservoir": samples // 2,
            "replay_fraction": 0.9,
            "batches_per_sample": STEPS_PER_SAMPLE,
        },
        "learners": {
            "count": 1,
            "checkpoint_every": 1000,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": f"{__name__}:network", "seed": seed},
            },
            "optimizer": {"use": "torch.optim:Adam", "lr": RATE},
            "schedule": {
                "use": "torch.optim.lr_scheduler:CosineAnnealingLR",
                "T_max": samples * STEPS_PER_SAMPLE,
            },
        },
    }


def faults(members: int) -> list[dict[str, Any]]:
    """Run on Ray with one process per member, and send SIGKILL to some while they stream."""
    pids: dict[int, int] = {}
    lasting = {os.getpid()}  # the driver, the multiplexer and the actors
    memory: list[float] = []

    def watch() -> None:
        for event in tail.each():
            name = event["event"]
            if name == "producer/start" or (name.endswith("/join") and "pid" in event):
                lasting.add(event["pid"])
            elif name == "ensemble/member" and event["state"] == "running":
                pids[event["member"]] = event["process"]
                memory.append(sum(psutil.Process(p).memory_info().rss for p in lasting) / 2**20)
            elif (
                name == "ensemble/output"
                and event["position"] == 1
                and event["member"] % KILL_EVERY == KILL_EVERY // 2
            ):
                with suppress(ProcessLookupError):  # the member may have finished meanwhile
                    os.kill(pids[event["member"]], signal.SIGKILL)

    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        tail = JournalTail(Path(folder))
        _, summary = launch(
            _config(members, 0), out=folder, inline=False, observer=lambda *_: nullcontext(watch)
        )
    if summary["status"] != "ended" or not summary["ledger_closed"]:
        raise RuntimeError(f"The run failed: {summary['reason']}")
    return [
        row("members completed", "1", summary["ensemble"]["done"]),
        row("members killed and retried", "1", summary["ensemble"]["retries"]),
        row("outputs received", "1", summary["frames_seen"], "expected", members * OUTPUTS),
        row("memory at the last member", "MiB", memory[-1], "halfway", memory[len(memory) // 2]),
        row("whole run", "s", summary["wall_s"]),
    ]


def accuracy(members: int, seeds: int) -> list[dict[str, Any]]:
    """Compare Sobol with offline training, inline."""
    torch.set_num_threads(1)
    errors = defaultdict(list)
    for seed in range(seeds):
        config = _config(members, seed)
        steps = config["learners"]["schedule"]["T_max"]
        keep_all = f"replay.reservoir={members * OUTPUTS}"
        cases = {
            "half of the samples in replay": [],
            "half of the steps after the end": [
                keep_all,
                f"replay.batches_per_sample={STEPS_PER_SAMPLE / 2}",
                f"limits.steps_after_end={steps // 2}",
            ],
            "90 % of the steps after the end": [
                keep_all,
                "replay.replay_fraction=1",
                f"replay.batches_per_sample={STEPS_PER_SAMPLE / 10}",
                f"limits.steps_after_end={steps * 9 // 10}",
            ],
            "Sobol": [keep_all],  # last: the offline peer takes its members and steps
        }
        for case, overrides in cases.items():
            with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
                _, summary = launch(config, *overrides, out=folder, inline=True)
                saved = resume.find(Path(folder))
            x, y = _data(summary, held_out=True)
            errors[case].append(_error(_predict(config, saved, x), y))
        errors["offline"].append(_error(_offline(config, summary, x), y))
        print(f"seed {seed}:", ", ".join(f"{case} {e[-1]:.2f} %" for case, e in errors.items()))
    means = {case: float(np.mean(values)) for case, values in errors.items()}
    offline = means.pop("offline")
    return [row(f"error, {case}", "%", error, "offline", offline) for case, error in means.items()]


def _data(summary: dict[str, Any], *, held_out: bool) -> tuple[Array, Array]:
    """Recompute the inputs and fields of a run's training or held-out members."""
    x, y = [], []
    for member in summary["ensemble"]["members"]:
        if member["held_out"] == held_out:
            heat = Heat(**member["parameters"])
            for (frame,) in heat.iterations(0, hosting=Hosting.INLINE):
                x.append([heat.alpha, heat.x, frame.time_s])
                y.append(frame.arrays["u"][None])
    return np.array(x, np.float32), np.array(y, np.float32)


def _error(predicted: Array, true: Array) -> float:
    """Return the RMS error in % of the standard deviation."""
    return 100 * float(np.sqrt(np.square(predicted - true).mean() / true.var()))


def _predict(config: dict[str, Any], saved: resume.LoadedCheckpoint, x: Array) -> Array:
    net, normaliser = network(0), load_plan(config).normaliser
    assert normaliser is not None
    net.load_state_dict({n: torch.tensor(saved.state[f"weights/{n}"]) for n in net.state_dict()})
    output = net(torch.tensor(normaliser.normalise("input", x, saved.moments)))
    return normaliser.denormalise("target", output.detach().numpy(), saved.moments)


def _offline(config: dict[str, Any], summary: dict[str, Any], at: Array) -> Array:
    x, y = map(torch.tensor, _data(summary, held_out=False))
    inputs, targets = (x - x.mean(0)) / x.std(0), (y - y.mean()) / y.std()
    net, steps = network(config["seed"]), summary["training_steps"]
    optimizer = torch.optim.Adam(net.parameters(), lr=RATE)
    period = config["learners"]["schedule"]["T_max"]
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, period)
    rng = np.random.default_rng(config["seed"])
    order = np.concatenate([rng.permutation(len(x)) for _ in range(steps * BATCH // len(x) + 1)])
    for rows in order[: steps * BATCH].reshape(steps, BATCH):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.mse_loss(net(inputs[rows]), targets[rows]))
        optimizer.step()
        schedule.step()
    output = net((torch.tensor(at) - x.mean(0)) / x.std(0)) * y.std() + y.mean()
    return np.asarray(output.detach())
