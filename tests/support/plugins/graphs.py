"""Particles whose number varies, as graphs for torch_geometric."""

import json

import numpy as np
import torch
from torch import nn

import billow

HERE = "tests.support.plugins.graphs"


def positions(step, least):
    rng = np.random.default_rng(step)
    return rng.random((least + rng.integers(least), 2))


def write_config(folder, least=20):
    """Write 24 outputs of `least` to twice as many particles; return the path of a config."""
    with billow.Writer(folder / "particles.bp5") as writer:
        for step in range(24):
            writer.write(step, particles={"e": {"position": positions(step, least)}})
    model = {
        "use": "learners.supervised:Supervised",
        "network": {"use": f"{HERE}:Network"},
        "collate": f"{HERE}:collate",
        "inputs": ["x", "edge_index"],
        "target": "y",
    }
    config = {
        "seed": 1,
        "source": {"contact": str(folder / "particles.bp5")},
        "transforms": {
            "chain": [{"use": f"{HERE}:to_graph", "records": ["e/position"]}],
            "normaliser": {"use": "transforms.normalise:RunningNormaliser"},
            "count": 1,
        },
        "replay": {"recent": 2, "reservoir": 6, "batch_size": 3, "batches_per_sample": 2},
        "learners": {
            "count": 1,
            "model": model,
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.05},
        },
    }
    (folder / "graphs.yaml").write_text(json.dumps(config))
    return folder / "graphs.yaml"


def graph(x):
    """Link each particle to the next. The target is the other coordinate of its predecessor."""
    nodes = np.arange(len(x))
    return {
        "x": x,
        "edge_index": np.stack([nodes, np.roll(nodes, -1)]),
        "y": 50 + np.roll(x[:, 1], 1),
    }


def to_graph(arrays):
    return graph(np.stack([arrays["e/position/x"], arrays["e/position/y"]], axis=1))


def collate(samples):
    from torch_geometric.data import Batch, Data  # which needs TorchScript

    return Batch.from_data_list([Data(**sample) for sample in samples])


class Network(nn.Module):
    def __init__(self):
        from torch_geometric.nn import SAGEConv

        super().__init__()
        self.layer = SAGEConv(2, 1)

    def forward(self, x, edge_index):
        return self.layer(x, edge_index)[:, 0]


def with_counts(arrays):
    """Add big-endian integers, as read from a file."""
    return {"counts": np.arange(3, dtype=">i4")}


def stacked(samples):
    assert all(sample["counts"].tolist() == [0, 1, 2] for sample in samples)
    return {name: torch.stack([sample[name] for sample in samples]) for name in samples[0]}
