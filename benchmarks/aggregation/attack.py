"""The error of a surrogate if two of nine learners are Byzantine, over that of the clean mean.

Each figure is an inline run on the Burgers ensemble of `billow bench untuned`, with the optimizer
of `init`, scored on unseen simulations. The attackers know all honest values, the rule and the
momentum. Real learners cannot, so a plug-in replaces their two rows just before the rule.
The momentum was chosen on the seeds 0 to 2.
"""

from __future__ import annotations

import json
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch

from benchmarks.common.rows import row, show
from benchmarks.learning.untuned import SEEDS, Streamed
from learners.attacks import SignFlip
from learners.collusion import ALittleIsEnough, AttackDirection, Worst, apply_attack
from workflow.config.schema import ReducerConfig
from workflow.data.protocols import Attack, Collusion
from workflow.data.types import Array
from workflow.driver.planning.rules import build_rule

LEARNERS, BYZANTINE = 9, 2
WORK = (
    f"learners.count={LEARNERS}",
    "replay.batch_size=2",
    "replay.batches_per_sample=4",
    "limits.steps_after_end=120",
    "validation.evaluate_every=1000",
)
HONEST = "no attack"


class Defence(NamedTuple):
    rule: str
    momentum: float = 0.0


class Strategy(NamedTuple):
    """An attack, and the signs by which it mirrors its direction, given the step and the mean."""

    attack: Attack | Collusion
    signs: Callable[[int, Array], Any] = lambda step, mean: 1


DEFENCES = {
    "median": Defence("median"),
    "mixing": Defence("mixed_trimmed_mean"),
    "mixing with momentum": Defence("mixed_trimmed_mean", 0.8),
}
OPTIMISED = Worst(away=AttackDirection.SPREAD, tries=8)
ATTACKS = {
    "sign flip x10": Strategy(SignFlip(scale=10.0)),
    "a little is enough": Strategy(ALittleIsEnough()),
    "optimised, lasting direction": Strategy(OPTIMISED),
    "optimised, uphill": Strategy(Worst(away=AttackDirection.MEAN, tries=8)),
    "optimised, alternating": Strategy(OPTIMISED, lambda step, mean: (-1) ** step),
}


@dataclass(kw_only=True)
class Attacked:
    """A rule whose last inputs come from attackers, who work on the true momenta."""

    max_byzantine: ClassVar[int] = 0  # so that one aggregator calls it, once in each step
    name: str
    momentum: float
    attack: str
    _step: int = field(default=0, init=False)
    _aggregate: Any = field(default=0.0, init=False)  # of the momenta, in the step before

    def __call__(self, sent: Array) -> Array:
        rule = build_rule(ReducerConfig(rule=self.name, max_byzantine=BYZANTINE))
        if sent.shape[1] == 1:  # the run tries the rule
            return rule(sent)
        # See `learners.peers.phases.momentum`; these are divided by 1 - momentum.
        shift = self.momentum * self._aggregate
        honest = sent[:-BYZANTINE] + shift
        attack, signs_at = ATTACKS[self.attack]
        signs = signs_at(self._step, honest.mean(axis=0))
        rng = np.random.default_rng(self._step)
        momenta = signs * apply_attack(
            attack, signs * honest, max_byzantine=BYZANTINE, rule=rule, step=self._step, rng=rng
        )
        update = rule(np.concatenate([sent[:-BYZANTINE], momenta[-BYZANTINE:] - shift]))
        self._aggregate = shift + update
        self._step += 1
        return update


def reducer_for(defence: Defence, attack: str) -> dict[str, Any]:
    """Return the `reducer` section of a config."""
    if attack == HONEST:
        return {**defence._asdict(), "max_byzantine": BYZANTINE}
    rule = {"name": defence.rule, "momentum": defence.momentum, "attack": attack}
    return {"rule": {"use": f"{__name__}:Attacked", **rule}, "momentum": defence.momentum}


def error(task: Streamed, reducer: dict[str, Any], *overrides: str) -> float:
    """Train, and return the geometric mean of the errors in the three phases."""
    folder = task.run(*WORK, f"reducer={json.dumps(reducer)}", *overrides).folder
    return statistics.geometric_mean(task.data.errors_by_phase(task.load(folder)))


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the median and the worst of three seeds, or one seed for the last defence."""
    torch.set_num_threads(1)
    ratios = defaultdict(list)
    for seed in SEEDS[: 1 if quick else None]:
        with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
            task = Streamed(Path(place), "ensemble", seed, full=False)
            clean = error(task, {})
            for name, defence in [*DEFENCES.items()][-1 if quick else 0 :]:
                for attack in (HONEST, *ATTACKS):
                    ratio = error(task, reducer_for(defence, attack)) / clean
                    print(f"seed {seed}, {name}, {attack}: {ratio:.2f}", flush=True)
                    ratios[f"{name}, {attack}"].append(ratio)
    rows = []
    for case, by_seed in ratios.items():
        rows.append(row(case, "median", statistics.median(by_seed)))
        rows.append(row(case, "worst seed", max(by_seed)))
    show("Error over that of the clean mean", rows, 2)
    return rows
