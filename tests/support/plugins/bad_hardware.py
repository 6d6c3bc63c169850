"""A network that fails in the first process to claim a mark, or wherever a GPU is the bad one."""

import os

import numpy as np
import torch
from torch import nn

import billow


class Net(nn.Conv1d):
    def __init__(self, mark="", gpu=""):
        super().__init__(1, 1, 3, padding=1)
        self.mark, self.gpu = mark, gpu
        self.passes, self.broken = 0, False

    def forward(self, x):
        self.passes += self.training
        if self.passes == 5 and self.mark and self.training:
            try:
                os.mkdir(self.mark)
                self.broken = True
            except FileExistsError:
                pass
        if self.broken or (self.gpu and os.environ.get("BILLOW_RESERVED_GPUS") == self.gpu):
            raise torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered")
        return super().forward(x)


def waves_config(folder):
    """Return a config that trains `Net` for 12 steps on a file that this writes."""
    path = folder / "u.bp5"
    with billow.Writer(path) as writer:
        for step in range(30):
            writer.write(step, {"u": np.sin(np.arange(32) / 5 + step / 10)})
    model = {"use": "learners.supervised:Supervised"}
    return {
        "source": {"contact": str(path)},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batch_size": 2, "batches_per_sample": 5, "micro_batches": 5},
        "limits": {"max_steps": 12},
        "learners": {
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.01},
            "model": model | {"network": {"use": "tests.support.plugins.bad_hardware:Net"}},
        },
    }
