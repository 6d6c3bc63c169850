"""Learn the chaotic Kuramoto-Sivashinsky equation from 12 simulations, with four unrolled steps."""

import numpy as np

import billow


def trajectory(seed):
    """Solve u_t = -u u_x - u_xx - u_xxxx on a ring of length 64, with an integrating factor."""
    k, h = 2 * np.pi * np.fft.rfftfreq(64), 0.1
    half = np.exp(h * (k**2 - k**4) / 2)
    v = np.fft.rfft(np.random.default_rng(seed).normal(size=64)) * (k > 0)
    for step in range(2000):
        middle = half * (v - 0.25j * h * k * np.fft.rfft(np.fft.irfft(v) ** 2))
        v = half * (half * v - 0.5j * h * k * np.fft.rfft(np.fft.irfft(middle) ** 2))
        if step >= 500 and step % 10 == 0:
            yield {"u": np.fft.irfft(v)}


network = {"use": "learners.unet:UNet", "channels": 1, "dimensions": 1, "periodic": True}
loss = {"use": "learners.components.losses:RootMeanSquareError"}
config = {
    "name": "ks",
    "source": {"producer": trajectory, "ensemble": {"members": 12}},
    "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"], "unroll": 4}]},
    "replay": {"reservoir": 2000, "replay_fraction": 0.9, "batches_per_sample": 0.25},
    "learners": {
        "count": 1,
        "model": {"use": "learners.supervised:Supervised", "network": network, "loss": loss},
        "optimizer": {"use": "learners.optimizers:Soap", "lr": 0.08},
        "schedule": {"use": "learners.torch_optim:InverseSquareRoot"},
        "ema": 0.99,
    },
    "limits": {"steps_after_end": 400},
}

if __name__ == "__main__":
    print(f"Next: billow evaluate {billow.run(config, inline=True).folder}")
