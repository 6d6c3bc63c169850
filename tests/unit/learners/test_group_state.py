"""An optimizer restored from arrays continues like one that was never interrupted."""

import pytest
import torch

from learners.state.restrictions import check_gradients_only
from learners.state.snapshots import GROUPS, OptimizerState
from learners.torch_optim import Scheduled, from_config
from tests.support.user_code import HERE
from workflow.data.plugins import Call
from workflow.errors import CheckpointError, ConfigError

DECAY = {"use": "torch.optim.lr_scheduler:ExponentialLR", "gamma": 0.9}


def plugin(schedule=None, use=f"{HERE}:Adaptive", lr=0.1, **options):
    built = from_config({"use": use, "lr": lr, **options}, "test")
    return Scheduled(optimizer=built, schedule=Call.of(schedule, "test")) if schedule else built


class Training:
    def __init__(self, optimizer):
        start = {"a": torch.linspace(-1, 2, 5), "b": torch.zeros(3)}
        self.weights = {name: torch.nn.Parameter(value) for name, value in start.items()}
        self.optimizer = OptimizerState(optimizer, self.weights)

    def train(self, steps):
        for step in steps:
            for p in self.weights.values():
                p.grad = torch.cos(p.detach() + step)
            self.optimizer.step(step)
        return self

    def take_over(self, other, steps):
        entries = self.optimizer.checked(other.optimizer.arrays())
        for stage in ("before", "after"):
            for name, p in self.weights.items():
                p.detach().copy_(other.weights[name].detach())
            if stage == "before":
                self.optimizer.restart(steps)
                self.optimizer.load(entries)
        return self


@pytest.mark.parametrize("schedule", [None, DECAY])
@pytest.mark.parametrize("adapts_lr", [False, True])
@pytest.mark.parametrize("ahead", [0, 9], ids=["new", "rolled back"])
def test_training_continues_exactly(schedule, adapts_lr, ahead):
    optimizer = plugin(schedule, adapts_lr=adapts_lr)
    whole = Training(optimizer).train(range(5))
    second = Training(optimizer).train(range(ahead)).take_over(whole, 5)
    third = Training(optimizer).take_over(second, 5).train(range(5, 10))
    whole.train(range(5, 10))
    assert all(map(torch.equal, whole.weights.values(), third.weights.values()))


@pytest.mark.parametrize(("schedule", "expected"), [(None, 0.5), (DECAY, 0.5 * 0.9**5)])
def test_a_changed_setting_takes_effect_and_the_state_is_kept(schedule, expected):
    before = Training(plugin(schedule)).train(range(5))
    after = Training(plugin(schedule, lr=0.5)).take_over(before, 5)
    assert after.optimizer.groups[0]["recent"] == before.optimizer.groups[0]["recent"]
    assert after.train([5]).optimizer.lr == pytest.approx(expected)


@pytest.mark.parametrize("schedule", [None, DECAY])
def test_settings_alone_are_not_saved(schedule):
    training = Training(plugin(schedule, use="torch.optim:AdamW")).train(range(3))
    assert GROUPS not in training.optimizer.arrays()


def test_a_damaged_record_is_refused():
    optimizer = Training(plugin()).train(range(3)).optimizer
    arrays = optimizer.arrays()
    with pytest.raises(CheckpointError, match="param_groups"):
        optimizer.checked(arrays | {GROUPS: arrays[GROUPS][:-9]})


def test_a_sharded_optimizer_refuses_state_in_groups():
    with pytest.raises(ConfigError, match="param_groups"):
        check_gradients_only("reducer.sends: weights", torch.nn.Linear(2, 2), plugin())
