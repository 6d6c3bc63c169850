"""The simulation, the network and the optimizer of every combination."""

import os
import signal

import numpy as np
import torch
from torch import nn


def simulate(seed, *, kind, outputs, speed=0.5, invalid, large, double, own_mesh):
    """Yield a cloud of particles, or two waves and a constant field on a grid or a ring."""
    rng = np.random.default_rng(seed)
    phase = rng.uniform(0, 6, 2)
    dtype = "f8" if double else "f4"
    nodes = 20 + int(rng.integers(8)) * own_mesh
    if kind == "particles":
        for t in range(outputs):
            momentum = rng.normal(0.01 * t * speed, 0.1, (60 + t, 3)).astype(dtype)
            yield {"particles": {"e": {"position": rng.random((60 + t, 3)), "momentum": momentum}}}
        return
    if kind == "mesh":
        x = np.arange(nodes)
        y = x % 3
    else:
        y, x = np.mgrid[:132, :128] if large else np.mgrid[:8, :10]
    for t in range(outputs):
        moved = 0.6 * (x - speed * t)
        u = (280 + (5 + 0.1 * t) * np.sin(moved + phase[0]) * np.cos(0.4 * y)).astype(dtype)
        v = (0.01 * np.cos(moved + 0.3 * y + phase[1])).astype(dtype)
        if invalid:
            u[..., 3:5] = v[..., 3:5] = np.nan
        fields = {"u": u, "v": v, "k": (1 + np.cos(x + y + phase[0])).astype(dtype)}
        yield on_a_ring(fields, x, y) if kind == "mesh" else fields


def on_a_ring(fields, nodes, heights):
    angle = nodes * 6.28 / len(nodes)
    position = np.c_[np.cos(angle), np.sin(angle), 0.1 * heights]
    previous = np.roll(nodes, 1)
    edges = {"source": np.r_[nodes, previous], "target": np.r_[previous, nodes]}
    return {"particles": {"mesh": {"position": position, **fields}, "mesh_edges": edges}}


class Network(nn.Module):
    """Two layers that see a cell and its neighbour. `reference.py` repeats them in NumPy."""

    def __init__(self, channels, dropout):
        super().__init__()
        self.hidden = nn.Linear(2 * channels, 6)
        self.output = nn.Linear(6, 2)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x, positions=None, edges=None):
        pairs = torch.cat([x, x.roll(1, -1)], 1).movedim(1, -1)
        return self.output(self.dropout(self.hidden(pairs).tanh())).movedim(-1, 1)


class StoppingAdam(torch.optim.Adam):
    """Sends its process the signal to stop, if `calls_left` is set and counts down to zero."""

    calls_left = 0

    def step(self, closure=None):
        StoppingAdam.calls_left -= 1
        if StoppingAdam.calls_left == 0:
            os.kill(os.getpid(), signal.SIGUSR1)
        return super().step(closure)
