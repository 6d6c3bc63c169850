"""Cost of sampling a replay batch, compared with the Artificial Scientist's buffer and a list.

All three use the same samples and batch size. The published buffer is reimplemented from its
description (benchmarks/peers/published_replay.py); the list samples uniformly from all data. Both
only stack rows. A replay shard also identifies each row, counts its draws and samples reproducibly,
at a cost independent of sample size. Normalisation with running moments is reported separately,
because the peers normalise once with constants. Rounds are interleaved; results are median CPU
times.

`bytes copied` is the peak allocation per batch, as a multiple of the batch size. `ever replayed` is
the fraction of a run's samples drawn from the reservoir at least once, at the published number of
batches per new sample. The last rows time a new sample in a full reservoir, whose samples span
about 20 octaves of pace and of spread.
"""

from __future__ import annotations

import random
import statistics
import time
import tracemalloc
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np

from benchmarks.common.rows import show
from benchmarks.peers.published_replay import PublishedBuffer, stacked
from learners.replay import Shard
from learners.replay_policies import RegimeBalanced, Uniform
from transforms.normalise import RunningNormaliser
from workflow.data.types import Array, Box, Descriptor, Sample

SHAPES: dict[str, dict[str, tuple[int, ...]]] = {
    "256 electrons": {"particles": (256, 6)},
    "30,000 electrons, 512 frequencies": {"particles": (30_000, 6), "spectrum": (512,)},
}
NOW, MEMORY, ROWS = 10, 20, 8  # as published
SAMPLES = 60
ROUND_S = 0.1  # about so long is a round of each
RUN, BATCHES = 400, 48  # samples of a run, batches for each of them
RESERVOIRS, INSERTED = (200, 2_000, 10_000, 100_000), 3_000
Ways = dict[str, Callable[[], Any]]


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Time and weigh batches of small and of large samples; print the table."""
    rows = []
    for size, shapes in SHAPES.items():
        samples = _samples(shapes)
        ways = _ways(samples)
        rates = _rates(ways, rounds=3 if quick else 15)
        copies = {name: _copies(way, shapes) for name, way in ways.items()}
        rows += [
            _row(f"{size}: batches", "1/s", "shard", peer, rates) for peer in ("published", "list")
        ]
        rows += [
            _row(f"{size}: batches, normalised", "1/s", "normalised", None, rates),
            _row(f"{size}: bytes copied", "1", "shard", "published", copies, less=True),
        ]
    rows.append(_row(f"of {RUN} samples, ever replayed", "%", "shard", "published", _replayed()))
    for size in RESERVOIRS[: 1 if quick else None]:
        costs = _insertion_costs(size)
        rows.append(_row(f"a new sample beside {size:,}", "µs", *costs, costs, less=True))
    show(f"batches of {ROWS} rows from replay", rows, 1)
    return rows


def _insertion_costs(size: int) -> dict[str, float]:
    """Return the microseconds for a new sample, by policy."""
    (sample,) = _samples({"u": (4,)}, 1)
    descriptors = np.random.default_rng(1).normal(0, 3, (size + 3 * INSERTED, 2)).tolist()
    samples = [
        replace(sample, iteration=i, descriptor=Descriptor(*numbers))
        for i, numbers in enumerate(descriptors)
    ]
    costs = {}
    for policy in (RegimeBalanced(), Uniform()):
        sizes = {"now": NOW, "reservoir": size, "rows": ROWS}
        shard = Shard(
            part=0, seed=1, normaliser=None, arrays=("u",), keep=policy, evict=policy, **sizes
        )
        shard.insert(samples[:size])
        later = iter(samples[size:])

        def insert(shard: Shard = shard, later: Iterator[Sample] = later) -> None:
            shard.insert([next(later)])

        took_s = statistics.median(_took_s(insert, INSERTED) for _ in range(3))
        costs[type(policy).__name__] = 1e6 * took_s / INSERTED
    return costs


def _samples(shapes: Mapping[str, tuple[int, ...]], many: int = SAMPLES) -> list[Sample]:
    rng, box = np.random.default_rng(1), Box(index=0, offset=(0,), extent=(1,))
    return [
        Sample(
            stream="bench",
            iteration=i,
            time_s=float(i),
            box=box,
            arrays={name: rng.random(shape, np.float32) for name, shape in shapes.items()},
        )
        for i in range(many)
    ]


def _ways(samples: list[Sample]) -> Ways:
    """Whatever makes a batch of these samples, by name."""
    published = PublishedBuffer(now=NOW, memory=MEMORY, rows=ROWS, seed=1)
    for sample in samples:
        published.insert(sample)
    drawn, normaliser = random.Random(1), RunningNormaliser()
    moments: Mapping[str, Array] = {}
    for sample in samples:
        moments = normaliser.merge(moments, normaliser.measure(sample))
    return {
        "shard": _shard(samples, None, {}),
        "published": published.batch,
        "list": lambda: stacked(drawn.sample(samples, ROWS)),
        "normalised": _shard(samples, normaliser, moments),
    }


def _shard(
    samples: list[Sample], normaliser: RunningNormaliser | None, moments: Mapping[str, Array]
) -> Callable[[], Any]:
    shard, steps = _empty_shard(normaliser, tuple(samples[0].arrays)), count()
    shard.insert(samples)
    return lambda: shard.batch(next(steps), moments)


def _empty_shard(normaliser: RunningNormaliser | None, arrays: tuple[str, ...]) -> Shard:
    return Shard(
        part=0, seed=1, now=NOW, reservoir=MEMORY, rows=ROWS, normaliser=normaliser, arrays=arrays
    )


def _rates(ways: Ways, rounds: int) -> dict[str, float]:
    """Batches in a second."""
    calls = {name: max(1, round(5 * ROUND_S / _took_s(way, 5))) for name, way in ways.items()}
    found: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(rounds):
        for name, way in ways.items():
            found[name].append(calls[name] / _took_s(way, calls[name]))
    return {name: statistics.median(values) for name, values in found.items()}


def _took_s(way: Callable[[], Any], times: int) -> float:
    began = time.process_time()
    for _ in range(times):
        way()
    return time.process_time() - began


def _copies(way: Callable[[], Any], shapes: Mapping[str, tuple[int, ...]]) -> float:
    """Memory that a batch takes at its peak, itself included, over its own size."""
    tracemalloc.start()
    before, _ = tracemalloc.get_traced_memory()
    batch = way()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    del batch
    return (peak - before) / (ROWS * sum(4 * int(np.prod(shape)) for shape in shapes.values()))


def _replayed() -> dict[str, float]:
    """Per cent of a run's samples that were ever in the replayed half of a batch."""
    shard, steps = _empty_shard(None, ("number",)), count()
    published = PublishedBuffer(now=NOW, memory=MEMORY, rows=ROWS, seed=1)
    seen: dict[str, set[float]] = {"shard": set(), "published": set()}
    for number, sample in enumerate(_samples({"number": (1,)}, RUN)):
        numbered = replace(sample, arrays={"number": np.array([number], np.float32)})
        shard.insert([numbered])
        published.insert(numbered)
        for _ in range(BATCHES if number >= NOW + ROWS else 0):
            both = {"shard": shard.batch(next(steps), {})[1].arrays, "published": published.batch()}
            for name, arrays in both.items():
                seen[name].update(arrays["number"][ROWS // 2 :, 0].tolist())
    return {name: 100 * len(numbers) / RUN for name, numbers in seen.items()}


def _row(
    case: str,
    unit: str,
    ours: str,
    peer: str | None,
    values: Mapping[str, float],
    *,
    less: bool = False,
) -> dict[str, Any]:
    """Of a rate, or of something of which less is better."""
    value, other = values[ours], values[peer] if peer else None
    ratio = None if other is None else (other / value if less else value / other)
    return {
        "case": case,
        "unit": unit,
        "billow": value,
        "peer": peer,
        "peer_value": other,
        "ratio": ratio,
    }
