"""The optimizer's step in shares: the same bits as in one piece, whenever they were cut."""

import numpy as np
import pytest
import torch

from learners.optimizers import SGD, Adam
from learners.reducers.optimizer_shard import merge_shards, shard_state, step_shard
from learners.state.snapshots import OptimizerState, copy_weights, set_gradient
from workflow.data.types import Update


class Network(torch.nn.Module):
    """A layer, and a temperature: a parameter that is a single number."""

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(7, 13)
        self.temperature = torch.nn.Parameter(torch.tensor(0.5))


@pytest.mark.parametrize(
    "plugin", [Adam(lr=0.01, clip_norm=3.0, weight_decay=0.1), SGD(lr=0.01, momentum=0.9)]
)
@pytest.mark.parametrize("first", [0, 5], ids=["from the beginning", "on the way"])
def test_in_four_shares_it_makes_the_same_bits(plugin, first):
    torch.manual_seed(0)
    network = Network()
    parameters = dict(network.named_parameters())
    shapes = {f"weights/{name}": tuple(p.shape) for name, p in parameters.items()}
    whole = OptimizerState(plugin, parameters)
    shares = None
    for number in range(20):
        if number == first:
            state = copy_weights(network) | whole.arrays()
            shares = [shard_state(state, i, 4) for i in range(4)]
        values = torch.randn(7 * 13 + 13 + 1)
        set_gradient(parameters.values(), plugin.clip(values))
        whole.step(number)
        if shares is not None:
            update = Update(
                step=number, values=values.numpy(), heard=(), missing=(), suspects={}, reason=""
            )
            made = [step_shard(plugin, share, update) for share in shares]
            shares = [weights | moments for weights, moments in made]
    wanted, told = copy_weights(network) | whole.arrays(), merge_shards(shares, shapes)
    assert told.keys() == wanted.keys()
    assert all(np.array_equal(told[name], wanted[name]) for name in wanted)
    assert all(told[name].shape == wanted[name].shape for name in wanted)
