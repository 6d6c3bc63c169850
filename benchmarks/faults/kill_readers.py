"""Fault trials that kill or stop real reader processes at seeded times.

    python -m benchmarks.faults.kill_readers --trials 100 --how one

In each trial a producer streams over SST to three transform actors. An actor is killed or stopped
while it opens the stream, polls for an iteration or reads one. The trial passes if:

- The run finishes and the ledger balances: every produced box has exactly one outcome.
- Every lost box has a reason and was assigned to a victim before its failure was detected. From the
  next iteration on, all boxes go to survivors and none is missed (except with `three`, which leaves
  no survivor). If a victim was still connecting, the producer starts over, and what it had written
  by then is lost too.
- The producer's journal shows no stall longer than one timeout. A stopped reader is killed only
  after that timeout, so one more second is allowed.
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
from workflow.state.journal import read_journal
from workflow.state.ledger import PASSED_OVER

LIMIT_S = 2 * SILENCE_S  # transforms.timeout_s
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
        method = rng.choice(["open", "poll", "transform", "transform"])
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
            f"{1e3 * self.after_s:.0f} ms into the call"
        )

    def is_due(self, run: Run) -> bool:
        """Whether the first victim is where it is to be struck."""
        reader = run.ingest.readers.get(self.victims[0])
        if reader is None or reader.node.pid is None:
            return False
        if reader.last_iteration >= LAST - 3:  # the call may never be pending at the end of a turn
            return True
        if self.method != "open" and reader.last_iteration < self.iteration:
            return False
        return reader.call is not None and reader.call.method == self.method

    def strike(self, run: Run) -> None:
        for name in self.victims:
            victim = run.ingest.readers.get(name)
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

    # Only a freeze needs the short timeout, which a healthy actor can miss on a loaded machine.
    timeout = [f"transforms.timeout_s={LIMIT_S}"] if how == "freeze" else []
    run = Trial(folder, timeout, on_turn, CONFIG)
    run.go()
    after.over()
    handed = sum(e["value"] for e in run.of("stream/redeal"))
    lost = run.summary["frames_lost"]
    facts = {"stall_s": run.stall_s(), "lost": lost, "handed_over": handed}
    slow = [f"the producer stalled for {run.stall_s():.2f} s"]
    limit_s = LIMIT_S + (TAKEN_DOWN_S if how == "freeze" else 0.0)
    return Outcome(str(blow), judged(run, blow), slow if run.stall_s() > limit_s else [], facts)


def abandoned(run: Trial) -> int:
    """Count the boxes of producers that were restarted before any iteration of theirs was read."""
    read = {event["stream"] for event in run.of("stream/iteration")}
    unread = {e["value"] for e in run.of("stream/reach") if e["stream"] not in read}
    restarted = unread & {event["epoch"] - 1 for event in run.of("producer/restart")}
    files = (run.folder / "journal" / f"producer-{epoch}.jsonl" for epoch in restarted)
    return sum(len(event.get("boxes", ())) for file in files for event in read_journal(file))


def judged(run: Trial, blow: Blow) -> list[str]:
    """All that is not as it must be."""
    summary = run.summary
    wrong = run.unbalanced()
    if not blow.struck:
        wrong.append("the fault was never injected")
    if summary["status"] != "ended":
        wrong.append(f"the run is {summary['status']}: {summary['reason']}")
    for reason, boxes in summary["ledger"]["reasons"].items():
        fate, by, why = reason.split(": ", 2)
        unseen = by == "stream" or why == PASSED_OVER
        allowed = len(blow.victims) == READERS if unseen else by in blow.victims
        allowed |= by == "stream" and boxes == abandoned(run)
        if fate == "lost" and not allowed:
            wrong.append(f"{boxes} boxes are {reason}")
    return wrong


if __name__ == "__main__":
    sys.exit(main("kill_readers", __doc__, list(HOW), trial, None))
