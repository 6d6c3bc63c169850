"""Harness for fault trials: small runs on one Ray cluster, with faults at random times.

Runs use a real producer process, SST and Ray actors, and are checked when they end. The data is
random and the learner only estimates a mean, so a trial takes seconds.
"""

from __future__ import annotations

import argparse
import json
import logging
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from workflow.config.loader import read_config
from workflow.driver.folder import describe_run, make_run_folder
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.runtime.ray_start import start_ray
from workflow.state.journal import read_journal

READERS = 3
LAST = 39  # iterations 0 to this of a trial's stream
SILENCE_S = 2.0  # a stream without news for so long is stalled
CONFIG = f"""
name: trial
seed: 1
source:
  name: trial
  producer: {{use: "benchmarks.faults.ticker:Ticker", last: {LAST}}}
  stream: {{idle_timeout_s: {SILENCE_S}, lost_timeout_s: 30, open_timeout_s: 90}}
transforms:
  count: {READERS}
  timeout_s: 30
  chain:
    - {{use: "transforms.subsample:Subsample", species: e, particles: 64}}
    - {{use: "transforms.phase_space:PhaseSpace", species: e, change: never}}
validation: {{every: 5}}
replay: {{recent: 6, reservoir: 60, batch_size: 6, batches_per_sample: 0.5}}
learners:
  use: "benchmarks.faults.mean_learner:Learner"
  count: 1
  max_restarts: 100
  model: {{use: "benchmarks.faults.mean_learner:Mean", of: particles, columns: 3}}
  optimizer: {{use: "benchmarks.faults.mean_learner:Step", rate: 0.1}}
"""


@dataclass
class Outcome:
    """Of one trial; `wrong` and `slow` are empty when all is as it must be."""

    what: str  # was done
    wrong: list[str]
    slow: list[str] = field(default_factory=list)  # a busy machine may be why
    facts: dict[str, float] = field(default_factory=dict)
    wall_s: float = 0.0

    def __str__(self) -> str:
        facts = "  ".join(f"{name} {value:.3g}" for name, value in self.facts.items())
        wrong = "".join(f"\n      WRONG: {words}" for words in self.wrong)
        slow = "".join(f"\n      SLOW: {words}" for words in self.slow)
        return f"{self.wall_s:5.1f} s  {facts}  {self.what}{wrong}{slow}"

    @property
    def failed(self) -> bool:
        return bool(self.wrong or self.slow)


class Trial:
    """One run, in a folder of its own; `on_turn(run)` is called at every turn of its loop."""

    def __init__(
        self, folder: Path, overrides: Sequence[str], on_turn: Callable[[Run], None], text: str
    ) -> None:
        folder.mkdir()
        file = folder / "trial.yaml"
        file.write_text(text)
        built = plan(read_config(file, list(overrides)))
        self.folder = make_run_folder(folder / "run", "trial")
        describe_run(self.folder, built, inline=False, command=["trial"])
        self.run = Run(built, self.folder, inline=False, on_turn=lambda: on_turn(self.run))

    def go(self) -> None:
        self.summary = self.run.go()
        self.events = list(read_journal(self.folder))

    def of(self, name: str) -> list[dict[str, Any]]:
        """Events of one kind."""
        return [event for event in self.events if event["event"] == name]

    def stall_s(self) -> float:
        """The longest that a producer stood still in one step or at its end, by its own journal."""
        stalls = [0.0]
        for file in sorted((self.folder / "journal").glob("producer-*.jsonl")):
            blocked = [float(e["blocked_s"]) for e in read_journal(file) if "blocked_s" in e]
            stalls += [after - before for before, after in pairwise([0.0, *blocked])]
        return max(stalls)

    def comebacks(self) -> dict[str, float]:
        """The longest that a producer's new contact waited for the run to know it, and to have an
        iteration from it."""
        known, read = [0.0], [0.0]
        for reach in self.of("stream/reach")[1:]:
            firsts = [e["t"] for e in self.of("stream/iteration") if e["stream"] == reach["stream"]]
            known.append(reach["age_s"])
            read += [firsts[0] - reach["t"] + reach["age_s"]] if firsts else []
        return {"picked_up_s": max(known), "read_again_s": max(read)}

    def unbalanced(self) -> list[str]:
        """What is wrong with the books of a run, whatever was done to it."""
        summary, ledger = self.summary, self.summary["ledger"]
        wrong = [f"ledger: {words}" for words in ledger["open"][:5]]
        told = {
            (file.stem, event["step"], box)
            for file in (self.folder / "journal").glob("producer-*.jsonl")
            for event in read_journal(file)
            for box in event.get("boxes", ())
        }
        if self.run.plan.producer is not None and not len(told) <= ledger["produced"]:
            wrong.append(f"{len(told)} boxes were produced, {ledger['produced']} are in the ledger")
        kept = summary["samples"] + summary["held_out_samples"]
        if kept != ledger["transformed"]:
            wrong.append(f"{ledger['transformed']} samples were created, {kept} were ingested")
        if summary["weights_agree"] is False:  # None: it ended before there were any
            wrong.append("the learners' weights differ")
        return wrong


class After:
    """Calls something, once, so many seconds after `begin`, in a thread of its own."""

    def __init__(self, seconds: float, strike: Callable[[], None]) -> None:
        self._timer = threading.Timer(seconds, strike)
        self.begun = False

    def begin(self) -> None:
        if not self.begun:
            self.begun = True
            self._timer.start()

    def over(self) -> None:
        self._timer.cancel()


def main(
    name: str,
    description: str | None,
    kinds: Sequence[str],
    trial: Callable[[Path, random.Random, str], Outcome],
    argv: Sequence[str] | None,
) -> int:
    """The command line of a kind of trials; 1 if any failed."""
    parser = argparse.ArgumentParser(
        prog=f"benchmarks.faults.{name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--trials", type=int, default=100)
    parser.add_argument("--first", type=int, default=0, help="number of the first trial")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--how", choices=[*kinds, "all"], default="all")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--keep", type=Path, help="folder in which to keep failed runs")
    options = parser.parse_args(argv)
    logging.disable(logging.WARNING)
    start_ray(None, 128)
    outcomes = []
    for i in range(options.first, options.first + options.trials):
        how = kinds[i % len(kinds)] if options.how == "all" else options.how
        rng = random.Random(f"{how} {options.seed} {i}")
        with tempfile.TemporaryDirectory(prefix="billow-trials-") as folder:
            began = time.monotonic()
            outcome = trial(Path(folder) / "trial", rng, how)
            outcome.wall_s = time.monotonic() - began
            if outcome.failed and options.keep is not None:
                options.keep.mkdir(parents=True, exist_ok=True)
                (Path(folder) / "trial").rename(options.keep / f"{name}-{how}-{i}")
        outcomes.append(outcome)
        print(f"{i:4d} {how:8s} {outcome}", flush=True)
    _sum_up(outcomes)
    if options.json:
        options.json.write_text(json.dumps([vars(o) for o in outcomes], indent=1) + "\n")
    return 1 if any(o.failed for o in outcomes) else 0


def _sum_up(outcomes: Sequence[Outcome]) -> None:
    failed = sum(o.failed for o in outcomes)
    print(f"{len(outcomes)} trials, {failed} failed", end="")
    for name in dict.fromkeys(name for o in outcomes for name in o.facts):
        print(f"; {name} at most {max(o.facts.get(name, 0.0) for o in outcomes):.3g}", end="")
    print()
    sys.stdout.flush()
