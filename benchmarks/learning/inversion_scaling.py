"""Inversion error on the published boxes as a function of the number of training simulations.

    python -m benchmarks.learning.inversion_scaling DATA [--simulations 1 2 4 6] [--trainings 3]

DATA holds the published boxes, as for `billow bench inversion`. For each number of simulations,
which differ in their noise, the model is trained for the same number of steps, several times with
different initial weights and batches. Errors are averaged over all draws and boxes, and the table
gives their median and range over training runs. Results in runs/bench-inversion/ are reused.
"""

from __future__ import annotations

import argparse
import dataclasses
from pathlib import Path

import numpy as np

from benchmarks.learning import inversion
from benchmarks.learning import inversion_cases as cases
from learners.evaluation.results import Row
from workflow.data.types import Sample


def errors(published: list[Sample], simulations: int, seed: int) -> Row:
    """After the last step of one training."""
    runs = ((cases.BOXES, 1), (cases.THERMAL, simulations))
    trial = inversion.Trial(inversion.FULL.of_boxes, runs, inversion.KEPT)
    trial.recipe = dataclasses.replace(trial.recipe, seed=seed)
    name = f"boxes-{simulations}-{seed}"
    return inversion.curve(trial, trial.learn(name, trial.recipe, trial.seen), published)[-1]


def spread(values: list[float], form: str) -> str:
    """Median (least-most)."""
    return f"{np.median(values):{form}} ({min(values):{form}}-{max(values):{form}})"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("data", type=Path)
    parser.add_argument("--simulations", type=int, nargs="+", default=[1, 2, 4, 6])
    parser.add_argument("--trainings", type=int, default=3)
    options = parser.parse_args()
    published = [box.sample for box in cases.published(options.data)]
    print("| simulations from noise | W1 u_x | spectrum, mean square | correct direction |")
    print("|---|---|---|---|")
    for simulations in options.simulations:
        rows = [errors(published, simulations, 1 + i) for i in range(options.trainings)]
        cells = [
            spread([row["w1_x"] for row in rows], ".4f"),
            spread([row["spectrum_square"] ** 2 for row in rows], ".2f"),
            spread([row["direction"] for row in rows], ".0%"),
        ]
        print(f"| {simulations} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
