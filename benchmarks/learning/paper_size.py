"""Time and memory of one training step of the Artificial Scientist's model.

    python -m benchmarks.learning.paper_size [--rows 8] [--steps 3] [--threads 2]

One learner computes a gradient and applies the update, using the model and optimizer of
configs/paper-size.yaml and random data of matching size.
"""

from __future__ import annotations

import argparse
import resource
import time

import numpy as np

from learners.learner import TorchLearner
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.config.loader import read_config
from workflow.data.types import Batch, Key, Update
from workflow.driver.planning.plan import plan

CONFIG = EXAMPLES_FOLDER / "paper-size.yaml"
PARTICLES = 30_000


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", type=int, default=8)
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--threads", type=int, default=2)
    given = parser.parse_args()
    planned = plan(read_config(CONFIG))
    learner = TorchLearner(
        name="learner-0",
        model=planned.model,
        optimizer=planned.optimizer,
        seed=0,
        threads=given.threads,
    )
    print(f"{learner.size:,} parameters, {given.rows} rows of {PARTICLES:,} particles")
    rng = np.random.default_rng(0)
    shapes = planned.model.needs().items()
    arrays = {
        name: rng.standard_normal((given.rows, *(n or PARTICLES for n in shape)), np.float32)
        for name, shape in shapes
    }
    rows = tuple(Key("random", i, 0) for i in range(given.rows))
    for step in range(given.steps):
        began = time.perf_counter()
        batch = Batch(
            step=step,
            part=0,
            arrays=arrays,
            sample_keys=rows,
            from_now=given.rows,
            seed=step,
            digest="",
        )
        receipt, offer = learner.gradient(batch)
        learner.apply(
            Update(step=step, values=offer.values, heard=(), missing=(), suspects={}, reason="")
        )
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
        took, loss = time.perf_counter() - began, receipt["loss"]["total"]
        print(f"step {step}: {took:.1f} s, loss {loss:.3f}, peak memory {peak:.2f} GiB")


if __name__ == "__main__":
    main()
