"""Networks, losses, transforms and optimizers as a user would write them."""

import json

import numpy as np
import torch
from torch import nn

import billow

HERE = "tests.support.user_code"
NEXT = {"use": "transforms.fields:NextStep", "records": ["u", "v"]}
GRAPHS = []  # that `counting` was given


def wave_config(folder, **learners):
    """Write 30 steps of two moving waves, and return the path of a config that trains on them."""
    x = np.arange(32) / 5
    with billow.Writer(folder / "wave.bp5") as writer:
        for i in range(30):
            writer.write(i, {"u": np.sin(x + i / 10), "v": 3 + np.cos(2 * x + i / 10)})
    config = {
        "seed": 1,
        "source": {"contact": str(folder / "wave.bp5")},
        "transforms": {"chain": [NEXT], "count": 1},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": {"use": f"{HERE}:net"}},
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.01},
            **learners,
        },
    }
    (folder / "wave.yaml").write_text(json.dumps(config))
    return folder / "wave.yaml"


def counting(graph, inputs):
    GRAPHS.append(graph)
    return graph


class Network(nn.Module):
    def __init__(self, channels, padding):
        super().__init__()
        self.body = nn.Sequential(nn.Conv1d(2, 4, 3, padding=1), nn.BatchNorm1d(4), nn.Tanh())
        self.head = nn.Conv1d(4, channels, 3, padding=padding)

    def forward(self, x):
        return self.head(self.body(x))


def net(compiled="", channels=2, padding=1, backend=""):
    network, options = Network(channels, padding), {"backend": backend or counting}
    if compiled in ("layer", "nested"):
        network.head = torch.compile(network.head, **options)
    if compiled == "method":
        network.forward = torch.compile(network.forward, **options)
    if compiled == "in place":
        network.compile(**options)
    return torch.compile(network, **options) if compiled in ("whole", "nested") else network


def cropped_loss(output, target):
    edge = (target.shape[2] - output.shape[2]) // 2
    return (output - target[:, : output.shape[1], edge : edge + output.shape[2]]).square().mean()


def doubled(arrays):
    return {"input": 2 * arrays["input"], "target": 2 * arrays["target"]}


def swapped(arrays):
    both = np.stack([arrays["u"], arrays["v"]])
    return {"input": both, "target": both[::-1]}


class Adaptive(torch.optim.Optimizer):
    """Keeps every kind of state outside its per-parameter state, and cannot step on zeros."""

    def __init__(self, params, lr, adapts_lr=False):
        params = list(params)
        start = [p.detach().clone() for p in params]
        super().__init__(params, {"lr": lr, "k": 0, "start": start, "adapts_lr": adapts_lr})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        norm = torch.stack([p.grad.square().sum() for p in group["params"]]).sum()
        group["k"] += 1
        group["total"] = group.get("total", 0) + norm
        group["recent"] = [*group.get("recent", []), 1 / float(norm)][-3:]
        group["best"] = (min(float(norm), group.get("best", (np.inf,))[0]), np.inf)
        self.state["mean"] = np.float32(self.state.get("mean", 0) + np.mean(group["recent"]))
        if group["adapts_lr"]:
            group["lr"] *= 1 - 0.1 / (1 + float(norm))
        rate = group["lr"] / (group["total"] + group["best"][0]).sqrt()
        rate *= 1 + 1 / (group["k"] + float(self.state["mean"]))
        for p, start in zip(group["params"], group["start"], strict=True):
            if not self.state[p]:  # as in Prodigy, the shape depends on the weights
                self.state[p]["first"] = p.clone() if p.any() else torch.tensor(0.0)
            p -= rate * p.grad + 0.01 * (2 * p - start - self.state[p]["first"])


class Exploding(torch.optim.SGD):
    """Multiplies the weights by `factor` in every step after the first `after`."""

    def __init__(self, params, lr, after, factor):
        super().__init__(params, lr=lr)
        self.param_groups[0].update(after=after, factor=factor, k=0)

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        group["k"] += 1
        if group["k"] <= group["after"]:
            super().step()
        else:
            group["params"][-1].abs_().add_(1).mul_(group["factor"])
