"""Detection time and false positives of gradient voting, over many simulated runs.

    python -m benchmarks.aggregation.votes [--runs 200] [--steps 10000]

Prints two Markdown tables. Runs vary the Byzantine workers, the weights and the arrival order. A
run ends when all Byzantine workers are excluded, or when too few colluders remain to win a vote.

    detected  runs in which every Byzantine worker was excluded
    never     runs that left a colluder that never attacked and cannot win a vote alone
    once      runs that left one that had attacked a micro-batch assigned only to colluders
    honest    honest learners excluded, over all runs
    steps     steps until the run ended: median and maximum
    wrong     micro-batches per run whose wrong gradient entered an update
    votes     mean number of votes needed to decide a micro-batch
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass, field

import numpy as np

from benchmarks.simulators.byzantine import (
    ByzantineWorker,
    ColludingWorker,
    HonestWorker,
    WorkerBehaviour,
)
from benchmarks.simulators.voting import SimulatedRun, StepFaults
from learners.attacks import SignFlip
from workflow.votes.evidence import Evidence
from workflow.votes.poll import majority

COPIES = 3
MOST_STEPS = 400
FOR_EVER = 10**6
HOW: dict[str, WorkerBehaviour] = {
    "always": ByzantineWorker(attack=SignFlip()),
    "20 % of micro-batches": ByzantineWorker(attack=SignFlip(), share=0.2),
    "only with a majority": ColludingWorker(attack=SignFlip()),
}


@dataclass
class Found:
    """What came out of all runs of one kind."""

    steps: list[int] = field(default_factory=list)
    named: int = 0
    never: int = 0
    once: int = 0
    honest: int = 0
    wrong: int = 0
    votes: list[float] = field(default_factory=list)


def trial(
    count: int, max_byzantine: int, how: str, *, settle: bool, seed: int, found: Found
) -> None:
    """Simulate one run, until all Byzantine workers are excluded."""
    names = [f"learner-{i:02}" for i in range(count)]
    byzantine = set(
        np.random.default_rng(seed).choice(names, max_byzantine, replace=False).tolist()
    )
    parts = count // COPIES
    voted = SimulatedRun(
        {name: HOW[how] if name in byzantine else HonestWorker() for name in names},
        seed=seed,
        parts=parts,
        evidence=Evidence(max_byzantine=max_byzantine, away=FOR_EVER),
        settle=settle,
    )
    enough = majority(COPIES) if isinstance(HOW[how], ColludingWorker) else 1
    left, attacked = byzantine, set[str]()
    while len(left) >= enough and voted.step < MOST_STEPS:
        outcome = voted.take()
        left = byzantine - set(voted.evidence.excluded)
        attacked |= {name for name, _ in outcome["lied"]}
        found.wrong += sum(
            (verdict.source, verdict.part) in outcome["lied"] for verdict in outcome["verdicts"]
        )
        found.votes.append(sum(len(v.votes) for v in outcome["verdicts"]) / parts)
    found.steps.append(voted.step)
    found.named += not left
    found.never += bool(left) and not left & attacked
    found.once += bool(left & attacked)
    found.honest += len(set(voted.evidence.excluded) - byzantine)


def honest_steps(steps: int) -> tuple[int, int]:
    """Lose an honest learner every other step; return the disagreements and the exclusions."""
    names = [f"learner-{i}" for i in range(4)]
    voted = SimulatedRun(
        dict.fromkeys(names, HonestWorker()), seed=1, parts=1, evidence=Evidence(max_byzantine=1)
    )
    rng = np.random.default_rng(0)
    for _ in range(steps):
        name = str(rng.choice(names))
        dies = StepFaults(dies_after={name: int(rng.integers(3))})
        voted.take([StepFaults(), StepFaults(), dies, StepFaults(frozen=[name])][rng.integers(4)])
    return len(voted.evidence.pairs), len(voted.evidence.excluded)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--steps", type=int, default=10_000)
    asked = parser.parse_args()
    print(
        "| learners | Byzantine | attack | settled | detected | never | once "
        "| honest | steps | wrong | votes |\n" + "|---" * 11 + "|"
    )
    for count, max_byzantine in ((9, 2), (15, 2), (15, 4)):
        for how in HOW:
            for settle in (False, True):
                found = Found()
                for seed in range(asked.runs):
                    trial(count, max_byzantine, how, settle=settle, seed=seed, found=found)
                print(
                    f"| {count} | {max_byzantine} | {how} | {'yes' if settle else 'no'} "
                    f"| {found.named} of {asked.runs} | {found.never} | {found.once} "
                    f"| {found.honest} "
                    f"| {np.median(found.steps):g}, {max(found.steps)} "
                    f"| {found.wrong / asked.runs:.2f} | {np.mean(found.votes):.2f} |",
                    flush=True,
                )
    pairs, excluded = honest_steps(asked.steps)
    print("\n| honest steps, a learner lost every other step | disagreements | excluded |")
    print(f"|---|---|---|\n| {asked.steps:,} | {pairs} | {excluded} |")


if __name__ == "__main__":
    main()
