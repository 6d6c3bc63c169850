"""A field that drifts along a periodic x, and spreads between two walls in y."""

import numpy as np
import torch
from torch import nn

import billow

GRID = (48, 56)


def advance(u):
    """Three cells take part along each axis. The sum is conserved."""
    padded = np.pad(u, [(0, 0)] * (u.ndim - 2) + [(1, 1), (0, 0)], "edge")
    u = u + 0.01 * (padded[..., 2:, :] - 2 * u + padded[..., :-2, :])
    return 0.02 * u + 0.98 * np.roll(u, 1, -1)


def frames(count, grid=GRID, seed=0):
    rng, (y, x) = np.random.default_rng(seed), np.ogrid[: grid[0], : grid[1]]
    u = 3 + y / grid[0]
    for mode in range(1, 5):
        across = np.cos(np.pi * (y + 0.5) * (grid[0] // 20 + mode) / grid[0])
        u = u + across * np.sin(2 * np.pi * x * (grid[1] // 20 + mode) / grid[1] + 7 * rng.random())
    found = [u]
    while len(found) < count:
        found.append(advance(found[-1]))
    return np.array(found, np.float32)


def simulate(outputs=80, grid=GRID):
    for u in frames(outputs, grid):
        yield {"u": u}


class Stencil(nn.Module):
    """The exact step, in which the drift is `error` too fast."""

    traits = billow.NetworkTraits(reach=1, periodic=[False, True])

    def __init__(self, error=0.0):
        super().__init__()
        self.error = nn.Parameter(torch.tensor(error))

    def forward(self, u):
        padded = nn.functional.pad(u, (0, 0, 1, 1), "replicate")
        u = u + 0.01 * (padded[..., 2:, :] - 2 * u + padded[..., :-2, :])
        return (0.02 - self.error) * u + (0.98 + self.error) * u.roll(1, -1)


def config(error=0.0, *, outputs=80, grid=GRID, unroll=3, size=16, rate=0.0, **model):
    window = {"use": "transforms.fields:NextStep", "records": ["u"], "unroll": unroll}
    network = {"use": f"{__name__}:Stencil", "error": error}
    return {
        "source": {"producer": {"use": f"{__name__}:simulate", "outputs": outputs, "grid": grid}},
        "transforms": {"count": 1, "chain": [window]},
        "validation": {"every": 8},
        "replay": {
            "batch_size": 4,
            "batches_per_sample": 1,
            "augment": [{"use": "transforms.fields:Patch", "size": size}],
        },
        "learners": {
            "count": 1,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": network,
                "conserved": [0],
                **model,
            },
            "optimizer": {"use": "torch.optim:SGD", "lr": rate},
        },
    }


def vrmse(guess, truth):
    return float(np.sqrt(np.square(guess - truth, dtype=float).mean() / truth.var(dtype=float)))
