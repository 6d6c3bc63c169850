"""A small regression task whose data can have an outlier, or samples that give NaN."""

import numpy as np
import torch
from torch import nn

MODULE = __name__
MARK = 4.0  # the first target value of a sample that gives NaN


def simulate(outlier=1.0, marked=False):
    rng = np.random.default_rng(0)
    for i in range(150):
        x = rng.normal(size=16)
        y = np.tanh(np.roll(x, 1)) + 0.05 * rng.normal(size=16)
        if marked and i % 12 == 2:  # none of these is held out
            y[0] = MARK
        yield {"x": x, "y": y * (outlier if i == 50 else 1)}


def pair(arrays):
    by_letter = {name[0]: np.asarray(values)[None] for name, values in arrays.items()}
    return {"input": by_letter["x"], "target": by_letter["y"]}


def network(width=8):
    first = nn.Conv1d(1, width, 3, padding=1, padding_mode="circular")
    return nn.Sequential(first, nn.Tanh(), nn.Conv1d(width, 1, 1))


def nan_loss(output, target):
    return (torch.where(target == MARK, torch.nan, 1.0) * (output - target) ** 2).mean()


def nan_gradient(output, target):
    """Return a finite loss, which has the square root of 0 for a marked sample."""
    root = (0 * output + (target != MARK)).sqrt()
    return (root * (output - target) ** 2).mean()


def config(loss="nan_loss", **data):
    chain = [{"use": f"{MODULE}:pair", "records": ["x", "y"], "outputs": ["input", "target"]}]
    return {
        "source": {"producer": {"use": f"{MODULE}:simulate", **data}},
        "transforms": {"count": 1, "chain": chain, "normaliser": None},
        "replay": {"batch_size": 4, "batches_per_sample": 1},
        "limits": {"steps_after_end": 1000, "max_steps": 120},
        "learners": {
            "count": 5,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": f"{MODULE}:network"},
                "loss": {"use": f"{MODULE}:{loss}"},
            },
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.02},
        },
        "reducer": {"rule": "mixed_trimmed_mean", "max_byzantine": 1},
    }
