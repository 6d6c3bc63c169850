"""Choose the tests of a run of CI, and the parts of `make test-all`, from their durations."""

import math
from collections import Counter
from dataclasses import dataclass
from itertools import chain

from tests.support.durations import Suite

MAKE_TEST_S = 6 * 60
ALWAYS_S = 35 * 60  # for what runs even if nothing has changed
CI_S = 45 * 60
PLANNED_S = 38 * 60  # the rest of CI_S is for runs that are slower than recorded
PART_S = 21 * 60  # leaves 9 minutes for the linters, the manual and processes that are not forks
PROCESSES = 2


class Load:
    """The wall time of suites. Serial ones run alone; the other files share the processes."""

    def __init__(self, seconds):
        self._seconds = seconds
        self._by_file = Counter()
        self._serial_s = self._parallel_s = self.wall_s = 0

    def add(self, suite, limit_s=math.inf):
        """Add a suite if the wall time then stays within the limit, and return whether it does."""
        seconds = self._seconds[suite]
        if suite.kind == "serial":
            wall_s = self.wall_s + seconds
        else:
            shared_s = (self._parallel_s + seconds) / PROCESSES
            file_s = self._by_file[suite.file] + seconds
            wall_s = max(self.wall_s, self._serial_s + max(shared_s, file_s))
        if wall_s > limit_s:
            return False
        self.wall_s = wall_s
        if suite.kind == "serial":
            self._serial_s += seconds
        else:
            self._parallel_s += seconds
            self._by_file[suite.file] += seconds
        return True


@dataclass(frozen=True)
class Budget:
    """Estimates wall times from the seconds that `durations.recorded` returns."""

    steps: dict[str, float]
    suites: dict[Suite, float]

    def of_kind(self, *kinds):
        return sorted(suite for suite in self.suites if suite.kind in kinds)

    def load(self, suites):
        load = Load(self.suites)
        for suite in suites:
            load.add(suite)
        return load

    def tests_s(self, suites):
        return self.load(suites).wall_s

    def make_test_s(self):
        """Return the time of `make test` in a new checkout whose packages are installed."""
        steps_s = self.steps["lint and kernels"] + self.steps["start of make test"]
        return steps_s + self.tests_s(self.of_kind("fast"))

    def ci_s(self, suites):
        """Return the time of a `.ci/run` that has these suites after the fast ones."""
        return sum(self.steps.values()) + self.tests_s(self.of_kind("fast")) + self.tests_s(suites)

    def divide(self, suites, limit_s, beside=()):
        """Return few lists of suites that each fit the limit together with those `beside` them.

        A suite that cannot fit gets a list of its own.
        """
        shares = {}  # by their load
        for suite in sorted(suites, key=lambda suite: (-self.suites[suite], suite)):
            for load, share in shares.items():
                if load.add(suite, limit_s):
                    share.append(suite)
                    break
            else:
                shares[self.load([*beside, suite])] = [suite]
        return list(shares.values())

    def parts(self):
        """Return the suites of each part of `make test-all`."""
        return self.divide(self.suites, PART_S)

    def choose(self, why_due, turn):
        """Return the suites that follow the fast ones in CI, each with the reason.

        Args:
            why_due: Returns why a suite has to run, or "". Such suites may exceed the budget.
            turn: Successive numbers give each of the other suites its turn.
        """
        chosen = {suite: suite.kind for suite in self.of_kind("always", "medium")}
        waiting = []
        for suite in self.of_kind("slow", "serial"):
            if reason := why_due(suite):
                chosen[suite] = reason
            else:
                waiting.append(suite)
        limit_s = PLANNED_S - self.ci_s([])
        load = self.load(chosen)
        shares = self.divide(waiting, limit_s, beside=chosen)
        first = turn % max(1, len(shares))
        for suite in chain(*shares[first:], *shares[:first]):
            if load.add(suite, limit_s):
                chosen[suite] = "in turn"
        return chosen
