"""`damping` opposes the growth of noise in amplified states, and changes only the gradient."""

import math

import pytest
import torch
from torch import nn

from learners.data.inputs import VALID
from learners.supervised import Supervised
from learners.supervision.damping import MOST_GAIN, draw_gain, surviving_noise

WAVE = torch.sin(torch.arange(32) * 2 * math.pi / 32)


class UnstableBeyondData(nn.Module):
    """Amplifies only values above 1. Its last channel is given."""

    def __init__(self):
        super().__init__()
        self.gain = nn.Parameter(torch.tensor(1.0))

    def forward(self, fields):
        return 0.9 * fields[:, :1] + self.gain * (fields[:, :1] - 1).relu()


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("segment", [None, 1])
def test_only_the_gradient_changes_and_it_opposes_an_instability_that_no_sample_shows(
    masked, segment
):
    inputs = torch.stack([WAVE, 0 * WAVE]).expand(2, 2, 32)
    arrays = {"input": inputs, "target": 0.8 * inputs[:, :1]}
    if masked:
        arrays["input" + VALID] = (WAVE > -0.9).expand(2, 2, 32)
    found = []
    for damping in (0, 0.25):
        settings = {"input_frames": 1, "damping": damping, "segment": segment}
        model = Supervised(network=UnstableBeyondData(), **settings)
        network = model.build()
        total = model.losses(network, arrays, torch.Generator().manual_seed(0))["total"]
        total.backward()
        found.append((float(total.detach()), float(network.gain.grad)))
    assert found[1][0] == found[0][0]
    assert found[1][1] > 1e-3 > abs(found[0][1])


def test_frames_are_amplified_but_not_given_fields_and_the_state_itself_costs_nothing():
    seen = []

    def predict(arrays):
        seen.append(arrays["input"])
        return 3 * arrays["input"][:, 1:2] + 100

    arrays = {"input": WAVE.expand(4, 3, 32), "target": WAVE.expand(4, 1, 32)}
    generator = torch.Generator().manual_seed(0)
    for _ in range(50):
        loss = surviving_noise(predict, arrays, torch.full((1, 2, 32), 0.1), draw_gain(generator))
        assert float(loss) == pytest.approx(0.3, rel=1e-3)
    gains = torch.stack(seen)[:, 0].amax(dim=-1)  # by draw and channel
    assert torch.equal(gains[:, 0], gains[:, 1])
    assert 1 <= gains[:, 0].min() < 1.2 < 2.3 < gains[:, 0].max() <= MOST_GAIN
    assert (gains[:, 2] == 1).all()
