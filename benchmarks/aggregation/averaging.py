"""Compare the all-reduce schedules: their latency after a fault, and their traffic.

    python -m benchmarks.aggregation.averaging
    python -m benchmarks.aggregation.averaging --bytes

By default, four peers are simulated in memory, and each is killed after each of its messages, with
20 arrival orders. Prints a Markdown table in ms of the slowest round, assuming 20 ms per message
and 100 ms to detect a failure. Every mean is verified.

`--bytes` reports the bytes that the busiest of n peers sends in a round, counting every hop.
"""

from __future__ import annotations

import argparse
from collections import Counter
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show
from benchmarks.simulators.averaging import SimulatedPeers
from benchmarks.simulators.voting import StepFaults
from workflow.averaging import Averaging, Direct, Grid, Mesh, Ring
from workflow.averaging.plans import LinkCosts, traffic

GRADIENT_MB = 4
COUNT = 4
PLANS = (Direct(), Ring(), Grid(), Mesh(rows=2, columns=2))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--virtual", action="store_true", help="simulate faults (the default)")
    parser.add_argument("--bytes", action="store_true", help="report the traffic of each plan")
    if parser.parse_args().bytes:
        on_the_wire()
    else:
        in_virtual_time()


def on_the_wire() -> list[dict[str, Any]]:
    """Report the MB that the busiest peer sends for 4 MB gradients, beside Gloo's ring."""
    rows = []
    for count in (4, 8, 16, 32):
        ring = 2 * (count - 1) / count * GRADIENT_MB  # sums in float32, as gloo has them
        for averaging in (Direct(), Ring(), Grid()):
            plan = averaging.plan(range(count), size=0, links=LinkCosts())
            sent: Counter[int] = Counter()
            for (cell, _), pieces in traffic(plan).items():
                sent[cell] += pieces
            mb = max(sent.values()) / plan.pieces * 2 * GRADIENT_MB  # ours are in float64
            rows.append(row(f"{averaging}, n = {count}", "MB", mb, "gloo's ring", ring))
        to_all = count * GRADIENT_MB
        rows.append(row(f"single reducer, n = {count}", "MB", to_all, "gloo's ring", ring))
    show("data sent by the busiest peer per round", rows, 1)
    return rows


def in_virtual_time() -> None:
    """Print the slowest round of each plan, by kind of fault."""
    print("| four peers | no fault | one killed | one stopped |")
    print("|---|---|---|---|")
    names = [f"peer-{i}" for i in range(COUNT)]
    for averaging in PLANS:
        deaths = [StepFaults(dies_after={n: sent}) for n in names for sent in range(4 * COUNT)]
        kinds = ([StepFaults()], deaths, [StepFaults(frozen=[name]) for name in names])
        slowest = (
            max(_slowest_round_s(names, averaging, faults) for faults in kind) for kind in kinds
        )
        print(f"| {averaging} | " + " | ".join(f"{1e3 * s:.0f}" for s in slowest) + " |")


def _slowest_round_s(names: list[str], averaging: Averaging, faults: StepFaults) -> float:
    """Return the slowest of 20 arrival orders, in seconds. Every survivor must have the mean."""
    vectors = {name: np.full(12, float(1 << i)) for i, name in enumerate(names)}
    slowest = 0.0
    for seed in range(20):
        met = SimulatedPeers(
            vectors, averaging, faults=faults, rng=np.random.default_rng(seed)
        ).run()
        right = sum(vectors[name] for name in met.counted) / len(met.counted)
        lost = {*faults.dies_after, *faults.frozen}
        assert met.means.keys() >= set(names) - lost
        assert all(np.array_equal(mean, right) for mean in met.means.values())
        slowest = max(slowest, met.took_s)
    return slowest


if __name__ == "__main__":
    main()
