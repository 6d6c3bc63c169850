"""Ordinary PyTorch code as users write it, and a small source for it."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from workflow.data.types import Box, Frame, Grid, Series, Unit

HERE = "tests.support.plugins.plain_torch"
CONFIG = f"""
name: plain
seed: 1
source: {{producer: {{use: "{HERE}:Noise"}}}}
transforms:
  count: 1
  chain: [{{use: "{HERE}:pair", gain: 2}}]
replay: {{batches_per_sample: 2}}
learners:
  model: {{use: "learners.supervised:Supervised", network: {{use: "{HERE}:Net", kind: bn}}}}
  optimizer: {{use: "torch.optim:AdamW", lr: 0.02}}
  schedule: {{use: "torch.optim.lr_scheduler:ExponentialLR", gamma: 0.95}}
"""


class Net(nn.Module):
    def __init__(self, kind=""):
        super().__init__()
        self.kind = kind
        self.odd = nn.Parameter(torch.ones(1))
        self.a, self.b = nn.Linear(4, 4, bias=False), nn.Linear(4, 4)
        self.norm = nn.BatchNorm1d(4) if kind == "bn" else nn.Identity()
        match kind:
            case "lazy":
                self.a, self.norm = nn.LazyLinear(4), nn.LazyBatchNorm1d()
            case "tied":
                self.b.weight = self.a.weight
            case "complex" | "unused":
                self.w = nn.Parameter(
                    torch.randn(4, dtype=torch.cfloat if kind == "complex" else None)
                )
            case "running":
                self.register_buffer("scale", torch.ones(()), persistent=False)
            case "mask":
                self.register_buffer("mask", torch.tensor([0, 0, 0, -torch.inf]))
            case "spectral":
                nn.utils.parametrizations.spectral_norm(self.a)
            case "bfloat16":
                self.odd = nn.Parameter(torch.ones(1, dtype=torch.bfloat16))
            case "channels_last":
                self.conv = nn.Conv2d(4, 4, 3, padding=1).to(memory_format=torch.channels_last)
            case "transposed":
                self.a.weight = nn.Parameter(self.a.weight.detach().T)
            case "integer":
                self.odd = nn.Parameter(torch.ones(1, dtype=torch.int64), requires_grad=False)

    def forward(self, x):
        h = self.norm(self.a(x)) * self.odd
        match self.kind:
            case "complex":
                h = (torch.fft.fft(h) * self.w).real
            case "running":
                if self.training:
                    self.scale = 0.9 * self.scale + 0.1 * h.detach().std()
                h = h / self.scale
            case "channels_last":
                h = self.conv(h[..., None, None] * torch.arange(6).reshape(2, 3)).mean((2, 3))
            case "mask":
                h = (h + self.mask).softmax(1)
            case "pinn":
                x = x.clone().requires_grad_()
                h = h + torch.autograd.grad(self.a(x).sin().sum(), x, create_graph=True)[0]
            case "shape":
                h = self.a(x[:, :1])
            case "narrow":
                return h[:, :1]
            case "numpy":
                h = h * np.random.default_rng().random()
        return self.b(h.tanh())


def concatenated(samples):
    return {name: torch.cat([sample[name] for sample in samples]) for name in samples[0]}


def power_loss(output, target, power=2):
    return (output - target).abs().pow(power).mean()


@dataclass(frozen=True)
class HiddenSchedule:
    def for_rows(self, rows):
        return self

    def clip(self, values):
        return values

    def build(self, parameters):
        optimizer = torch.optim.AdamW(parameters.values(), lr=0.01)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        optimizer.register_step_post_hook(lambda *_: scheduler.step())
        return optimizer


@dataclass(frozen=True)
class Noise:
    def offers(self):
        return ("u",)

    def boxes(self):
        return 2

    def series(self):
        grid = Grid(shape=(2, 4), spacing_m=(1.0, 1.0))
        return Series(
            grid=grid,
            dt_s=1.0,
            software="noise",
            meshes=frozenset({"u"}),
            units={"u": Unit(si=1.0)},
        )

    def iterations(self, seed, *, hosting):
        rng = np.random.default_rng(seed)
        boxes = [Box(index=i, offset=(0, 2 * i), extent=(2, 2)) for i in range(2)]
        for i in range(30):
            yield tuple(
                Frame(
                    stream="noise",
                    iteration=i,
                    time_s=float(i),
                    dt_s=1.0,
                    box=box,
                    arrays={"u": rng.normal(size=(2, 2))},
                )
                for box in boxes
            )


def pair(frame, gain=1, size=4):
    u = frame.arrays["u"].reshape(size)
    return {"input": u, "target": gain * np.sin(u)}
