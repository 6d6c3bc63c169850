"""Train on a running simulation in your own loop. Start this with python or with torchrun."""

import multiprocessing
import os

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.functional import mse_loss

import billow

CONFIG = {
    "name": "own-loop",
    "seed": 0,
    "source": {"contact": "heat.sst"},
    "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
    "replay": {"batch_size": 8, "batches_per_sample": 8},
}


def simulate() -> None:
    """Advect and diffuse random noise on a periodic grid."""
    u = np.random.default_rng(0).normal(size=(32, 32))
    with billow.Writer("heat.sst") as writer:
        for step in range(100):
            writer.write(step, {"u": u})
            laplacian = sum(np.roll(u, shift, axis) - u for shift in (-1, 1) for axis in (0, 1))
            u = np.roll(u + 0.005 * laplacian, 1, axis=1)


if __name__ == "__main__":
    if os.environ.get("RANK", "0") == "0":
        multiprocessing.get_context("spawn").Process(target=simulate, daemon=True).start()
    torch.manual_seed(0)
    model: torch.nn.Module = torch.nn.Conv2d(1, 1, 3, padding=1, padding_mode="circular")
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.03)

    with billow.dataset(CONFIG) as data:
        for batch in torch.utils.data.DataLoader(data, batch_size=None):
            optimizer.zero_grad()
            mse_loss(model(batch["input"]), batch["target"]).backward()
            optimizer.step()

    held_out = data.held_out()
    truth = held_out.denormalise("target")
    error = mse_loss(held_out.denormalise("target", model(held_out["input"])), truth)
    persistence = mse_loss(held_out.denormalise("input"), truth)
    print(f"held-out MSE {error:.2e}, persistence {persistence:.2e}")
    if dist.is_initialized():
        dist.destroy_process_group()
