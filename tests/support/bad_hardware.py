"""A network that fails in the first process to claim a mark, or wherever a GPU is the bad one."""

import os

import torch
from torch import nn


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
