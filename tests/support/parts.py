"""Fields that several ranks write in blocks, and a config that trains on their tiles."""

import adios2
import numpy as np


def write_blocks(path, outputs, blocks=4):
    """Write each output, an array of the field `u`, in slabs along its first axis."""
    with adios2.Stream(str(path), "w") as stream:
        for u in outputs:
            stream.begin_step()
            first = 0
            for slab in np.array_split(u.astype(np.float32), blocks):
                start = [first] + [0] * (u.ndim - 1)
                stream.write("u", slab.copy(), [*u.shape], start, [*slab.shape])
                first += len(slab)
            stream.end_step()
    return path


def wave(time, grid=(96, 64)):
    y, x = np.ogrid[: grid[0], : grid[1]]
    return 2 + np.sin(2 * np.pi * (y - time) / grid[0]) * np.cos(2 * np.pi * (x + time) / grid[1])


def config_of(path, tiles=None, **model):
    network = {"channels": 1, "width": 4, "reach": 3, "periodic": True}
    return {
        "source": {"contact": str(path)} | ({"tiles": tiles} if tiles else {}),
        "transforms": {
            "count": 1,
            "chain": [{"use": "transforms.fields:NextStep", "records": ["u"], "unroll": 2}],
        },
        "replay": {
            "batch_size": 2,
            "batches_per_sample": 0.25,
            "augment": [{"use": "transforms.fields:Patch", "size": 20}],
        },
        "learners": {
            "count": 1,
            "threads": 1,
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.02},
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": "learners.gated_net:GatedNet", **network},
                "predict_change": True,
                "conserved": [0],
                **model,
            },
        },
    }
