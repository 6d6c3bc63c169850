"""Learn a time step of the 2-D heat equation from 16 simulations with different diffusivities.

Run `python heat_ensemble.py`. Billow starts this file again for each member of the ensemble.
"""

import sys

import numpy as np

import billow


def simulate(alpha, seed):
    u = np.random.default_rng(seed).normal(size=(8, 8)).repeat(2, 0).repeat(2, 1)
    with billow.Writer() as writer:
        for step in range(16):
            writer.write(step, {"u": u})
            u += alpha * (sum(np.roll(u, s, axis) for s in (1, -1) for axis in (0, 1)) - 4 * u)


def network():
    from torch import nn  # the simulations do not need it

    stencil = nn.Conv2d(2, 16, 3, padding=1, padding_mode="circular")
    return nn.Sequential(stencil, nn.GELU(), nn.Conv2d(16, 1, 1))


ensemble = {
    "command": [sys.executable, __file__, "{alpha}", "{seed}"],
    "parameters": {"alpha": {"min": 0.02, "max": 0.2}},
    "members": 16,
}
chain = [
    {"use": "transforms.fields:NextStep", "records": ["u"]},
    {"use": "transforms.fields:Parameters", "names": ["alpha"], "append_to": "input"},
]
model = {"use": "learners.supervised:Supervised", "network": {"use": "heat_ensemble:network"}}
config = {
    "name": "heat",
    "seed": 1,
    "source": {"ensemble": ensemble},
    "transforms": {"chain": chain},
    "learners": {"count": 1, "model": model, "optimizer": {"use": "torch.optim:Adam", "lr": 0.005}},
}

if __name__ == "__main__" and len(sys.argv) == 3:
    simulate(float(sys.argv[1]), int(sys.argv[2]))
elif __name__ == "__main__":
    summary = billow.run(config, inline=True).summary
    print(f"Loss on held-out members: {summary['loss_first']:.3g} -> {summary['loss_last']:.3g}")
