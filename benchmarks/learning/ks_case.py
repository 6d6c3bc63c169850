"""The jobs of `billow bench ks`: python -m benchmarks.learning.ks_case JOB JSON.

All simulate the Kuramoto-Sivashinsky equation, train the same network, and save it. The jobs
`billow` and `offline` have the same optimizer and steps, and `untuned` has those settings that
`billow init` writes. This module does not import Billow, so that the offline job does not pay
for that.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from benchmarks.learning.ks_solver import FRAMES, trajectory

MEMBERS, STEPS, BATCH = 12, 1500, 16


def simulate(seeds: Sequence[int], frames: int = FRAMES) -> NDArray[np.float32]:
    """Return the trajectories of some seeds, (seeds, frames, 1, cells)."""
    return np.array([[output["u"][None] for output in trajectory(s, frames)] for s in seeds])


class Network(nn.Module):
    """Three periodic convolutions that predict the change of (rows, 1, cells)."""

    def __init__(self) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        for inputs in (1, 16, 16):
            layers += [nn.Conv1d(inputs, 16, 5, padding=2, padding_mode="circular"), nn.GELU()]
        self.body = nn.Sequential(*layers, nn.Conv1d(16, 1, 1))

    def forward(self, u: Tensor) -> Any:
        return u + self.body(u)


def config(seed: int, unroll: int, lr: float) -> dict[str, Any]:
    """Return a config with generators as members, rare validations and one checkpoint."""
    here = "benchmarks.learning.ks_case"
    return {
        "name": "ks",
        "seed": seed,
        "source": {"producer": {"use": f"{here}:trajectory"}, "ensemble": {"members": MEMBERS}},
        "transforms": {
            "chain": [{"use": "transforms.fields:NextStep", "records": ["u"], "unroll": unroll}]
        },
        "validation": {"evaluate_every": 500},
        "replay": {
            "batch_size": BATCH,
            "recent": 1,
            "reservoir": MEMBERS * FRAMES,
            "replay_fraction": 1.0,
            "batches_per_sample": 0.1,
        },
        "learners": {
            "count": 1,
            "checkpoint_every": STEPS,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": f"{here}:Network"},
            },
            "optimizer": {"use": "torch.optim:Adam", "lr": lr},
            "schedule": {"use": "torch.optim.lr_scheduler:CosineAnnealingLR", "T_max": STEPS},
        },
        "limits": {"steps_after_end": STEPS, "max_steps": STEPS},
    }


def job_config(seed: int, unroll: int, lr: float) -> dict[str, Any]:
    """Return that of Billow's job, with separate programs, and default validation and saving."""
    settings = config(seed, unroll, lr)
    command = [sys.executable, "-m", trajectory.__module__, "{seed}"]
    settings["source"] = {"ensemble": {"command": command, "members": MEMBERS}}
    del settings["validation"], settings["learners"]["checkpoint_every"]
    return settings


def with_billow(out: str, seed: int, unroll: int, lr: float) -> None:
    """Train while the members run, and leave a run folder."""
    import billow

    billow.run(job_config(seed, unroll, lr), out=out, inline=True)


def untuned(out: str, seed: int, unroll: int, steps: int, checkpoint_every: int) -> None:
    """Like `with_billow`, with the optimizer, schedule, loss, noise and average of `init`."""
    import yaml

    import billow
    from workflow.commands.suggestion.config_text import render_block

    settings = job_config(seed, unroll, lr=0.0)
    learners = settings["learners"]
    learners |= yaml.safe_load(render_block("optimizer"))
    learners["model"] |= yaml.safe_load(render_block("loss") + render_block("noise"))
    learners |= {"checkpoint_every": checkpoint_every, "keep_checkpoints": STEPS}
    billow.run(settings, f"limits.max_steps={steps}", out=out, inline=True)


def offline(out: str, seed: int, unroll: int, lr: float, members: Sequence[int]) -> None:
    """Simulate the members with these seeds, train on shuffled epochs, and save the weights."""
    torch.manual_seed(seed)
    network, data = Network(), torch.tensor(simulate(members))
    mean, std = data.mean(), data.std()
    data, starts = (data - mean) / std, FRAMES - unroll
    optimizer = torch.optim.Adam(network.parameters(), lr=lr, fused=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    count = len(data) * starts
    order = torch.cat([torch.randperm(count) for _ in range(STEPS * BATCH // count + 1)])
    for rows in order[: STEPS * BATCH].reshape(STEPS, BATCH):
        member, start = rows // starts, rows % starts
        u, loss = data[member, start], torch.zeros(())
        for step in range(1, unroll + 1):
            u = network(u)
            loss = loss + nn.functional.mse_loss(u, data[member, start + step]) / unroll
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
        schedule.step()
    torch.save({"weights": network.state_dict(), "mean": mean, "std": std}, out)


if __name__ == "__main__":
    torch.set_num_threads(1)
    jobs: dict[str, Any] = {"billow": with_billow, "untuned": untuned, "offline": offline}
    jobs[sys.argv[1]](**json.loads(sys.argv[2]))
