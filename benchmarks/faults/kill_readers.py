"""Trials of killing readers: real processes, real signals, at seeded moments.

    python -m benchmarks.faults.kill_readers --trials 100 --how one

A trial is a run whose producer streams over SST to three transform actors. At a drawn moment (in an
open, while it looks for an iteration, while it takes one) an actor is killed, or frozen. What must
hold at the end of the run, else the trial has failed:

- the run ended, and the ledger closes: every box that the producer says it made has one end;
- every lost box has a reason, was dealt to a victim, and to one that was still believed alive:
  from the next iteration on all boxes go to the survivors, and nothing passes unseen
  (except with `three`, when nobody is left to see it);
- the producer never stood still for longer than one silence limit, by its own journal; with a
  frozen reader, which is taken down after just that, a second more.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import sys
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.faults.trials import CONFIG, LAST, READERS, SILENCE_S, After, Outcome, Trial, main
from workflow.driver.run import Run
from workflow.state.ledger import PASSED_OVER

LIMIT_S = 2 * SILENCE_S  # transforms.silent_s
TAKEN_DOWN_S = 1.0  # at most, from then on
HOW = {  # victims, their signal
    "one": (1, signal.SIGKILL),
    "two": (2, signal.SIGKILL),
    "three": (READERS, signal.SIGKILL),
    "freeze": (1, signal.SIGSTOP),
}


@dataclass
class Blow:
    """What is done to whom, and when."""

    victims: list[str]
    signal: signal.Signals
    method: str  # of the first victim's call under way
    iteration: int  # once it has come so far; of no meaning in an open
    after_s: float
    struck: list[int] = field(default_factory=list)

    @classmethod
    def drawn(cls, rng: random.Random, how: str) -> Blow:
        count, number = HOW[how]
        method = rng.choice(["open", "look", "take", "take"])
        return cls(
            victims=rng.sample([f"transform-{i}" for i in range(READERS)], count),
            signal=number,
            method=method,
            iteration=rng.randrange(LAST - 5),
            after_s=rng.uniform(0.0, 0.3 if method == "open" else 0.02),
        )

    def __str__(self) -> str:
        where = "" if self.method == "open" else f" after iteration {self.iteration}"
        return (
            f"{self.signal.name} to {', '.join(self.victims)} in '{self.method}'{where}, "
            f"{1e3 * self.after_s:.0f} ms on"
        )

    def is_due(self, run: Run) -> bool:
        """Whether the first victim is where it is to be struck."""
        reader = run.intake.readers.get(self.victims[0])
        if reader is None or reader.node.pid is None or reader.call is None:
            return False
        if self.method != "open" and reader.seen < self.iteration:
            return False
        return reader.call.method == self.method or reader.seen >= LAST - 3

    def strike(self, run: Run) -> None:
        for name in self.victims:
            victim = run.intake.readers.get(name)
            if victim is not None and victim.node.pid is not None:
                self.struck.append(victim.node.pid)
                run.journal.write("trial/blow", node=name, signal=self.signal.name)
                with contextlib.suppress(ProcessLookupError):
                    os.kill(victim.node.pid, self.signal)


def trial(folder: Path, rng: random.Random, how: str) -> Outcome:
    """One run from its start to its end, with the blow in between."""
    blow = Blow.drawn(rng, how)
    after = After(blow.after_s, lambda: blow.strike(run.run))

    def on_turn(run: Run) -> None:
        if not after.begun and blow.is_due(run):
            after.begin()

    run = Trial(folder, [], on_turn, CONFIG)
    run.go()
    after.over()
    handed = sum(e["value"] for e in run.of("stream/redeal"))
    lost = run.summary["frames_lost"]
    facts = {"stall_s": run.stall_s(), "lost": lost, "handed_over": handed}
    slow = [f"the producer stood still for {run.stall_s():.2f} s"]
    limit_s = LIMIT_S + (TAKEN_DOWN_S if how == "freeze" else 0.0)
    return Outcome(str(blow), judged(run, blow), slow if run.stall_s() > limit_s else [], facts)


def judged(run: Trial, blow: Blow) -> list[str]:
    """All that is not as it must be."""
    summary = run.summary
    wrong = run.unbalanced()
    if not blow.struck:
        wrong.append("the blow was never dealt")
    if summary["status"] != "ended":
        wrong.append(f"the run is {summary['status']}: {summary['reason']}")
    for reason, boxes in summary["ledger"]["reasons"].items():
        fate, by, why = reason.split(": ", 2)
        unseen = by == "stream" or why == PASSED_OVER
        allowed = len(blow.victims) == READERS if unseen else by in blow.victims
        if fate == "lost" and not allowed:
            wrong.append(f"{boxes} boxes are {reason}")
    return wrong


if __name__ == "__main__":
    sys.exit(main("kill_readers", __doc__, list(HOW), trial, None))
