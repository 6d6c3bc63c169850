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
    "mean": lambda liars: Mean(),
    "median": lambda liars: Median(),
    "trimmed mean": lambda liars: TrimmedMean(trim=liars),
    "geometric median": lambda liars: GeometricMedian(),
    "centred clipping": lambda liars: CentredClipping(),
    "Multi-Krum": lambda liars: MultiKrum(liars=liars),
    "mixed trimmed mean": lambda liars: NearestNeighbourMixing(
        liars=liars, rule=TrimmedMean(trim=liars)
    ),
}
Scores = dict[tuple[int, str, str], float]  # of liars, attack, rule


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Train all, and print a table for each task and number of liars."""
    rows = []
    for task, scores in trained_all(quick=quick):
        clean = scores[0, HONEST, "mean"]
        for liars in sorted({liars for liars, *_ in scores} - {0}):
            show(task, scores, liars)
        rows += [
            row(f"{task.name}, {liars} x {attack}, {rule}", "score", score, "honest mean", clean)
            for (liars, attack, rule), score in scores.items()
        ]
    return rows


def trained_all(*, quick: bool) -> list[tuple[Task, Scores]]:
    """All combinations of each task; if quick, two liars and two attacks."""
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


def trained(task: Task, rule: Rule, attack: Attack | Collusion | None, liars: int) -> float:
    """The score after a training in which so many learners lie."""
    learner = TorchLearner(name="all", model=task.model, optimizer=task.optimizer, seed=1)
    reducer, rng = Reducer(rule=rule, quorum=LEARNERS // 2 + 1), np.random.default_rng(liars)
    for step in range(task.steps):
        batches = [task.batch(step, part) for part in range(LEARNERS - liars)]
        values = np.stack([learner.gradient(batch)[1].values for batch in batches])
        if attack is not None:
            values = apply_attack(attack, values, liars=liars, rule=rule, step=step, rng=rng)
        offers = [
            Gradient(learner=name, step=step, part=part, values=offer, rows=(), digest="")
            for part, (name, offer) in enumerate(zip(NAMES, values, strict=True))
        ]
        learner.apply(reducer.reduce(step, offers, NAMES)[1])
    return learner.evaluate(task.held_out)[task.score]


# ---------------------------------------------------------------- what is shown


def table(scores: Scores, liars: int) -> list[list[str]]:
    """A head, and a line for each attack: the score with each rule."""
    attacks = [HONEST, *dict.fromkeys(attack for n, attack, _ in scores if n == liars)]
    lines = [[f"{liars} of {LEARNERS} lie", *RULES]]
    for attack in attacks:
        of = 0 if attack == HONEST else liars
        lines.append([attack, *(f"{scores[of, attack, rule]:.3g}" for rule in RULES)])
    return lines


def show(task: Task, scores: Scores, liars: int) -> None:
    """Print the table of a number of liars."""
    head, *lines = table(scores, liars)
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
        for liars in sorted({n for n, *_ in scores} - {0}):
            head, *lines = table(scores, liars)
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
    """How many times worse than nine honest learners and the mean, for the most liars."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot
    from matplotlib.colors import LogNorm

    figure, axes = pyplot.subplots(
        1, len(found), figsize=(6.2 * len(found), 4.6), layout="constrained", squeeze=False
    )
    for (task, scores), axis in zip(found, axes[0], strict=True):
        liars, clean = max(n for n, *_ in scores), scores[0, HONEST, "mean"]
        attacks = list(dict.fromkeys(attack for n, attack, _ in scores if n == liars))
        worse = np.array([[scores[liars, a, rule] / clean for rule in RULES] for a in attacks])
        image = axis.imshow(np.clip(worse, 1, 100), norm=LogNorm(1, 100), cmap="cividis_r")
        for (y, x), value in np.ndenumerate(worse):
            colour = "white" if value > 10 else "black"
            said = f"{value:.3g}" if value < 100 else "> 100"
            axis.text(x, y, said, ha="center", va="center", fontsize=8, color=colour)
        axis.set_xticks(range(len(RULES)), list(RULES), rotation=35, ha="right")
        axis.set_yticks(range(len(attacks)), attacks)
        axis.set_title(f"{task.name.partition(':')[0]}, {liars} of {LEARNERS} lie")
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
