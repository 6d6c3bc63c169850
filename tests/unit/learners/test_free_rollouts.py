"""A free rollout opposes a model that runs away, and leaves alone a field that really grows."""

import math

import pytest
import torch
from torch import nn

from learners.data.inputs import VALID
from learners.runtime.capture import taking_step
from learners.supervised import Supervised
from learners.supervision.free_rollouts import (
    FreeRollout,
    add_range,
    is_due,
    note_batch,
    range_buffer,
)

X = torch.arange(32) * 2 * math.pi / 32
WAVE, ZIGZAG = torch.sin(X), torch.cos(16 * X)


def channels(*fields):
    return torch.stack([field * torch.ones(32) for field in fields])


def standing(t, rate):
    return math.exp(rate * t) * channels(math.cos(t / 9) * WAVE, math.sin(t / 9) * WAVE)


# The state after t steps, for data between -1 and 1.
LEFT_ALONE = {
    "stationary": lambda t: channels(torch.sin(X - t), 0.5),
    "a small excursion": lambda t: channels((1 + 0.2 * math.sin(t / 20)) * WAVE, 0),
    "decay": lambda t: channels(0.97**t * WAVE, 0),
    "fast growth": lambda t: channels(1.3**t * WAVE, 0),
    "slow growth": lambda t: channels(1.004**t * torch.sin(X - t), 0),
    "growth from a faint seed": lambda t: channels(1e-3 * 1.05**t * WAVE, 0),
    "linear growth": lambda t: channels((1 + t / 100) * WAVE, 0),
    "a growing standing wave": lambda t: standing(t, 0.004),
    "heating from below the mean": lambda t: channels(t / 50 - 0.8 + 0.1 * 0.9**t * WAVE, 0),
    "cooling": lambda t: channels(-t / 100, math.cos(t / 30) * WAVE),
    "beside a fluctuating field": lambda t: channels(1.01**t * WAVE / 2, math.cos(t / 20) * WAVE),
}
OPPOSED = {
    "a zigzag on a decaying wave": lambda t: channels(0.99**t * WAVE + 1e-4 * 1.06**t * ZIGZAG, 0),
    "a late blow-up": lambda t: channels(
        (0.8 + 0.1 * math.cos(t / 15) + 1.1 ** (t - 200)) * WAVE, 0
    ),
    "a wide excursion": lambda t: channels((1 + 0.6 * math.sin(t / 30)) * WAVE, 0),
    "beside a slight drift": lambda t: channels((0.99**t + 1.1 ** (t - 150)) * WAVE, t / 1e4),
}


def loss_of(history, second_range=1.0):
    """The state has two frames, of which the older one only counts the steps."""

    def step(network, states):
        times = [float(state[0, 0]) + 1 for state in states]
        return torch.stack([torch.cat([channels(t, t), history(t)]) for t in times])

    start = torch.cat([channels(0, 0), history(0)])[None]
    high = torch.tensor([1.0, second_range])
    return FreeRollout(nn.Identity(), step, -high, high, 1.0).loss(start, 300)


@pytest.mark.parametrize("name", LEFT_ALONE)
def test_it_is_left_alone(name):
    assert loss_of(LEFT_ALONE[name]) is None


@pytest.mark.parametrize("name", OPPOSED)
def test_it_is_opposed(name):
    assert loss_of(OPPOSED[name]) > 0


@pytest.mark.parametrize("rounding", [0.0, 1e-16])
def test_a_constant_channel_does_not_end_the_rollout(rounding):
    def history(t):
        return OPPOSED["a late blow-up"](t) + channels(0, 1e-3)

    assert loss_of(history, rounding) == loss_of(history) > 0


def test_the_host_reads_only_between_blocks_of_steps(monkeypatch):
    reads = []
    for name in ("__bool__", "item", "tolist"):
        read = getattr(torch.Tensor, name)
        monkeypatch.setattr(torch.Tensor, name, lambda t, read=read: reads.append(1) or read(t))
    assert loss_of(LEFT_ALONE["stationary"]) is None
    assert 0 < len(reads) < 30


