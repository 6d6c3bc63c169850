"""Average with torchft over three replicas, one of which is killed in the middle of a step.

    P/bin/python benchmarks/peers/torchft_steps.py VALUES STEPS

Runs STEPS steps before the kill and STEPS from it onwards. Uncommitted steps count as lost, and
step time is measured from the last committed step. The lighthouse waits 500 ms for a missing
replica. Prints a JSON line.
"""

import json
import multiprocessing
import os
import signal
import statistics
import sys
import time
from datetime import timedelta
from importlib import metadata
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier

import torch
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer

COUNT = 3
KILLED = 2
HANGS_S = 60.0
PATIENCE = timedelta(seconds=10)


def replica(
    index: int, lighthouse: str, values: int, steps: int, all_here: Barrier, parent: Connection
) -> None:
    """Take the steps; tell the time of each committed one, and how many were lost."""
    torch.set_num_threads(1)
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=PATIENCE),
        load_state_dict=lambda state: None,
        state_dict=dict,
        min_replica_size=2,
        timeout=PATIENCE,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=f"replica_{index}",
        hostname="127.0.0.1",
        init_sync=False,
    )
    all_here.wait(HANGS_S)
    took_s, lost = {}, 0
    began = time.perf_counter()
    while (step := manager.current_step()) < 2 * steps:
        manager.start_quorum()
        work = manager.allreduce(torch.full((values,), float(index)))
        if index == KILLED and step >= steps:
            os.kill(os.getpid(), signal.SIGKILL)
        work.wait()
        if manager.should_commit():
            ended = time.perf_counter()
            took_s[step], began = ended - began, ended
        else:
            lost += 1
    parent.send((took_s, lost))
    manager.shutdown(wait=False)


def main() -> None:
    values, steps = map(int, sys.argv[1:])
    context = multiprocessing.get_context("spawn")  # the lighthouse has threads
    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=2, join_timeout_ms=500)
    all_here = context.Barrier(COUNT)
    pipes = []
    for index in range(COUNT):
        ours, its = context.Pipe()
        given = (index, lighthouse.address(), values, steps, all_here, its)
        context.Process(target=replica, args=given, daemon=True).start()
        pipes.append(ours)
    clean, struck, lost = [], [], 0
    for pipe in pipes[:KILLED]:
        if not pipe.poll(HANGS_S):
            raise TimeoutError(f"A replica has not answered for {HANGS_S:.0f} s.")
        took_s, its_lost = pipe.recv()
        clean += [s for step, s in took_s.items() if step < steps]
        struck += [s for step, s in took_s.items() if step >= steps]
        lost += its_lost
    found = {
        "version": metadata.version("torchft"),
        "clean_s": statistics.median(clean),
        "slowest_s": max(struck),
        "lost": lost,
        "of": lost + len(struck),
    }
    print(json.dumps(found))


if __name__ == "__main__":
    main()
