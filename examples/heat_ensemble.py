"""Learn a time step of the 2-D heat equation from 16 simulations with different diffusivities."""

import numpy as np
from torch import nn

import billow
from learners.components.losses import RootMeanSquareError
from learners.optimizers import Soap
from learners.supervised import Supervised
from learners.torch_optim import InverseSquareRoot
from transforms.fields import NextStep, Parameters


def simulate(alpha, seed):
    u = np.random.default_rng(seed).normal(size=(8, 8)).repeat(2, 0).repeat(2, 1)
    for _ in range(16):
        yield {"u": u}
        u += alpha * (sum(np.roll(u, s, axis) for s in (1, -1) for axis in (0, 1)) - 4 * u)


def network():
    stencil = nn.Conv2d(2, 16, 3, padding=1, padding_mode="circular")
    return nn.Sequential(stencil, nn.GELU(), nn.Conv2d(16, 1, 1))


ensemble = {"parameters": {"alpha": {"min": 0.02, "max": 0.2}}, "members": 16}
chain = [
    {"use": NextStep, "records": ["u"]},
    {"use": Parameters, "names": ["alpha"], "append_to": "input"},
]
config = {
    "name": "heat",
    "seed": 1,
    "source": {"producer": simulate, "ensemble": ensemble},
    "transforms": {"chain": chain},
    "learners": {
        "count": 1,
        "model": {"use": Supervised, "network": network, "loss": {"use": RootMeanSquareError}},
        "optimizer": {"use": Soap, "lr": 0.08},
        "schedule": {"use": InverseSquareRoot},
        "ema": 0.99,
    },
}

if __name__ == "__main__":
    summary = billow.run(config, inline=True).summary
    print(f"Loss on held-out members: {summary['loss_first']:.3g} -> {summary['loss_last']:.3g}")
