"""Show how this machine rounds an optimizer's updates, before it takes a step with other kinds."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor, nn

from learners.components.complex_values import as_real
from learners.networks import seeded_rng
from learners.protocols import Optimizer
from learners.runtime.environment import deterministic_torch
from learners.state.snapshots import OptimizerState
from workflow.data.arrays.digests import digest_of

STEPS = 3  # `Soap` decomposes its matrices after the second
SHRINK = 2.0**-10  # of the weights, which would otherwise absorb the last bits of a small update


def digest_after_trial(plugin: Optimizer, parameters: Mapping[str, Tensor], threads: int) -> str:
    """Take a few steps with a copy of the parameters and fixed gradients, and hash the result."""
    twins = {
        name: nn.Parameter(p.detach().clone(), p.requires_grad) for name, p in parameters.items()
    }
    trained = {name: twin for name, twin in twins.items() if twin.requires_grad}
    for twin in trained.values():
        twin.data *= SHRINK
    optimizer = OptimizerState(plugin, twins)
    rng = np.random.default_rng(0)  # PyTorch's random numbers depend on the processor
    with deterministic_torch(threads), seeded_rng(0, next(iter(twins.values())).device):
        for step in range(STEPS):
            for twin in trained.values():
                twin.grad = torch.empty_like(twin)
                values = as_real(twin.grad)
                values.copy_(torch.tensor(rng.random(values.shape, np.float32) - 0.5))
            optimizer.step(step)
    weights = {name: as_real(p.detach()).cpu().double().numpy() for name, p in trained.items()}
    return digest_of(weights)
