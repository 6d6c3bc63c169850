"""Fields that are large enough to be stored by reference, and plug-ins to train on them."""

import json

import numpy as np
from torch import nn

import billow
from learners.learner import TorchLearner
from learners.replay import Shard
from workflow.data.types import Batch

HERE = "tests.support.plugins.large_frames"
FIELDS = "transforms.fields"
NEXT = {"use": f"{FIELDS}:NextStep", "records": ["u", "v"], "history": 2}
BY_VALUE = f"replay.use={HERE}:CopyingShard"
OUTPUTS, GRID = 20, (160, 256)
FRAME_BYTES = 2 * 4 * GRID[0] * GRID[1] // 2  # of one of the two tiles
TALL = (8 * GRID[0] // 2, GRID[1])  # a grid for eight such tiles


def write_config(folder, outputs=OUTPUTS, grid=GRID):
    """Write two noisy waves and a coefficient; return the path of a config that trains on them."""
    rng, x = np.random.default_rng(0), np.arange(grid[1]) / 9
    with billow.Writer(folder / "large.bp5", parameters={"speed": 0.1}) as writer:
        for i in range(outputs):
            u, v, k = rng.normal(0, 0.01, (3, *grid))
            writer.write(i, {"u": u + np.sin(x + i / 10), "v": v + 300 + np.cos(x - i), "k": k})
    config = {
        "seed": 1,
        "source": {"contact": str(folder / "large.bp5"), "tiles": {"y": 2}},
        "transforms": {"chain": [NEXT], "count": 2},
        "replay": {"recent": 2, "reservoir": 4, "batch_size": 2, "batches_per_sample": 1},
        "validation": {"every": 8, "evaluate_every": 4},
        "learners": {
            "count": 2,
            "checkpoint_every": 4,
            "model": {"use": "learners.supervised:Supervised", "network": {"use": f"{HERE}:net"}},
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.01},
        },
    }
    (folder / "large.yaml").write_text(json.dumps(config))
    return folder / "large.yaml"


def net(channels=4):
    changes_input = nn.LeakyReLU(0.5, inplace=True)
    return nn.Sequential(changes_input, nn.Conv2d(channels, 2, 1), nn.Conv2d(2, 2, 1))


def shifted(frame):
    return {"input": frame.arrays["input"] + frame.arrays["u"][:1, :1]}


class CopyingShard(Shard):
    """A user's shard receives values, so a run with it stores nothing by reference."""

    def insert(self, samples):
        assert all(isinstance(a, np.ndarray) for s in samples for a in s.arrays.values())
        return super().insert(samples)


class OwnLearner(TorchLearner):
    """A user's learner, which must receive ordinary arrays."""

    def gradient(self, batch, name=""):
        assert type(batch) is Batch
        assert all(isinstance(array, np.ndarray) for array in batch.arrays.values())
        return super().gradient(batch, name)
