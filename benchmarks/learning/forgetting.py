"""Forgetting of early simulation time under each replay strategy.

    billow bench forgetting --json forgetting.json
    python -m benchmarks.learning.forgetting forgetting.json docs/images/forgetting.png

The second command needs matplotlib.

Noise determines when and how the instability grows, so each seed records its own simulation of the
full growth phase. Every strategy trains on that recording in one thread, with the same initial
weights, buffer sizes and number of steps. The `offline` reference trains the same model after the
stream ends, sampling uniformly from all data. Losses use the final weights, with identical
validation windows and normalisation. The config is configs/khi-forgetting.yaml. A second study
continues long after the growth phase, so that the quiet start is a small fraction of the data.
"""

from __future__ import annotations

import dataclasses
import json
import multiprocessing
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console
from rich.table import Table

from workflow import streams
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.config.loader import read_config
from workflow.data.types import Array, Frame, Hosting
from workflow.driver.folder import make_run_folder
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.ingest import chain as chains

CONFIG = EXAMPLES_FOLDER / "khi-forgetting.yaml"
SEEDS = (1, 2, 3, 4, 5)
QUICK = ["source.producer.last_step=1200", "source.producer.period=40"]
STRATEGIES: dict[str, list[str]] = {
    "none": ["replay.reservoir=0"],
    "published sampler": ["replay.draw=benchmarks.peers.published_replay:FirstSlots"],
    "uniform reservoir": [],
    "time-balanced": ["replay.keep=TimeBalanced", "replay.evict=TimeBalanced"],
    "regime-balanced": ["replay.keep=RegimeBalanced", "replay.evict=RegimeBalanced"],
    "prioritised": ["replay.draw=ByLoss"],
}
LONG = ["source.producer.last_step=4000", "source.producer.period=50"]  # as many samples
LONG_STRATEGIES = ("published sampler", "uniform reservoir", "regime-balanced")
OFFLINE = "offline"
ALL_AT_ONCE = [  # everything is held before the first step, and drawn from alike
    "replay.recent=1", "replay.reservoir=100000", "replay.replay_fraction=1",
    "replay.batches_per_sample=1.0e-9",
]  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class Learnt:
    """What one strategy made of one recording."""

    strategy: str
    seed: int
    steps: int
    windows: list[str]
    matrix: Array  # (times, windows), NaN where a window was still to come

    @property
    def losses(self) -> Array:
        """Of the last weights, by window."""
        return np.asarray(self.matrix[-1])


# ---------------------------------------------------------------- the study


def run(*, quick: bool) -> list[dict[str, Any]]:
    """The growth, for all strategies; then some again, long after it. Prints the tables."""
    with _processes() as pool:
        if quick:
            return _study(pool, SEEDS[:1], QUICK, STRATEGIES, after="")
        chosen = {name: STRATEGIES[name] for name in LONG_STRATEGIES}
        return [
            *_study(pool, SEEDS, [], STRATEGIES, after=""),
            *_study(pool, SEEDS, LONG, chosen, after=", long run"),
        ]


def _study(
    pool: ProcessPoolExecutor,
    seeds: Sequence[int],
    overrides: list[str],
    strategies: Mapping[str, list[str]],
    *,
    after: str,
) -> list[dict[str, Any]]:
    """Record, learn, compare; `after` the strategies' names in the rows."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        archives = {seed: Path(folder) / f"{seed}.zarr" for seed in seeds}
        list(pool.map(record, archives.values(), seeds, [overrides] * len(seeds)))

        def all_seeds(strategies: Mapping[str, list[str]]) -> Iterator[Learnt]:
            tasks = [(archives[s], s, n, chosen) for s in seeds for n, chosen in strategies.items()]
            for one in pool.map(learn, *zip(*tasks, strict=True)):
                print(f"seed {one.seed}, {one.strategy}: {one.losses[0]:.3f}", file=sys.stderr)
                yield one

        found = list(all_seeds(strategies))
        (steps,) = {one.steps for one in found}  # equal, or there is nothing to compare
        found += all_seeds({OFFLINE: [*ALL_AT_ONCE, f"limits.steps_after_end={steps}"]})
    rows = compare(found, after=after)
    show(rows, steps=steps, seeds=len(seeds))
    return rows


def record(archive: Path, seed: int, overrides: Sequence[str]) -> None:
    """Keep the config's simulation with this seed, as far as its transforms look at it."""
    planned = plan(read_config(CONFIG, [*overrides, f"seed={seed}"]))
    assert planned.producer is not None
    needed = tuple(f"{record}/" for record in chains.required_records(planned.chain))
    with streams.open_writer("zarr", archive, planned.producer.series()) as writer:
        for frames in planned.producer.iterations(seed, hosting=Hosting.INLINE):
            writer.put([_only(frame, needed) for frame in frames])


def learn(archive: Path, seed: int, strategy: str, overrides: Sequence[str]) -> Learnt:
    """One run, from the recording to its end."""
    source = json.dumps({"name": "khi", "contact": str(archive), "stream": {"engine": "zarr"}})
    planned = plan(read_config(CONFIG, [f"source={source}", f"seed={seed}", *overrides]))
    folder = make_run_folder(archive.parent / f"{seed}-{strategy}", strategy)
    summary = Run(planned, folder, inline=True).go()
    if summary["status"] != "ended":
        raise RuntimeError(f"{strategy}, seed {seed}: {summary['reason']}")
    forgetting = summary["forgetting"]
    return Learnt(
        strategy=strategy,
        seed=seed,
        steps=summary["training_steps"],
        windows=forgetting["windows"],
        matrix=np.array(forgetting["losses"], dtype=float),
    )


