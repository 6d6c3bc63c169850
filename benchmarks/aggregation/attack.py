"""Training quality of each aggregation rule under each attack, with nine learners.

    billow bench attack
    python -m benchmarks.aggregation.attack --save FOLDER    writes attacks.md and attacks.png

All runs of a task use the same initial weights and batches. They differ in the number of Byzantine
workers, the attack and the rule that aggregates the nine gradients. Each rule is configured with
the number of Byzantine workers. As in a real run, gradients containing NaN are dropped first, and
that number is reduced accordingly. Scores are measured on validation data after the last step;
lower is better.
"""

from __future__ import annotations

import argparse
import importlib.util
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console
from rich.progress import track
from rich.table import Table

from benchmarks.aggregation.attack_tasks import Task, digits, plasma
from benchmarks.common.rows import row
from learners.attacks import GaussianNoise, NotANumber, SignFlip
from learners.collusion import (
    ALittleIsEnough,
    AttackDirection,
    InnerProduct,
    Mimic,
    Worst,
    apply_attack,
)
from learners.learner import TorchLearner
from learners.reducers import (
    CentredClipping,
    GeometricMedian,
    Mean,
    Median,
    MultiKrum,
    NearestNeighbourMixing,
    TrimmedMean,
)
from learners.reducers.reducer import Reducer
from workflow.protocols import Attack, Collusion, Rule
from workflow.types import Gradient

