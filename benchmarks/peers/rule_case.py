"""Harness that times robust rules in one thread on gradients from a file. Needs NumPy."""

import argparse
import json
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

CALLS = 3  # of each rule; the fastest counts
LEAST = 2  # the first may have to compile
ENOUGH_S = 5.0  # of one rule: then no further call


def arguments(description: str | None) -> argparse.Namespace:
    """The options; binds the threads, so call it before numpy or torch is imported."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "folder",
        type=Path,
        help="folder with the gradients, gradients.npy (k, d); receives the updates",
    )
    parser.add_argument(
        "--max-byzantine", type=int, required=True, help="Byzantine workers to tolerate"
    )
    parser.add_argument("--skip", default="", help="comma-separated rules to skip")
    for name in ("OMP", "OPENBLAS", "MKL"):
        os.environ[f"{name}_NUM_THREADS"] = "1"
    return parser.parse_args()


def report(
    options: argparse.Namespace,
    rules: Mapping[str, Callable[[Any], Any]],
    gradients: Callable[[], Any],
    version: str,
) -> None:
    """Time the rules, keep each one's update as NAME.npy beside gradients.npy, print a JSON line.

    `gradients` makes a fresh copy, since some rules write into what they are given.
    """
    import numpy as np

    took = {}
    for name in (n for n in rules if n not in options.skip.split(",")):
        laps: list[float] = []
        while len(laps) < LEAST or (len(laps) < CALLS and sum(laps) < ENOUGH_S):
            given = gradients()
            began = time.process_time()
            update = rules[name](given)
            laps.append(time.process_time() - began)
        np.save(options.folder / f"{name}.npy", np.asarray(update))
        took[name] = 1e3 * min(laps)
    print(json.dumps({"version": version, "cpu_ms": took}))
