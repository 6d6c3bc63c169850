"""Networks that are awkward to split, and a pipeline that runs without a driver."""

from __future__ import annotations

import random

import numpy as np
import torch
from torch import nn

from learners.optimizers import SGD
from learners.stages.evaluator import Evaluator
from learners.stages.learner import StageLearner
from learners.supervised import Supervised
from workflow.averaging.pipeline import INLINE, StageBlock, route
from workflow.averaging.schemes import GroupSpec
from workflow.config.schema import StagesConfig
from workflow.data.plugins import Call
from workflow.data.types import Batch

MOMENTUM = SGD(lr=0.05, momentum=0.5)


class Residual(nn.Module):
    """Maps (rows, points, 6) to the same, with a long skip, batch norm and dropout."""

    def __init__(self):
        super().__init__()
        self.register_buffer("scale", torch.rand(6) + 1)
        self.first, self.last, self.unused = nn.Linear(6, 8), nn.Linear(8, 6), nn.Linear(2, 2)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Conv1d(8, 8, 1), nn.BatchNorm1d(8), nn.ReLU(True), nn.Dropout(0.2))
            for _ in range(3)
        )

    def forward(self, x):
        h = self.first(x / self.scale).transpose(1, 2)
        for block in self.blocks:
            h = h + block(h)
        return self.last(h.transpose(1, 2)) * self.scale + 0.1 * x


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.c, self.d = (nn.Linear(6, 6) for _ in range(4))
        self.d.weight = self.a.weight
        self.a.bias.requires_grad_(False)

    def forward(self, x):
        x *= 2
        h = self.b(self.b(self.a(x).relu_()).tanh())
        with torch.no_grad():
            size = h.abs().mean()
        return self.d(self.c(h).relu_()) / (1 + size) + x


class Sequence(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(6, 8, batch_first=True)
        self.attention = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
        self.out = nn.utils.parametrizations.spectral_norm(nn.Linear(8, 6))

    def forward(self, x):
        h, (last, _) = self.lstm(x)
        return self.out(self.attention(h) + last[0, :, None])


class Spectral(nn.Module):
    def __init__(self):
        super().__init__()
        self.modes = nn.ParameterList(torch.randn(2, 6, dtype=torch.cfloat) for _ in range(3))

    def forward(self, x):
        for modes in self.modes:
            spectrum = torch.fft.rfft(x, dim=1)
            kept = torch.zeros(spectrum.shape, dtype=torch.cfloat, device=x.device)
            kept[:, :2] = spectrum[:, :2] * modes
            x = torch.fft.irfft(kept, n=x.size(1), dim=1).tanh() * torch.tensor([0.5])
        return torch.distributions.Normal(x, torch.from_numpy(np.ones(6, np.float32))).rsample()


def linear(layers=3):
    return nn.Sequential(*(nn.Linear(6, 6, bias=False) for _ in range(layers)))


class Reverse(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x.clone())
    backward = staticmethod(lambda ctx, gradient: -gradient)


class Odd(nn.Module):
    def __init__(self, how):
        super().__init__()
        self.how, self.calls, self.gain = how, 0, nn.Parameter(torch.ones(1))
        self.register_buffer("mean", torch.zeros(()))

    def forward(self, x):
        match self.how:
            case "branch":
                return x if x.sum() > 0 else -x
            case "mask":
                return x - x[x > 0].mean()
            case "numpy":
                return x * float(x.detach().numpy().max())
            case "function":
                return Reverse.apply(x)
            case "random":
                return x * random.random()
            case "seed":
                return x * (torch.initial_seed() % 2)
            case "constant":
                return torch.from_numpy(np.ones(x.shape, np.float32)).add_(x)
            case "first" if not self.calls:
                self.calls = 1
                self.mean.copy_(x.detach().mean())
            case "memory":
                x = x + getattr(self, "previous", 0)
                self.previous = x.detach()
            case "cache":
                if not self.calls:
                    self.calls, self.grid = 1, torch.arange(6).type_as(x) + x.new_ones(6)
                x = x / self.grid
            case "counter":
                self.calls += 1
            case "buffer":
                self.mean = x.detach().mean()
            case "clamp":
                self.gain.data.clamp_(0, 2)
            case "derivative":
                return torch.autograd.grad(x.square().sum(), x, create_graph=True)[0]
        return x * self.gain


def odd(how):
    middle = nn.LazyLinear(6) if how == "lazy" else Odd(how)
    return nn.Sequential(nn.Linear(6, 6), middle, nn.Linear(6, 6))


def supervised(name, fields=None, **arguments):
    network = Call.of({"use": f"{__name__}:{name}", **arguments}, "network")
    return Supervised(network=network, **(fields or {}))


def batch(step, part):
    x = np.random.default_rng([step, part]).standard_normal((4, 5, 6), dtype=np.float32)
    arrays = {"input": x, "target": np.roll(x, 1, axis=2), "particles": x}
    return Batch(
        step=step, part=part, arrays=arrays, sample_keys=(), from_now=0, seed=100 * step + part
    )


class Pipelines:
    """Stage actors that take turns. Every block starts from the saved state of the last."""

    def __init__(self, model, optimizer=MOMENTUM, *, parts=4, pipelines=1, **settings):
        self.config, self.parts, self.pipelines = StagesConfig(**settings), parts, pipelines
        common, count = {"model": model, "optimizer": optimizer, "seed": 1}, self.config.count
        self.evaluator = Evaluator(name="evaluator", **common)
        self.split = self.evaluator.split(self.config, batch(0, 0))
        self.actors = [StageLearner(index=i % count, **common) for i in range(count * pipelines)]
        self.states, self.steps = [(self.evaluator.state(), {})] * count, 0

    def train(self, steps, *, dead=()):
        """Run a block, and return the whole model's state."""
        alive, count = [i for i in range(len(self.actors)) if i not in dead], self.config.count
        actors, endpoints = [self.actors[i] for i in alive], []
        for rank, (i, actor) in enumerate(zip(alive, actors, strict=True)):
            actor.load(self.split, batch(0, 0), *self.states[i % count])
            place = {"rank": rank, "size": len(alive), "addresses": ()}
            group = GroupSpec(scheme=INLINE, timeout_s=1, secret=b"", **place)
            endpoints.append(actor.listen(group, 0))
        for actor in actors:
            actor.connect(endpoints)
        block = StageBlock(
            steps=dict.fromkeys(range(self.steps, self.steps + steps), range(self.parts)),
            parts=self.parts,
            routes=route(alive, count, self.pipelines),
            schedule=self.config.schedule,
            density=self.config.activation_density,
        )
        batches = [batch(step, part) for step in block.steps for part in range(self.parts)]
        for _ in range(100 * steps):
            results = [actor.train(block, batches) for actor in actors]
        self.reports, self.steps = [report for report, *_ in results], self.steps + steps
        assert all(self.reports), "the stages are deadlocked"
        self.states = [results[ranks[0]][1:] for ranks in block.routes]
        return self.evaluator.state([state for state, _ in self.states])
