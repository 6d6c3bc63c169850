"""Train with hivemind, averaging the gradients in one group at every step; see training_case.py.

Its timeouts are far below the defaults, which suit the internet. It leaves sockets in /tmp.
"""

import sys

import torch
from hivemind import DHT
from hivemind.averaging import DecentralizedAverager

from benchmarks.peers.training_case import Step, Worker, main

GIVES_UP_S = 8.0


def prepare(worker: Worker) -> Step:
    known = worker.share(None) if worker.rank else []
    dht = DHT(initial_peers=known, start=True, host_maddrs=["/ip4/127.0.0.1/tcp/0"])
    if worker.rank == 0:
        worker.share([str(address) for address in dht.get_visible_maddrs()])
    parameters = list(worker.module.parameters())
    sizes = [parameter.numel() for parameter in parameters]
    averager = DecentralizedAverager(
        [torch.zeros(sum(sizes))],
        dht,
        start=True,
        prefix="mean",
        target_group_size=worker.count,
        min_group_size=worker.survivors,
        min_matchmaking_time=0.5,
        request_timeout=0.3,
        next_chunk_timeout=1.0,
        allreduce_timeout=GIVES_UP_S,
    )

    def step(batch: torch.Tensor) -> bool:
        worker.optimizer.zero_grad()
        worker.module(batch).backward()
        with averager.get_tensors() as (flat,):
            torch.cat([parameter.grad.flatten() for parameter in parameters], out=flat)
        try:
            if averager.step(timeout=GIVES_UP_S) is None:
                return False
        except Exception as e:
            print(f"worker {worker.rank}: {e!r}", file=sys.stderr)
            return False
        with averager.get_tensors() as (flat,):
            for parameter, mean in zip(parameters, flat.split(sizes), strict=True):
                parameter.grad.copy_(mean.view_as(parameter))
        worker.optimizer.step()
        return True

    return step


if __name__ == "__main__":
    main("hivemind", prepare)
