"""The ensemble of `billow bench peers`.

Each member is a program that lets a hot spot spread on a plate. A network learns the temperature
from the member's parameters and the time. Both contestants take the same number of steps.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from benchmarks.pipeline import redis_server

CELLS, OUTPUTS, BATCH, RATE, CONCURRENCY = 32, 20, 32, 0.01, 4
MEMBERS, STEPS = 16, 1000
PARAMETERS = ("diffusivity", "x", "y")  # each from 0 to 1
PROGRAM = [sys.executable, "-m", "benchmarks.pipeline.peer_ensemble"]


def temperatures(diffusivity: float, x: float, y: float) -> Iterator[Any]:
    along = np.linspace(-1.5, 2.5, CELLS)
    u = np.outer(np.exp(-3 * (along - y) ** 2), np.exp(-3 * (along - x) ** 2))
    for step in range(4 * OUTPUTS):
        neighbours = np.roll(u, 1, 0) + np.roll(u, -1, 0) + np.roll(u, 1, 1) + np.roll(u, -1, 1)
        u = u + diffusivity / 5 * (neighbours - 4 * u)
        if step % 4 == 3:
            yield u


def network() -> Any:
    from torch import nn

    hidden = [nn.Linear(len(PARAMETERS) + 1, 128), nn.GELU(), nn.Linear(128, 128), nn.GELU()]
    return nn.Sequential(*hidden, nn.Linear(128, CELLS**2), nn.Unflatten(1, (1, CELLS, CELLS)))


def billow_member() -> None:
    import billow

    with billow.Writer() as writer:
        for step, u in enumerate(temperatures(**writer.parameters)):
            writer.write(step, {"u": u})


def redis_member(point: list[float]) -> None:
    client = redis_server.connect()
    for step, u in enumerate(temperatures(*point)):
        client.rpush(redis_server.QUEUE, np.concatenate([point, [step], u.ravel()]).tobytes())


def train_on_redis(points: list[list[float]], steps: int) -> None:
    """Take one step per output while the members run, and the rest afterwards."""
    import torch

    net = network()
    optimizer = torch.optim.Adam(net.parameters(), RATE)
    samples = []
    with redis_server.serving() as client, ThreadPoolExecutor(CONCURRENCY) as launcher:
        for point in points:
            launcher.submit(subprocess.run, [*PROGRAM, "redis-member", *map(str, point)])
        for _ in range(steps):
            if len(samples) < len(points) * OUTPUTS:
                _, content = client.blpop(redis_server.QUEUE, timeout=60)
                samples.append(np.frombuffer(content).astype(np.float32))
            batch = torch.from_numpy(np.stack(random.choices(samples, k=BATCH)))
            inputs, targets = batch.split([len(PARAMETERS) + 1, CELLS**2], dim=1)
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(net(inputs).flatten(1), targets).backward()
            optimizer.step()


def train_with_billow(points: list[list[float]], steps: int) -> None:
    import billow

    ensemble = {
        "members": [dict(zip(PARAMETERS, point, strict=True)) for point in points],
        "command": [*PROGRAM, "billow-member"],
        "concurrency": CONCURRENCY,
    }
    chain = [
        {"use": "transforms.fields:Channels", "records": ["u"]},
        {"use": "transforms.fields:Parameters", "time": True},
    ]
    net = {"use": "benchmarks.pipeline.peer_ensemble:network"}
    config = {
        "source": {"ensemble": ensemble},
        "transforms": {"chain": chain, "normaliser": None},
        "replay": {"batch_size": BATCH, "reservoir": 1000, "batches_per_sample": 1},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": net},
            "optimizer": {"use": "torch.optim:Adam", "lr": RATE},
        },
        "limits": {"max_steps": steps, "steps_after_end": steps},
    }
    billow.run(config, out="run", inline=True)


def main(role: str, *arguments: str) -> None:
    if role == "billow-member":
        billow_member()
    elif role == "redis-member":
        redis_member([float(value) for value in arguments])
    else:
        share = 4 if arguments == ("1",) else 1  # of the quick form
        points = np.random.default_rng(0).uniform(size=(MEMBERS // share, len(PARAMETERS)))
        train = train_on_redis if role == redis_server.NAME else train_with_billow
        train(points.tolist(), STEPS // share)


if __name__ == "__main__":
    main(*sys.argv[1:])
