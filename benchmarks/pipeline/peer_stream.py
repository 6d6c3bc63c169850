"""The streaming job of `billow bench peers`.

A paced solver sends a float64 field. The trainer keeps the newest fields as float32, and draws one
sample per output into batches. Its network is so small that the data's path is all that counts.
The solver pauses before and after its timed outputs, until the benchmark has read the clocks.
"""

from __future__ import annotations

import json
import random
import statistics
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.pipeline import redis_server


class Case(NamedTuple):
    shape: tuple[int, int]
    interval_s: float
    untimed: int
    timed: int
    batch: int
    kept: int


CASES = {
    "64 KiB": Case((64, 128), interval_s=0.01, untimed=96, timed=800, batch=8, kept=64),
    "32 MiB": Case((2048, 2048), interval_s=0.15, untimed=10, timed=40, batch=2, kept=4),
}
PAUSES = ("before", "after")  # files that the solver makes, and the benchmark deletes
REPORT = "solver.json"
BATCHES = Path("batches")  # grows by one byte for each
QUIET_S = 0.5  # without a batch, after which the trainer has caught up
NEVER = 10**6  # steps


def network() -> Any:
    from torch import nn

    return nn.Linear(8, 1)


def loss(net: Any, batch: Any) -> Any:
    return net(batch[:, 0, 1, :8]).square().mean()


def count_batch() -> None:
    with BATCHES.open("ab") as file:
        file.write(b".")


def pause(name: str) -> int:
    """Wait for the trainer and then for the benchmark. Return the number of batches so far."""
    BATCHES.touch()
    batches = 0
    while not batches or batches < BATCHES.stat().st_size:
        batches = BATCHES.stat().st_size
        time.sleep(QUIET_S)
    Path(name).touch()
    while Path(name).exists():
        time.sleep(0.1)
    return batches


@contextmanager
def sender(contestant: str) -> Iterator[Callable[[int, Any], object]]:
    if contestant == redis_server.NAME:
        client = redis_server.connect()
        yield lambda _, field: client.rpush(redis_server.QUEUE, memoryview(field).cast("B"))
        client.rpush(redis_server.QUEUE, b"")
    else:
        import billow

        with billow.Writer("u.sst") as writer:
            yield lambda step, field: writer.write(step, {"u": field})


def solve(contestant: str, case: Case, *, quick: bool) -> None:
    field = np.random.default_rng(0).normal(size=case.shape)
    sends_s: list[float] = []
    batches = []
    timed = case.timed // 5 if quick else case.timed
    with sender(contestant) as send:
        for outputs, name in zip((case.untimed, timed), PAUSES, strict=True):
            for _ in range(outputs):
                time.sleep(case.interval_s)
                field[0, 1] = len(sends_s) / case.timed
                began = time.perf_counter()
                send(len(sends_s), field)
                sends_s.append(time.perf_counter() - began)
            batches.append(pause(name))
        report = {
            "send_s": statistics.median(sends_s[case.untimed :]),
            "trained_bytes": (batches[1] - batches[0]) * case.batch * field.nbytes,
        }
        Path(REPORT).write_text(json.dumps(report))


def train_on_redis(case: Case) -> None:
    import torch

    net = network()
    optimizer = torch.optim.Adam(net.parameters())
    kept: deque[Any] = deque(maxlen=case.kept)
    outputs = 0
    with redis_server.serving() as client:
        while content := client.blpop(redis_server.QUEUE)[1]:
            kept.append(np.frombuffer(content).reshape(1, *case.shape).astype(np.float32))
            outputs += 1
            if outputs % case.batch == 0:
                count_batch()
                optimizer.zero_grad()
                loss(net, torch.from_numpy(np.stack(random.sample(kept, case.batch)))).backward()
                optimizer.step()


@dataclass(frozen=True)
class Model:
    """The same network and loss, as Billow's plug-in."""

    def needs(self) -> Mapping[str, Any]:
        return {"target": (1, None, None)}

    def build(self) -> Any:
        return network()

    def losses(self, network: Any, arrays: Mapping[str, Any], generator: Any) -> Mapping[str, Any]:
        if generator is not None:  # a validation has none
            count_batch()
        return {"total": loss(network, arrays["target"])}


def train_with_billow(case: Case, *, inline: bool) -> None:
    import billow

    chain = [{"use": "transforms.fields:Channels", "records": ["u"]}]
    config = {
        "source": {"contact": "u.sst"},
        "transforms": {"count": 1, "chain": chain, "normaliser": None},
        "validation": {"every": NEVER, "evaluate_every": NEVER},
        "replay": {
            "batch_size": case.batch,
            "batches_per_sample": 1 / case.batch,
            "recent": 1,
            "reservoir": case.kept - 1,
            "replay_fraction": 0.75,
            "keep": "Everyone",
            "evict": "Oldest",
        },
        "learners": {
            "count": 1,
            "model": {"use": "benchmarks.pipeline.peer_stream:Model"},
            "optimizer": {"use": "torch.optim:Adam"},
            "checkpoint_every": NEVER,
        },
    }
    billow.run(config, out="run", inline=inline)


def main(role: str, contestant: str, size: str, quick: str = "0") -> None:
    if role == "solve":
        solve(contestant, CASES[size], quick=quick == "1")
    elif contestant == redis_server.NAME:
        train_on_redis(CASES[size])
    else:
        train_with_billow(CASES[size], inline=contestant == "inline")


if __name__ == "__main__":
    main(*sys.argv[1:])
