"""The offline script of `billow bench untuned`: python -m benchmarks.learning.untuned_script JSON.

It trains Billow's network on shuffled epochs of the same samples, with the statistics of all of
them, a warm-up and cosine decay.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.learning.untuned_tasks import EDGES, Data, Model, simulate
from learners.components.losses import RootMeanSquareError
from learners.components.soap import Soap
from learners.gated_net import GatedNet
from learners.graph_network import GraphNetwork

HELD_OUT_EVERY = 6  # as in Billow
WARM_UP = 0.05  # of the steps

Loss = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True, kw_only=True)
class Script:
    """The settings of one training.

    Attributes:
        task: See `untuned_tasks.TASKS`.
        seed: Of the data and the weights.
        steps: Of the optimizer.
        batch_size: Samples per step.
        unroll: Model steps per sample.
        size: Arguments of the network for fields.
        periodic: Its setting for the edges.
        share: Of the samples, from the first on.
        lr: The peak learning rate.
        like_billow: Whether to use the optimizer and loss that `init` writes, or AdamW and the MSE.
    """

    task: str
    seed: int
    steps: int
    batch_size: int
    unroll: int
    size: dict[str, int] = field(default_factory=dict)
    periodic: bool | list[bool] = False
    share: float = 1.0
    lr: float = 0.0
    like_billow: bool = False

    @property
    def draws(self) -> int:
        """The samples in all batches."""
        return self.steps * self.batch_size

    def train(self) -> Model:
        """Return the model that is trained on the task."""
        data = simulate(self.task, self.seed)
        return self.fit(self._samples(data), is_steady=data.is_steady)

    def fit(
        self, samples: Tensor, order: Tensor | None = None, *, is_steady: bool = False
    ) -> Model:
        """Return the model that is trained on samples, by default in shuffled epochs."""
        torch.manual_seed(self.seed)
        loss: Loss = RootMeanSquareError() if self.like_billow else nn.functional.mse_loss
        network = {**self.size, "periodic": self.periodic}
        model = _Steady(samples, loss) if is_steady else _NextStep(samples, loss, network)
        optimizer: torch.optim.Optimizer
        if self.like_billow:
            optimizer = Soap(model.parameters(), lr=self.lr)
        else:
            optimizer = torch.optim.AdamW(model.parameters(), lr=self.lr, fused=True)
        if order is None:
            order = shuffled_epochs(len(samples), self.draws)
        for step, batch in enumerate(order.split(self.batch_size)):
            warm = min(1.0, (step + 1) / (WARM_UP * self.steps))
            decayed = (1 + math.cos(math.pi * step / self.steps)) / 2
            optimizer.param_groups[0]["lr"] = self.lr * warm * decayed
            optimizer.zero_grad()
            torch.autograd.backward(model.loss(samples[batch]))
            optimizer.step()
        return model

    def _samples(self, data: Data) -> Tensor:
        """Return the training samples in the order of the stream, with as many held out."""
        runs = data.seen
        has_members = len(runs) > 1
        if has_members:
            runs = runs[[i for i in range(len(runs)) if i % HELD_OUT_EVERY != 1]]
        if not data.is_steady:
            every = HELD_OUT_EVERY * self.unroll
            windows = [range(t, t + self.unroll + 1) for t in range(runs.shape[1] - self.unroll)]
            if not has_members:
                windows = [w for w in windows if all(t % every != every // 2 for t in w)]
            runs = runs[:, torch.tensor(windows)].flatten(0, 1)
        return runs[: round(self.share * len(runs))]


def shuffled_epochs(samples: int, draws: int) -> Tensor:
    """Return so many indices of samples."""
    return torch.cat([torch.randperm(samples) for _ in range(math.ceil(draws / samples))])[:draws]


class _NextStep(nn.Module):
    """A network that predicts the change, for samples (samples, frames, channels, *grid)."""

    def __init__(self, samples: Tensor, loss: Loss, settings: dict[str, Any]) -> None:
        super().__init__()
        frames = samples.flatten(0, 1)
        axes = (0, *range(2, frames.ndim))
        self._mean = frames.mean(axes, keepdim=True)
        self._std = frames.std(axes, keepdim=True)
        self._change = (samples[:, 1] - samples[:, 0]).square().mean(axes, keepdim=True).sqrt()
        self._loss = loss
        self.network = GatedNet(frames.shape[1], dimensions=frames.ndim - 2, **settings)
        self.network.adds_input = False

    def forward(self, frames: Tensor) -> Tensor:
        change: Tensor = self.network((frames - self._mean) / self._std)
        return frames + self._change * change

    def loss(self, batch: Tensor) -> Tensor:
        frames, *truths = batch.unbind(1)
        terms = []
        for truth in truths:
            before = frames.detach()
            frames = self(frames)
            changes = ((after - before) / self._change for after in (frames, truth))
            terms.append(self._loss(*changes))
        return torch.stack(terms).mean()


class _Steady(nn.Module):
    """A graph network that predicts the last channel of samples (samples, channels, nodes)."""

    def __init__(self, samples: Tensor, loss: Loss) -> None:
        super().__init__()
        self._mean = samples.mean((0, 2), keepdim=True)
        self._std = samples.std((0, 2), keepdim=True)
        self._loss = loss
        self.network = GraphNetwork(1, history=0, extra_channels=samples.shape[1] - 1, dimensions=2)

    def forward(self, inputs: Tensor) -> Tensor:
        normal = (inputs - self._mean[:, :-1]) / self._std[:, :-1]
        result: Tensor = self.network(normal, inputs[:, :2], EDGES.expand(len(inputs), -1, -1))
        return self._mean[:, -1:] + self._std[:, -1:] * result

    def loss(self, batch: Tensor) -> Tensor:
        std = self._std[:, -1:]
        return self._loss(self(batch[:, :-1]) / std, batch[:, -1:] / std)


if __name__ == "__main__":
    torch.set_num_threads(1)
    Script(**json.loads(sys.argv[1])).train()