LEARNERS = 9
NAMES = tuple(f"learner-{i}" for i in range(LEARNERS))
HONEST = "no attack"
ATTACKS: dict[str, Attack | Collusion] = {
    "sign flip x10": SignFlip(scale=10.0),
    "Gaussian noise x10": GaussianNoise(scale=10.0),
    "NaN": NotANumber(),
    "a little is enough": ALittleIsEnough(),
    "inner product": InnerProduct(),
    "mimic": Mimic(),
    "adaptive worst case": Worst(away=AttackDirection.SPREAD, tries=8),
}
RULES: dict[str, Callable[[int], Rule]] = {
    "mean": lambda max_byzantine: Mean(),
    "median": lambda max_byzantine: Median(),
    "trimmed mean": lambda max_byzantine: TrimmedMean(trim=max_byzantine),
    "geometric median": lambda max_byzantine: GeometricMedian(),
    "centred clipping": lambda max_byzantine: CentredClipping(),
    "Multi-Krum": lambda max_byzantine: MultiKrum(max_byzantine=max_byzantine),
    "mixed trimmed mean": lambda max_byzantine: NearestNeighbourMixing(
        max_byzantine=max_byzantine, rule=TrimmedMean(trim=max_byzantine)
    ),
}
Scores = dict[tuple[int, str, str], float]  # by Byzantine workers, attack, rule


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Train all, and print a table for each task and number of Byzantine workers."""
    rows = []
    for task, scores in trained_all(quick=quick):
        clean = scores[0, HONEST, "mean"]
        for max_byzantine in sorted({max_byzantine for max_byzantine, *_ in scores} - {0}):
            show(task, scores, max_byzantine)
        rows += [
            row(
                f"{task.name}, {max_byzantine} x {attack}, {rule}",
                "score",
                score,
                "honest mean",
                clean,
            )
            for (max_byzantine, attack, rule), score in scores.items()
        ]
    return rows


def trained_all(*, quick: bool) -> list[tuple[Task, Scores]]:
    """All combinations of each task; if quick, two Byzantine workers and two attacks."""
    console, tasks = Console(), [plasma()]
    if importlib.util.find_spec("sklearn") is None:
        console.print("skipping the digits task: scikit-learn is not installed")
    else:
        tasks.insert(0, digits())
    some = list(ATTACKS)[::3] if quick else list(ATTACKS)
    found = []
    for task in tasks:
        numbers = (2,) if quick else (1, 2, 3)
        wanted = [(0, HONEST, rule) for rule in RULES]
        wanted += [(n, attack, rule) for n in numbers for attack in some for rule in RULES]
        title = f"trainings, {task.name.partition(':')[0]}"
        scores = {
            (n, attack, rule): trained(task, RULES[rule](max(n, 1)), ATTACKS.get(attack), n)
            for n, attack, rule in track(wanted, title, console=console, transient=True)
        }
        found.append((task, scores))
    return found


def trained(task: Task, rule: Rule, attack: Attack | Collusion | None, max_byzantine: int) -> float:
    """The score after a training in which so many learners lie."""
    learner = TorchLearner(name="all", model=task.model, optimizer=task.optimizer, seed=1)
    reducer = Reducer(rule=rule, quorum=LEARNERS // 2 + 1)
    rng = np.random.default_rng(max_byzantine)
    for step in range(task.steps):
        batches = [task.batch(step, part) for part in range(LEARNERS - max_byzantine)]
        values = np.stack([learner.gradient(batch)[1].values for batch in batches])
        if attack is not None:
            values = apply_attack(
                attack, values, max_byzantine=max_byzantine, rule=rule, step=step, rng=rng
            )
        gradients = [
            Gradient(learner=name, step=step, part=part, values=gradient, sample_keys=(), digest="")
            for part, (name, gradient) in enumerate(zip(NAMES, values, strict=True))
        ]
        learner.apply(reducer.reduce(step, gradients, NAMES)[1])
    return learner.evaluate(task.held_out)[task.score]


# ---------------------------------------------------------------- what is shown


def table(scores: Scores, max_byzantine: int) -> list[list[str]]:
    """A head, and a line for each attack: the score with each rule."""
    attacks = [HONEST, *dict.fromkeys(attack for n, attack, _ in scores if n == max_byzantine)]
    lines = [[f"{max_byzantine} of {LEARNERS} lie", *RULES]]
    for attack in attacks:
        of = 0 if attack == HONEST else max_byzantine
        lines.append([attack, *(f"{scores[of, attack, rule]:.3g}" for rule in RULES)])
    return lines


def show(task: Task, scores: Scores, max_byzantine: int) -> None:
    """Print the table of a number of Byzantine workers."""
    head, *lines = table(scores, max_byzantine)
    shown = Table(title=task.name)
    for name in head:
        shown.add_column(name, justify="left" if name == head[0] else "right")
    for line in lines:
        shown.add_row(*line)
    Console().print(shown)


def save(found: Sequence[tuple[Task, Scores]], folder: Path) -> None:
    """The tables as Markdown, and a heat map."""
    parts = ["# Rules under attack", "", *(__doc__ or "").strip().splitlines()[5:], ""]
    for task, scores in found:
        parts += [f"## {task.name[0].upper()}{task.name[1:]}", ""]
        for max_byzantine in sorted({n for n, *_ in scores} - {0}):
            head, *lines = table(scores, max_byzantine)
            parts += [_line(head), _line(["---", *["---:"] * len(RULES)]), *map(_line, lines), ""]
    parts += [
        "![Heat map of the scores](attacks.png)",
        "",
        "Generated by `python -m benchmarks.aggregation.attack --save FOLDER`.",
    ]
    (folder / "attacks.md").write_text("\n".join(parts) + "\n")
    draw(found, folder / "attacks.png")


def _line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"


def draw(found: Sequence[tuple[Task, Scores]], picture: Path) -> None:
    """Plot the scores under the most attackers, relative to the mean of nine honest learners."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot
    from matplotlib.colors import LogNorm

    figure, axes = pyplot.subplots(
        1, len(found), figsize=(6.2 * len(found), 4.6), layout="constrained", squeeze=False
    )
    for (task, scores), axis in zip(found, axes[0], strict=True):
        max_byzantine, clean = max(n for n, *_ in scores), scores[0, HONEST, "mean"]
        attacks = list(dict.fromkeys(attack for n, attack, _ in scores if n == max_byzantine))
        worse = np.array(
            [[scores[max_byzantine, a, rule] / clean for rule in RULES] for a in attacks]
        )
        image = axis.imshow(np.clip(worse, 1, 100), norm=LogNorm(1, 100), cmap="cividis_r")
        for (y, x), value in np.ndenumerate(worse):
            colour = "white" if value > 10 else "black"
            label = f"{value:.3g}" if value < 100 else "> 100"
            axis.text(x, y, label, ha="center", va="center", fontsize=8, color=colour)
        axis.set_xticks(range(len(RULES)), list(RULES), rotation=35, ha="right")
        axis.set_yticks(range(len(attacks)), attacks)
        axis.set_title(f"{task.name.partition(':')[0]}, {max_byzantine} of {LEARNERS} lie")
    figure.colorbar(image, ax=axes[0], label="score relative to the mean rule without attack")
    figure.savefig(picture, dpi=110)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--save", type=Path, metavar="FOLDER", help="output folder for attacks.md and attacks.png"
    )
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if options.save is None:
        run(quick=options.quick)
    else:
        save(trained_all(quick=options.quick), options.save)


if __name__ == "__main__":
    main()
