"""A new learner takes over from any other, without repeating its steps."""

from functools import wraps

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from learners.learner import TorchLearner
from learners.torch_optim import Scheduled, TorchOptimizer
from workflow.data.plugins import Call
from workflow.data.types import Batch

SCHEDULERS = "torch.optim.lr_scheduler:"
SGD = {"use": "torch.optim:SGD", "lr": 0.1, "momentum": 0.5}


class Thawing(nn.Sequential):
    """In its third pass, it starts to train one layer and stops training the other."""

    def __init__(self):
        super().__init__(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))

    def forward(self, x, step):
        if step == 2:
            self[0].requires_grad_(True)
            self[1].requires_grad_(False)
        return super().forward(x)


class Model:
    def needs(self):
        return {"x": (2,)}

    def build(self):
        return Thawing()

    def losses(self, network, arrays, generator=None):
        return {"total": network(arrays["x"] / 9, int(arrays["x"][0, 0])).square().mean()}


def hooked(params, lr):
    optimizer = torch.optim.SGD(params, lr)
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.8)
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    return optimizer


def counting_in_a_closure(params, lr):
    optimizer = torch.optim.SGD(params, lr)
    steps = 0

    def decay(*_):
        nonlocal steps
        steps += 1
        optimizer.param_groups[0]["lr"] = lr / (1 + steps)

    optimizer.register_step_post_hook(decay)
    return optimizer


class Counting(torch.optim.SGD):
    def step(self):
        self.taken = getattr(self, "taken", 0) + 1
        self.param_groups[0]["lr"] = 0.1 / self.taken
        super().step()


class CountingInDefaults(torch.optim.SGD):
    def step(self):
        self.defaults["taken"] = self.defaults.get("taken", 0) + 1
        self.param_groups[0]["lr"] = 0.1 / self.defaults["taken"]
        super().step()


class Noam(lr_scheduler.LRScheduler):
    def get_lr(self):
        return [lr * self._step_count**-0.5 for lr in self.base_lrs]


class Remembering(torch.optim.Optimizer):
    """Follows the mean of its last three gradients, which it keeps in a list."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    def step(self):
        for p in (p for p in self.param_groups[0]["params"] if p.grad is not None):
            last = self.state[p]["last"] = [*self.state[p].get("last", ())[-2:], p.grad.clone()]
            p.data -= self.defaults["lr"] * sum(last) / len(last)


class Opaque(torch.optim.Adam):
    def step(self):
        super().step()
        for state in self.state.values():
            state["helper"] = object()


class Plain(torch.optim.SGD):
    pass


def learner(optimizer, schedule=None):
    plugin = TorchOptimizer(optimizer=Call.of(optimizer, "optimizer"))
    if schedule:
        plugin = Scheduled(optimizer=plugin, schedule=Call.of(schedule, "schedule"))
    return TorchLearner(name="a", model=Model(), optimizer=plugin, seed=0, ema=0.9)


def train(one, steps):
    for step in steps:
        arrays = {"x": np.array([[step, 1]], np.float32)}
        batch = Batch(step=step, part=0, seed=0, arrays=arrays, sample_keys=(), from_now=0)
        one.step(step, one.backward(batch)[1])
    return one


def scheduler(name, **arguments):
    return {"use": SCHEDULERS + name, **arguments}


def own(name):
    return {"use": f"{__name__}:{name}", "lr": 0.1}


SEQUENCE = [scheduler("LinearLR", total_iters=4), scheduler("CosineAnnealingLR", T_max=20)]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("optimizer", "schedule", "repeated"),
    [
        (SGD, None, 0),
        (SGD, scheduler("ExponentialLR", gamma=0.9), 0),
        (SGD, scheduler("MultiStepLR", milestones=[3, 22]), 0),
        (SGD, scheduler("OneCycleLR", max_lr=0.2, total_steps=23), 0),
        (SGD, scheduler("CyclicLR", base_lr=0.01, max_lr=0.1, step_size_up=3), 0),
        (SGD, scheduler("SequentialLR", schedulers=SEQUENCE, milestones=[4]), 0),
        (own("hooked"), None, 0),
        (own("Counting"), None, 0),
        (own("CountingInDefaults"), None, 0),
        (SGD, {"use": f"{__name__}:Noam"}, 0),
        (own("Plain"), None, 0),
        (own("Remembering"), None, 0),
        (own("counting_in_a_closure"), None, 20),
    ],
)
def test_it_goes_on_alike_and_repeats_only_what_cannot_be_saved(
    monkeypatch, optimizer, schedule, repeated
):
    first = train(learner(optimizer, schedule), range(20))
    second, calls = learner(optimizer, schedule), []
    for kind in (torch.optim.SGD, lr_scheduler.LRScheduler, lr_scheduler.SequentialLR):
        monkeypatch.setattr(kind, "step", counted(kind.step, calls))
    second.load_state(first.state())
    train(second, [20])
    assert repeated <= len(calls) < repeated + 15  # building and checking take a few
    train(second, range(21, 25))
    np.testing.assert_equal(second.state(), train(first, range(20, 25)).state())
    assert [p.requires_grad for p in second.parameters()] == [True, True, False, False]


def counted(function, calls):
    @wraps(function)
    def step(*arguments):
        calls.append(function)
        return function(*arguments)

    return step


@pytest.mark.parametrize(
    ("lr", "milestones", "rate"), [(0.1, [3], 1e-2), (0.5, [3], 5e-2), (0.1, [3, 4], 1e-3)]
)
def test_changed_settings_give_the_rate_that_they_would_have_reached(lr, milestones, rate):
    first = train(learner(SGD, scheduler("MultiStepLR", milestones=[3])), range(6))
    second = learner(SGD | {"lr": lr}, scheduler("MultiStepLR", milestones=milestones))
    second.load_state(first.state())
    assert train(second, [6]).lr == pytest.approx(rate)


def test_state_that_cannot_be_saved_costs_a_warning_and_no_weight(caplog):
    first, second = train(learner(own("Opaque")), range(4)), learner(own("Opaque"))
    assert second.load_state(first.state()) == first.digest()
    assert "/helper' in its state or param_groups (object) cannot be checkpointed" in caplog.text
    assert train(second, [4]).digest() != first.digest()
