"""The config of `billow init --from` on streams that are far larger than its reservoir.

The offline scripts have Billow's network, optimizer, loss, batch size and steps. One has an evenly
spaced subset of as many samples as Billow holds. The other has all, and draws equally from each
phase, which takes labels. Billow's settings were chosen on the seeds 0 to 5.
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.common.rows import show
from benchmarks.learning.long_stream_tasks import TASKS, LongStream
from benchmarks.learning.untuned import Comparison, Streamed, median_row
from benchmarks.learning.untuned_script import shuffled_epochs
from benchmarks.learning.untuned_tasks import Data
from workflow.config.schema import LEAST_RECENT

SEEDS = (31, 32, 33)
RESERVOIR = 24
RATE, FULL_RATE = 0.1, 0.033  # of the scripts
RARELY = 5000  # steps between validations and between checkpoints, which change no weights
UNIFORM = ("replay.keep=Uniform", "replay.evict=Uniform")


class Case(NamedTuple):
    """A stream. Unless it is `full`, a network of one gated layer is trained on single steps."""

    task: str
    seeds: tuple[int, ...] = SEEDS
    outputs: int = 768
    full: bool = False


CASES = [*map(Case, TASKS), Case("growth", outputs=2640, full=True)]  # 100 reservoirs
QUICK = Case("growth", SEEDS[:1], 96)


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the seed with the median ratio, for each phase and peer."""
    torch.set_num_threads(1)
    found = defaultdict(list)
    for case in [QUICK] if quick else CASES:
        for seed in case.seeds:
            with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
                for one in compare(Path(place), case, seed):
                    print(
                        f"{one.case}, seed {seed}: {one.ours:.4g}; {one.peer} {one.theirs[0]:.4g}"
                    )
                    found[one.case, one.peer].append(one)
    rows = [median_row(case, seeds) for (case, _), seeds in found.items()]
    show("Long streams: the error of one step over that of persistence", rows, 4)
    return rows


def compare(folder: Path, case: Case, seed: int) -> Iterator[Comparison]:
    """Train Billow and its peers on one stream."""
    stream = LongStream.of(case.task, seed, case.outputs)
    data = Data(stream.fields[:1], stream.fields[1:])
    streamed = Streamed(folder, case.task, seed, full=case.full, data=data)
    streamed.config["replay"]["reservoir"] = RESERVOIR
    streamed.config["validation"]["evaluate_every"] = RARELY
    streamed.config["learners"]["checkpoint_every"] = RARELY
    if stream.tiles > 1:
        streamed.config["source"]["tiles"] = {"x": stream.tiles}
        chain = streamed.config["transforms"]["chain"]
        chain[:] = [stage for stage in chain if not stage["use"].endswith(":Assemble")]
    trained, script = streamed.train()
    ours = stream.errors(streamed.load(trained))

    script = replace(script, like_billow=True, lr=FULL_RATE if case.full else RATE)
    samples, phases = stream.windows(slice(1), script.unroll)
    held = RESERVOIR + max(LEAST_RECENT, stream.tiles)
    subset = samples[torch.linspace(0, len(samples) - 1, held).round().long()]
    torch.manual_seed(seed)
    by_phase = [own[shuffled_epochs(len(own), script.draws)] for own in phases.values()]
    balanced = torch.stack(by_phase, 1).flatten()[: script.draws]
    peers = {
        "a uniform reservoir": streamed.load(streamed.run(*UNIFORM).folder),
        "a stored subset": script.fit(subset),
        "all data, balanced": script.fit(samples, balanced),
    }
    name = f"{case.task}, full size" if case.full else case.task
    for peer, model in peers.items():
        for phase, error in stream.errors(model).items():
            yield Comparison(f"{name}: {phase}", "", peer, ours[phase], {0.0: error})
