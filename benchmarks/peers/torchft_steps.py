"""Train with torchft's DDP over Gloo; see training_case.py.

The lighthouse waits only 100 ms for a missing replica, which keeps the pause short.
"""

from datetime import timedelta
from typing import Any

import torch
from torch.distributed import TCPStore
from torchft import DistributedDataParallel, Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer

from benchmarks.peers.training_case import Step, Worker, main

PATIENCE = timedelta(seconds=10)
SERVERS: list[Any] = []  # they stop when no longer referenced


class Parallel(DistributedDataParallel):
    """torchft 0.2.0's own hook also waits, but fails an assertion when a replica dies."""

    @staticmethod
    def _comm_hook(state, bucket):
        state.allreduce(bucket.buffer()).wait()
        future = torch.futures.Future()
        future.set_result(bucket.buffer())
        return future


def prepare(worker: Worker) -> Step:
    def load(state: dict[str, Any]) -> None:
        for name, part in parts.items():
            part.load_state_dict(state[name])

    parts, address = {"module": worker.module, "optimizer": worker.optimizer}, None
    if worker.rank == 0:
        SERVERS.append(LighthouseServer("127.0.0.1:0", worker.survivors, join_timeout_ms=100))
        address = SERVERS[-1].address()
    SERVERS.append(store := TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False))
    manager = Manager(
        pg=ProcessGroupGloo(timeout=PATIENCE),
        load_state_dict=load,
        state_dict=lambda: {name: part.state_dict() for name, part in parts.items()},
        min_replica_size=worker.survivors,
        timeout=PATIENCE,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=worker.share(address),
        replica_id=f"replica_{worker.rank}",
        hostname="127.0.0.1",
        init_sync=False,
    )
    parallel = Parallel(manager, worker.module)

    def step(batch: torch.Tensor) -> bool:
        manager.start_quorum()
        worker.optimizer.zero_grad()
        parallel(batch).backward()
        if committed := manager.should_commit():
            worker.optimizer.step()
        return committed

    return step


if __name__ == "__main__":
    main("torchft", prepare)
