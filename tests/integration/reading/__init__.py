"""Valid values are never taken for defects, and no output is lost without being counted."""

import numpy as np

import billow

LINEAR = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}


def config_of(source, network=LINEAR, **window):
    """Return a config that trains for a few steps."""
    return {
        "source": source,
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", **window}]},
        "replay": {"batches_per_sample": 1},
        "learners": {
            "count": 1,
            "threads": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:SGD", "lr": 1e-6},
        },
    }


def waves(outputs, cells=32, seed=0):
    """Return travelling waves (outputs, cells) that the grid resolves."""
    sizes = np.random.default_rng(seed).normal(size=(4, 2))
    moved = np.arange(cells) / cells - 0.004 * np.arange(outputs)[:, None]
    return sum(a * np.sin(2 * np.pi * k * moved + 3 * b) for k, (a, b) in enumerate(sizes, 1))


def faults_in(run: billow.Run):
    """Return a run's warnings about its data."""
    about_others = "looks unfinished", "failed its validation", "LOSES"
    warnings = map(str, run.summary["warnings"])
    return [text for text in warnings if not any(words in text for words in about_others)]