@pytest.mark.parametrize("lost_at", [17, 24, 32])
def test_a_rollout_ends_at_its_first_lost_state_which_is_never_advanced(lost_at):
    times = []

    def history(t):
        times.append(t)
        return channels((3 if t >= lost_at else 0.99**t) * WAVE, 0)

    excess = (3 * WAVE).abs().sub(1.3).clamp(min=0)
    assert loss_of(history) == pytest.approx(excess.square().mean().div(2).sqrt() / 4)
    assert max(times) == lost_at


def test_the_range_outlasts_a_batch_and_rollouts_come_at_a_fixed_cost():
    network = nn.Identity()
    add_range(network)
    due = []
    for step in range(9):
        note_batch(network, (3 if step == 0 else 1) * WAVE[None, None])
        with taking_step(step):
            due += [step] if is_due(60) else []
    assert due == [3, 7]
    assert range_buffer(network, 1)[:2, 0].tolist() == pytest.approx([-3, 3], rel=0.01)


# The amplitudes in 200 outputs.
OUTGROWING = {
    "decay, then growth": lambda t: 0.97**t + 2 * 1.03 ** (t - 200),
    "fluctuation, then growth": lambda t: 1 + 0.3 * math.sin(t / 4) + 2 * 1.04 ** (t - 200),
    "rest, then a slow rise": lambda t: 1 + max(0, t - 120) / 160,
}
BOUNDED = {
    "stationary": lambda t: 1,
    "decay": lambda t: 0.97**t,
    "fluctuation": lambda t: 1 + 0.5 * math.sin(t / 4) * math.sin(t / 17),
    "saturation": lambda t: 1 / (1 + math.exp(6 - t / 12)),
}


class Late(nn.Module):
    """Damps the first channel, and lets the second outgrow any data after 100 steps."""

    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.tensor(1.0))
        self.calls = 0

    def forward(self, fields):
        is_batch = len(fields) == 8
        self.calls = 0 if is_batch else self.calls + 1
        return fields * channels(0.9, self.gain * (0.99 if self.calls < 100 else 1.06))


@pytest.mark.parametrize("unroll", [1, 4])
@pytest.mark.parametrize("name", [*OUTGROWING, *BOUNDED])
def test_late_growth_is_opposed_only_if_the_data_does_not_show_it(name, unroll):
    amplitude = (OUTGROWING | BOUNDED)[name]
    data = torch.stack(
        [channels(5 * 0.9**t * WAVE, amplitude(t) * torch.sin(X - t)) for t in range(200)]
    )
    gradients = []
    for steps in (None, 300):
        model = Supervised(network=Late(), input_frames=1, free_rollout=steps)
        network, generator = model.build(), torch.Generator().manual_seed(0)
        for step in range(40):
            starts = torch.randint(200 - unroll, (8,), generator=generator)
            targets = data[starts[:, None] + 1 + torch.arange(unroll)]
            with taking_step(step):
                total = model.losses(network, {"input": data[starts], "target": targets}, generator)
        gradients.append(float(torch.autograd.grad(total["total"], network.gain)[0]))
    assert (gradients[1] != gradients[0]) == (name in BOUNDED)


class Unstable(nn.Module):
    """Damps the first channel, and amplifies the second. The third is given."""

    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.tensor(1.0))

    def forward(self, fields):
        wave, seed = fields[:, 0], fields[:, 1]
        return torch.stack([0.95 * wave + 0.1 * self.gain * seed * fields[:, 2], 1.1 * seed], 1)


@pytest.mark.parametrize("masked", [False, True])
def test_only_the_gradient_of_a_batch_changes(masked):
    inputs = channels(WAVE, 1e-3 * ZIGZAG, 1)[None].repeat(2, 1, 1)
    arrays = {"input": inputs, "target": channels(WAVE, 30 * WAVE)[None].repeat(2, 1, 1)}
    if masked:
        arrays["input" + VALID] = (X > 1).expand(2, 3, 32)
    found = []
    for steps in (None, 300):
        model = Supervised(network=Unstable(), input_frames=1, free_rollout=steps)
        network = model.build()
        for step in range(20):
            with taking_step(step):
                total = model.losses(network, arrays, torch.Generator())["total"]
        found.append((float(total.detach()), float(torch.autograd.grad(total, network.gain)[0])))
    assert found[1][0] == found[0][0]
    assert found[1][1] > found[0][1] + 0.01
