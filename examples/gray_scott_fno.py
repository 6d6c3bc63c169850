"""Train neuraloperator's FNO on a running Gray-Scott simulation. Needs the `fno` extra.

python gray_scott_fno.py && billow evaluate runs/gray-scott-*
"""

import multiprocessing

import numpy as np

import billow

FNO = {"n_modes": [16, 16], "in_channels": 2, "out_channels": 2, "hidden_channels": 16}
CONFIG = {
    "name": "gray-scott",
    "source": {"contact": "gray-scott.sst"},
    "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u", "v"]}]},
    "replay": {"batch_size": 4, "batches_per_sample": 3},
    "learners": {
        "count": 1,
        "model": {
            "use": "learners.supervised:Supervised",
            "network": {"use": "neuralop.models:FNO", "n_layers": 2, **FNO},
        },
        "optimizer": {"use": "torch.optim:AdamW", "lr": 0.01},
        "schedule": {"use": "torch.optim.lr_scheduler:ExponentialLR", "gamma": 0.995},
    },
}


def laplacian(a):
    return sum(np.roll(a, shift, axis) for shift in (1, -1) for axis in (0, 1)) - 4 * a


def simulate(feed=0.026, kill=0.054):
    v = np.kron(np.random.default_rng(0).random((8, 8)) < 0.2, np.full((4, 4), 0.25))
    u = 1 - 2 * v
    with billow.Writer("gray-scott.sst", dt=40) as writer:
        for step in range(200):
            for _ in range(40):
                reaction = u * v * v
                u += 0.16 * laplacian(u) - reaction + feed * (1 - u)
                v += 0.08 * laplacian(v) + reaction - (feed + kill) * v
            writer.write(step, {"u": u, "v": v})


if __name__ == "__main__":
    simulation = multiprocessing.get_context("spawn").Process(target=simulate, daemon=True)
    simulation.start()
    run = billow.run(CONFIG, inline=True)
    simulation.join()
    print(f"validation loss: {run.summary['loss_first']:.3g} -> {run.summary['loss_last']:.3g}")
