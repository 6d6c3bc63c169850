"""Time to shut down a simulation and report the error after one rank is killed.

    python -m benchmarks.faults.kill_ranks [--trials 40]

One of four rank processes, chosen at random, receives SIGKILL at a random time. In alternate trials
the consumer is waiting for an output or is busy, like a producer whose stream is full. Prints the
median and maximum time [ms] from the kill until all ranks have exited, and until the consumer's
next request raises an error naming the rank.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import statistics
import threading
import time

from producers.khi import KelvinHelmholtz
from workflow.data.types import Hosting
from workflow.errors import NodeLost

LIMIT_S = 10.0


def trial(rng: random.Random, *, waits: bool) -> tuple[float, float]:
    """Seconds until the others have ended, until the error is there."""
    config = KelvinHelmholtz(grid=(64, 128), ranks=4, last_step=10**7, period=20)
    run = config.iterations(1, hosting=Hosting.PROCESSES)
    next(run)
    victim, killed = rng.randrange(4), [0.0]

    def kill() -> None:
        killed[0] = time.monotonic()
        os.kill(run.pids[victim], signal.SIGKILL)

    timer = threading.Timer(rng.uniform(0.0, 0.2), kill)
    timer.start()
    if not waits:
        timer.join()
    ended = LIMIT_S if waits else _until_none_is_left(run.pids) - killed[0]
    try:
        while True:
            next(run)
    except NodeLost as e:
        named = time.monotonic() - killed[0]
        if f"rank {victim} " not in str(e):
            raise SystemExit(f"expected an error about rank {victim}, got: {e}") from e
    return (named if waits else ended), named


def _until_none_is_left(pids: tuple[int, ...]) -> float:
    """When the last of some children has ended; buries none, for their parent's code does."""
    left, end = set(pids), time.monotonic() + LIMIT_S
    while left and time.monotonic() < end:
        left = {
            pid
            for pid in left
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
        }
        time.sleep(1e-4)
    return time.monotonic()


def main() -> None:
    """Run the trials, print the two lines."""
    parser = argparse.ArgumentParser(
        prog="benchmarks.faults.kill_ranks",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--trials", type=int, default=40)
    options = parser.parse_args()
    rng = random.Random(1)
    for waits, does in ((True, "waits for an output"), (False, "is busy")):
        found = [trial(rng, waits=waits) for _ in range(options.trials // 2)]
        ended, named = ([1e3 * t[i] for t in found] for i in (0, 1))
        print(
            f"the consumer {does}: other ranks exited after {statistics.median(ended):.0f} ms "
            f"(longest {max(ended):.0f}), error after {statistics.median(named):.0f} "
            f"({max(named):.0f}), {len(found)} trials"
        )


if __name__ == "__main__":
    main()
