"""A small study of a drifting wave, as a config in Python."""

import numpy as np

NEXT = {"use": "transforms.fields:NextStep", "records": ["u"]}
SPEED = {"use": "transforms.fields:Parameters", "names": ["speed"], "append_to": "input"}
SINGLE = ("source.ensemble=null", "source.producer.outputs=20")


def simulate(seed, speed=0.5, outputs=6, gain=1.0):
    u = 300 + gain * np.random.default_rng(seed).normal(size=16)
    for _ in range(outputs):
        yield {"u": u}
        u = u + speed * (np.roll(u, 1) - u) / 8


def source(**more):
    return {"producer": {"use": simulate}, **more}


def study(chain=(NEXT, SPEED), channels=2, **model):
    network = {"use": "torch.nn:Conv1d", "in_channels": channels, "out_channels": 1}
    network |= {"kernel_size": 3, "padding": 1, "padding_mode": "circular"}
    return {
        "source": source(ensemble={"parameters": {"speed": {"min": 0.2, "max": 1}}, "members": 8}),
        "transforms": {"chain": chain},
        "replay": {"batches_per_sample": 1},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network, **model},
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.05},
        },
    }


def states(seed, **arguments):
    """Return the outputs as (outputs, 1, cells)."""
    return np.stack([output["u"] for output in simulate(seed, **arguments)])[:, None]


def vrmse(prediction, truth):
    return np.mean(np.sqrt(np.square(prediction - truth).mean(-1)) / truth.std(-1))