def _only(frame: Frame, records: tuple[str, ...]) -> Frame:
    arrays = {n: a for n, a in frame.arrays.items() if f"{n}/".startswith(records)}
    return dataclasses.replace(frame, arrays=arrays)


@contextmanager
def _processes() -> Iterator[ProcessPoolExecutor]:
    """One for each core, each with one thread."""
    os.environ["OMP_NUM_THREADS"] = "1"
    fresh = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(os.cpu_count(), mp_context=fresh) as pool:
        yield pool


# ---------------------------------------------------------------- what came of it


def compare(found: Sequence[Learnt], *, after: str = "") -> list[dict[str, Any]]:
    """A row for each strategy and part of the simulation; ratios are within seeds."""
    offline = {one.seed: one.losses for one in found if one.strategy == OFFLINE}
    parts: dict[str, Any] = {"earliest window": 0, "newest window": -1, "all windows": slice(None)}
    rows = []
    for name in dict.fromkeys(one.strategy for one in found):
        mine = [one for one in found if one.strategy == name]
        for part, index in parts.items():
            losses = [float(np.mean(one.losses[index])) for one in mine]
            peers = [float(np.mean(offline[one.seed][index])) for one in mine]
            times = [loss / peer for loss, peer in zip(losses, peers, strict=True)]
            rows.append(
                {
                    "case": f"{name}{after}: {part}",
                    "unit": "loss",
                    "billow": statistics.median(losses),
                    "peer": OFFLINE,
                    "peer_value": statistics.median(peers),
                    "ratio": 1 / statistics.median(times),
                    "times_offline": [statistics.median(times), min(times), max(times)],
                }
            )
        matrix = np.median([one.matrix for one in mine], axis=0)
        rows[-1] |= {
            "windows": mine[0].windows,
            "matrix": [[None if np.isnan(x) else x for x in row] for row in matrix.tolist()],
            "losses": [one.losses.tolist() for one in mine],
        }
    return rows


def show(rows: Sequence[Mapping[str, Any]], *, steps: int, seeds: int) -> None:
    """The table: times the loss of the offline model, median and range over seeds."""
    table = Table(title=f"loss relative to the offline model; {steps} steps, {seeds} seed(s)")
    for column in ("replay", "earliest window", "newest window", "all windows"):
        justify: Any = "left" if column == "replay" else "right"
        table.add_column(column, justify=justify, no_wrap=True)
    for cells in _cells(rows):
        table.add_row(*cells)
    Console().print(table)


def _cells(rows: Sequence[Mapping[str, Any]]) -> Iterator[list[str]]:
    """Lines of the table."""
    for name in dict.fromkeys(row["case"].partition(":")[0] for row in rows):
        mine = [row["times_offline"] for row in rows if row["case"].startswith(f"{name}:")]
        yield [name, *(f"{median:.2f} ({low:.2f}-{high:.2f})" for median, low, high in mine)]


# ---------------------------------------------------------------- the picture


def draw(rows: Sequence[Mapping[str, Any]], picture: Path) -> None:
    """The forgetting matrix of each strategy, and what all know in the end."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    known = {row["case"].partition(":")[0]: row for row in rows if "matrix" in row}
    known = {name: row for name, row in known.items() if name in (*STRATEGIES, OFFLINE)}
    live = {name: row for name, row in known.items() if name != OFFLINE}
    figure, axes = pyplot.subplots(1, len(live) + 1, figsize=(17, 3.3), layout="constrained")
    numbers = [x for row in live.values() for line in row["matrix"] for x in line if x is not None]
    scale = matplotlib.colors.LogNorm(min(numbers), max(numbers))
    for panel, (name, row) in zip(axes, live.items(), strict=False):
        matrix = np.array(row["matrix"], dtype=float)
        image = panel.imshow(matrix, norm=scale, cmap="magma_r")
        steps = [window.rpartition("/")[2] for window in row["windows"]]
        panel.set_xticks(range(len(steps)), steps, rotation=90)
        panel.set_yticks(range(len(steps)), steps)
        panel.set(title=name, xlabel="window [simulation step]")
    axes[0].set(ylabel="trained up to")
    figure.colorbar(image, ax=axes[-2], label="loss")
    for name, row in known.items():
        at = [int(window.rpartition("/")[2]) for window in row["windows"]]
        style = {"color": "k", "lw": 2} if name == OFFLINE else {}
        axes[-1].plot(at, np.median(row["losses"], axis=0), label=name, **style)
    axes[-1].set(yscale="log", title="final weights", xlabel="window [simulation step]")
    axes[-1].legend(fontsize=7)
    figure.savefig(picture, dpi=90)


def main() -> None:
    """Draw a result, and print its table in Markdown."""
    result, picture = (Path(path) for path in sys.argv[1:])
    rows = json.loads(result.read_text())["rows"]
    draw(rows, picture)
    print("| replay | earliest window | newest window | all windows |\n|---|---|---|---|")
    for cells in _cells(rows):
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
