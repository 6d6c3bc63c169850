"""What `billow bench step` compares with: plain DDP, and starting Ray with one PyTorch actor."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from typing import Any


def ddp_worker(
    rank: int, folder: str, fields: dict[str, Any], workers: int, steps: int, batch_size: int
) -> None:
    """Train with DDP. Rank 0 prints the time at which each step ended."""
    import torch
    from torch import distributed

    from workflow.data import plugins

    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = distributed.FileStore(f"{folder}/store", workers)
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=workers)
    model = plugins.build({"use": "learners.autoencoder:PointCloudVAE", **fields}, "model")
    generator = torch.Generator()
    module = torch.nn.ModuleList([model.build()])
    module.forward = lambda arrays: model.losses(module[0], arrays, generator)["total"]
    parallel = torch.nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.Adam(parallel.parameters(), lr=3e-4, fused=True)
    ended = []
    for batch in torch.randn(steps, batch_size, model.points, model.features):
        parallel({"particles": batch}).backward()
        optimizer.step()
        optimizer.zero_grad()
        ended.append(time.time())
    distributed.destroy_process_group()
    if rank == 0:
        print(json.dumps(ended))


def bare_ray() -> None:
    """Print the time at which a new Ray's only actor has computed something with PyTorch."""
    from workflow.runtime.ray_start import ray, start_ray

    class Worker:
        def work(self) -> float:
            import torch

            torch.ones(1).sum()
            return time.time()

    start_ray(None, 512)
    worker = ray.remote(Worker).remote()
    print(ray.get(worker.work.remote()))


if __name__ == "__main__":
    if sys.argv[1] == "ray":
        bare_ray()
    else:
        from torch.multiprocessing import spawn

        arguments = json.loads(sys.argv[2])
        with tempfile.TemporaryDirectory() as place:
            spawn(ddp_worker, (place, *arguments), nprocs=arguments[1])
