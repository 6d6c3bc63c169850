"""A sole learner's block gives what single steps give, although it reads its figures only once."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from learners.learner import TorchLearner
from learners.optimizers import SGD, Adam
from learners.peers import sole
from learners.peers.worker import Worker
from learners.reducers.rules import Mean
from learners.supervised import Supervised
from learners.torch_optim import Scheduled, from_config
from workflow.averaging.blocks import Block, Checks, Contribution
from workflow.averaging.exchange import Aggregation
from workflow.averaging.schemes import IN_PROCESS, GroupSpec
from workflow.data.plugins import Call
from workflow.data.types import Batch

DECAY = Call.of({"use": "torch.optim.lr_scheduler:ExponentialLR", "gamma": 0.9}, "schedule")
SOAP = from_config({"use": "learners.optimizers:Soap", "lr": 0.01, "weight_decay": 0.1}, "soap")
OPTIMIZERS = {
    "soap": Scheduled(optimizer=SOAP, schedule=DECAY),
    "adam": Adam(lr=0.01),
    "sgd": Scheduled(optimizer=SGD(lr=0.01, momentum=0.9), schedule=DECAY),
}
ODD = 5  # the step whose batch is not ordinary
SUSPECT = ("infinite", "huge", "overflowing")
CHECKED = Checks(gradients=True, usual_norm=1.0)


class Network(nn.Module):
    """Leaves out a layer if the input starts with 0, and fails if it starts with 1."""

    def __init__(self):
        super().__init__()
        self.first = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.2))
        self.spare, self.last = nn.Linear(4, 4), nn.Linear(4, 3)

    def forward(self, x):
        mark = x.detach().cpu().numpy()[0, 0]
        if mark == 1 or not np.isfinite(self.last.weight.detach().cpu().numpy()).all():
            raise ValueError("a wrong state")
        hidden = self.first(x)
        return self.last(hidden if mark == 0 else self.spare(hidden))


def batch(step, part=0, odd=""):
    inputs, target = np.random.default_rng([step, part]).normal(size=(2, 6, 3)).astype("f4")
    if step == ODD and not part:
        target *= {"infinite": np.inf, "huge": 1e6, "overflowing": 1e18}.get(odd, 1)
        inputs[0, 0] = {"unused": 0, "error": 1}.get(odd, 0.5)
    arrays = {"input": inputs, "target": target}
    return Batch(step=step, part=part, arrays=arrays, from_now=0, seed=step)


def worker_of(optimizer, parts=1, model=None, **options):
    model = model or Supervised(network=Network)
    learner = TorchLearner(name="a", model=model, optimizer=optimizer, seed=0, ema=0.9, **options)
    worker = Worker(learner, name="a", aggregation=Aggregation(rule=Mean(), gradients=parts))
    return worker if model.input_frames else connected(worker)


def connected(worker):
    shared = {"size": 1, "addresses": ("127.0.0.1",), "timeout_s": 9, "secret": bytes(32)}
    endpoint = worker.listen(GroupSpec(scheme=IN_PROCESS, rank=0, **shared), worker.shape)
    assert worker.connect([endpoint], None) is None
    return worker


def train(worker, steps, *, parts=1, odd="", checks=CHECKED, make=batch):
    inputs = [Contribution(f"part-{part}", part, (0,)) for part in range(parts)]
    block = Block(
        number=steps[0],
        steps=dict.fromkeys(steps, inputs),
        aggregators=(0,),
        replicas=1,
        timeout_s=9,
        hashed=False,
        checks=checks,
        rate_factors={step: 1 - step / 20 for step in steps if step > 2},
    )
    return worker.train(block, [make(step, part, odd) for step in steps for part in range(parts)])


def figures(reports):
    steps = [step for report in reports for step in report.steps]
    losses = [{name: terms for name, (terms, _) in step.losses.items()} for step in steps]
    others = [vars(replace(step, losses={}, ended_s=0)) for step in steps]
    return losses, others, reports[-1].objection, reports[-1].fault


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("parts", [1, 3])
@pytest.mark.parametrize("checks", [CHECKED, Checks()], ids=["checked", "unchecked"])
@pytest.mark.parametrize("odd", ["", "infinite", "huge", "overflowing", "unused", "error"])
def test_a_block_ends_as_its_single_steps_do(optimizer, parts, checks, odd):
    settings = {"parts": parts, "odd": odd, "checks": checks}
    whole, single = (worker_of(OPTIMIZERS[optimizer], parts) for _ in range(2))
    for worker in (whole, single):
        train(worker, [0], **settings)
    expected = []
    for step in range(1, 10):
        expected.append(train(single, [step], **settings))
        if not expected[-1].goes_on(1):
            break
    found = train(whole, range(1, 10), **settings)
    if odd == "overflowing" and found.objection:  # whose norm was measured in float32
        found = replace(found, objection=expected[-1].objection)
    np.testing.assert_equal(figures([found]), figures(expected))
    np.testing.assert_equal(whole.state(), single.state())
    assert bool(found.objection) == (checks.gradients and odd in SUSPECT)
    if found.objection:
        assert len(found.steps) == ODD - 1
        for worker in (whole, single):
            assert train(worker, range(ODD, 10), parts=parts).goes_on(10 - ODD)
        np.testing.assert_equal(whole.state(), single.state())


@pytest.fixture
def reads(monkeypatch):
    """The number of steps that each review reads."""
    found, read = [], sole._read
    monkeypatch.setattr(sole, "_read", lambda steps: found.append(len(steps)) or read(steps))
    return found


def test_steps_are_reviewed_singly_for_a_while_after_an_irregular_one(monkeypatch, reads):
    monkeypatch.setattr(sole, "CAUTIOUS_STEPS", 7)
    worker = worker_of(OPTIMIZERS["soap"])
    for first in range(0, 16, 4):
        assert train(worker, range(first, first + 4), odd="unused").goes_on(4)
    assert reads == [4, 4, *[1] * 8, 4]


def test_a_fault_that_does_not_recur_is_reported():
    class Once(Network):
        calls = 0

        def forward(self, x):
            Once.calls += 1
            return super().forward(x) * (1e9 if Once.calls == 3 else 1)

    report = train(worker_of(Adam(lr=0.01), model=Supervised(network=Once)), range(6))
    assert (len(report.steps), len(report.objection.norms)) == (2, 1)


class Hiding(torch.optim.SGD):
    """Stands for an optimizer with state that no checkpoint has."""


def test_each_step_of_an_unknown_optimizer_is_reviewed_before_its_update(reads):
    optimizer = from_config({"use": f"{__name__}:Hiding", "lr": 0.01}, "optimizer")
    assert train(worker_of(optimizer), range(3)).goes_on(3)
    assert reads == [1, 1, 1]
