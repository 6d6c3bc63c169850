"""Learn the subgrid stress of Burgers turbulence, and compare it with the gradient model."""

import numpy as np

import billow

FINE, COARSE = 512, 64  # cells on a ring of length 2 pi
WIDTH = 4 * np.pi / COARSE  # of the Gaussian filter
NU, DT = 0.01, 0.002


def filtered(field):
    k = np.arange(FINE // 2 + 1)
    return np.fft.irfft(np.fft.rfft(field) * np.exp(-((k * WIDTH) ** 2) / 24))[:: FINE // COARSE]


def trajectory(seed):
    """Solve u_t = -u u_x + nu u_xx. Only the filtered fields leave the solver."""
    k, rng = np.arange(FINE // 2 + 1), np.random.default_rng(seed)
    half = np.exp(-NU * k**2 * DT / 2)
    v = np.fft.rfft(rng.normal(size=FINE)) * ((k > 0) & (k < 9))
    v /= np.abs(np.fft.irfft(v)).max()
    for step in range(1000):
        middle = half * (v - 0.25j * DT * k * np.fft.rfft(np.fft.irfft(v) ** 2))
        v = half * (half * v - 0.5j * DT * k * np.fft.rfft(np.fft.irfft(middle) ** 2))
        if step >= 200 and step % 20 == 0:
            u, slope = np.fft.irfft(v), np.fft.irfft(1j * k * v)
            yield {
                "u": filtered(u),
                "stress": filtered(u**2) - filtered(u) ** 2,
                "clark": WIDTH**2 / 12 * filtered(slope) ** 2,  # Clark et al. 1979
            }


def channels(record, name):
    return {"use": "transforms.fields:Channels", "records": [record], "name": name}


chain = [channels("u", "input"), channels("stress", "target"), channels("clark", "gradient")]
network = {"use": "learners.unet:UNet", "channels": 1, "dimensions": 1, "periodic": True}
loss = {"use": "learners.components.losses:RootMeanSquareError"}
config = {
    "name": "subgrid",
    "source": {"producer": trajectory, "ensemble": {"members": 48}},
    "transforms": {"chain": chain},
    "validation": {"baselines": ["gradient"]},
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
    print(billow.run(config, inline=True))
