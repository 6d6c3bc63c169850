"""Train Billow's point-cloud VAE in several processes that average with another library.

The command line is one JSON list: model fields, workers, steps, batch size, and the step after
which the last worker is killed (or null). The output is one JSON line with the time of each of the
first worker's updates, and the number of its steps that gave no update after the kill.
"""

import contextlib
import itertools
import json
import multiprocessing
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from importlib import metadata
from typing import Any, NamedTuple

import torch

from learners.autoencoder import PointCloudVAE

HANGS_S = 30.0
Step = Callable[[torch.Tensor], bool]  # trains on a batch; returns whether it made an update


class Worker(NamedTuple):
    rank: int
    count: int
    survivors: int
    module: torch.nn.Module  # maps a batch to its loss
    optimizer: torch.optim.Optimizer
    share: Callable[[Any], Any]  # returns the argument that rank 0 passes


def main(library: str, prepare: Callable[[Worker], Step]) -> None:
    fields, count, steps, batch_size, kill_at = json.loads(sys.argv[1])
    context = multiprocessing.get_context("fork")
    shared, ready = context.SimpleQueue(), context.Barrier(count)
    reports, report = context.Pipe(duplex=False)
    torch.set_num_threads(1)
    model, generator = PointCloudVAE(**fields), torch.Generator()
    module = torch.nn.ModuleList([model.build()])
    module.forward = lambda batch: model.losses(module[0], {"particles": batch}, generator)["total"]
    optimizer = torch.optim.Adam(module.parameters(), lr=3e-4, fused=True)

    def work(rank: int) -> None:
        def share(value: Any) -> Any:
            for _ in range(count if rank == 0 else 0):
                shared.put(value)
            return shared.get()

        os.setsid()  # a worker may be several processes, which are killed together
        torch.manual_seed(rank)
        batches = torch.randn(steps, batch_size, model.points, model.features)
        module(batches[0]).backward()  # loads the kernels before others wait for this worker
        step = prepare(Worker(rank, count, count - (kill_at is not None), module, optimizer, share))
        ready.wait(HANGS_S)
        for batch in itertools.cycle(batches):
            updated = step(batch)
            if rank == 0:
                report.send((updated, time.time()))

    workers = [context.Process(target=work, args=(rank,)) for rank in range(count)]
    times, lost, killed_at, began = [], 0, None, time.time()
    for worker in workers:
        worker.start()
    try:
        while len(times) < steps:
            if not reports.poll(HANGS_S) or time.time() - (times or [began])[-1] > HANGS_S:
                raise TimeoutError(f"{library} stalled for {HANGS_S:g} s after {len(times)} steps.")
            updated, at = reports.recv()
            times += [at] * updated
            lost += not updated and killed_at is not None
            if updated and len(times) == kill_at:
                time.sleep(random.uniform(0, times[-1] - times[-2]))
                killed_at = time.time()
                os.killpg(workers[-1].pid, signal.SIGKILL)
    finally:
        for worker in workers:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
    name = f"{library} {metadata.version(library)}"
    print(json.dumps({"name": name, "times": times, "lost": lost, "killed_at": killed_at}))
