"""User code that fails during a run, for as long as the file `flag` exists."""

import os
from dataclasses import dataclass

import torch
from torch import nn

from transforms.normalise import RunningNormaliser
from workflow.errors import DataError


class Net(nn.Conv1d):
    def __init__(self, flag, fault=""):
        super().__init__(1, 1, 3, padding=1)
        self.flag, self.fault = flag, fault
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        self.calls += self.training
        y = super().forward(x)
        if self.calls < 12 or not os.path.exists(self.flag):
            return y
        if self.fault == "shape":
            return y[..., ::2]
        if self.fault == "nan":
            return y * float("nan")
        if self.fault == "data":
            raise DataError("no such sensor")  # here
        if self.fault == ("train" if self.training else "validate"):
            return {}["calibration"]  # here
        return y


def transform(frame, flag):
    if frame.iteration == 30 and os.path.exists(flag):
        return {}["calibration"]  # here
    return frame


def batch_norm():
    first, last = nn.Conv1d(1, 8, 3, padding=1), nn.Conv1d(8, 1, 3, padding=1)
    return nn.Sequential(first, nn.BatchNorm1d(8), nn.SiLU(), last)


@dataclass(frozen=True)
class UnsendableNormaliser(RunningNormaliser):
    """Reaches a replay shard on Ray, which then cannot send its batches."""

    def __reduce_ex__(self, protocol):
        import ray

        if ray.is_initialized() and ray.get_runtime_context().get_actor_id():
            raise ValueError("cannot be sent")
        return super().__reduce_ex__(protocol)
