"""Find the rank or the link that keeps a group from working, when no rank admits to a fault.

The ranks exchange a real gradient in groups of two, round after round. A rank that fails with
several peers, which work with each other, is at fault. A single failed pair proves nothing against
either end, so one of them only waits outside the group.

Under NCCL, all ranks of a host take the place of one. If no host stands out, `NcclLadder` goes on.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from workflow.averaging.blocks import Fault
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, actor_index
from workflow.training.group import Handshake, Request
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners import pairs
from workflow.training.planners.handshake import Connector, Survey
from workflow.training.planners.nccl_ladder import NcclLadder
from workflow.training.reducer_group import ReducerGroup

log = logging.getLogger(__name__)

Pair = tuple[int, int]

FAILURES = 2  # in a row, before the links are tested
ROUNDS = 3  # before any rank is blamed; the test then ends if all pairs work, or none
MAX_ROUNDS = 7  # a group in which all pairs meet in so many is tested completely
ASIDE_S = 600.0  # until a learner that was left out is tried again; doubles each time


@dataclass
class Findings:
    """The pairs of `count` ranks that worked, and why the others did not."""

    count: int
    working: list[Pair] = field(default_factory=list)
    broken: dict[Pair, str] = field(default_factory=dict)

    def faulty(self, tolerated: int) -> list[int]:
        """Return the ranks that are cut off from the majority, or have too many broken links."""
        majority = pairs.largest_component(self.working)
        if 2 * len(majority) <= self.count:
            return []
        outside = (rank for rank in range(self.count) if rank not in majority)
        found = [rank for rank in outside if len(pairs.opponents(self.broken, rank) & majority) > 1]
        for rank in pairs.cover(self.unexplained(found), range(self.count)):
            if len(pairs.opponents(self.unexplained(found), rank)) > max(1, tolerated):
                found.append(rank)
        return found

    def unexplained(self, faulty: Sequence[int]) -> list[Pair]:
        """Return the broken pairs without a faulty rank."""
        return [pair for pair in self.broken if not any(rank in faulty for rank in pair)]


class LinkTester:
    """Counts failures of unknown cause, tests the links, and acts on the result.

    Args:
        driver: The run's shared services.
        connector: Chooses the transport.
        learners: Learner membership.
        reducers: Reducer membership.
        tolerated: Returns the number of learners that may be Byzantine.
    """

    def __init__(
        self,
        driver: DriverContext,
        connector: Connector,
        learners: LearnerGroup,
        reducers: ReducerGroup,
        *,
        tolerated: Callable[[], int],
    ) -> None:
        self._journal = driver.journal
        self._now = driver.dispatcher.now
        self._connector = connector
        self._learners = learners
        self._reducers = reducers
        self._tolerated = tolerated
        self._ladder = NcclLadder(connector, learners)
        self._failures = 0
        self._why = ""  # of the last failure
        self._all_pairs_work = False  # although the group does not
        self._next_guess = 0
        self._aside: dict[str, str] = {}  # why, by learner
        self._until = 0.0  # when they are tried again
        self._aside_s = ASIDE_S

    def note_progress(self) -> None:
        self._failures = 0
        self._all_pairs_work = False
        self._ladder.note_progress()

    def note_failure(self, why: str) -> None:
        """Count a failure of unknown cause. If no pair shows it, leave out each learner in turn."""
        self._failures += 1
        self._why = why
        if self._connector.uses_nccl and not self._connector.nccl_worked:  # tests would hang too
            if self._failures < FAILURES:
                log.warning("NCCL did not connect (%s). Trying again.", why)
            elif self._connector.give_up_nccl(why):
                self._failures = 0
        if self._all_pairs_work:
            names = sorted(self._learners.members, key=actor_index)
            self._set_aside({names[self._next_guess % len(names)]: f"the group fails ({why})"})
            self._next_guess += 1

    def due(self) -> bool:
        return self._failures >= FAILURES and not self._all_pairs_work

    def busy(self) -> bool:
        """Return whether training must wait for new processes."""
        return self._ladder.busy()

    def aside(self) -> dict[str, str]:
        """Return the learners that must wait outside the group, with the reasons."""
        if self._aside and self._now() > self._until:
            self._aside = {}
            self._aside_s *= 2
        return self._aside

    def test(
        self,
        nodes: Sequence[ActorHandle],
        addresses: Sequence[str],
        interfaces: Sequence[str],
        *,
        example: Any,
        step: int,
    ) -> Handshake:
        """Test pairs of these ranks until the failures are explained. No group remains."""
        survey = yield from self._connector.survey(nodes, addresses, interfaces, example)
        units = self._units(nodes)
        findings = Findings(len(units))
        faulty: list[int] = []
        complete = len(units) <= MAX_ROUNDS + 1 and not self._connector.uses_nccl
        rounds = islice(pairs.round_robin(len(units)), MAX_ROUNDS)
        for number, of_round in enumerate(rounds, 1):
            open_pairs = [pair for pair in of_round if not any(unit in faulty for unit in pair)]
            broken = yield from self._try(survey, units, open_pairs, example)
            findings.working += [pair for pair in open_pairs if pair not in broken]
            findings.broken |= broken
            if number >= ROUNDS:
                faulty = findings.faulty(self._tolerated())
                explained = not findings.unexplained(faulty) and (faulty or not complete)
                if explained or not findings.working:
                    break
        again = pairs.disjoint(findings.broken)
        still_broken = yield from self._try(survey, units, again, example)
        lasting = len(still_broken) == len(again)
        first = [nodes[ranks[0]] for ranks in units]
        named = [[first[a].name, first[b].name] for a, b in findings.broken]
        self._journal.write("reduce/link_test", step=step, broken=named, lasting=lasting)
        self._failures = 0
        if self._connector.uses_nccl and (not faulty or findings.unexplained(faulty)):
            self._ladder.climb(self._why, links_work=not still_broken)
        elif lasting:  # otherwise an outage has ended during the test
            self._act([[nodes[rank] for rank in ranks] for ranks in units], findings, faulty)
        return None

    def _units(self, nodes: Sequence[ActorHandle]) -> list[list[int]]:
        """Return the ranks that are tested together: under NCCL, those of each of several hosts."""
        by_host: dict[str | None, list[int]] = defaultdict(list)
        for rank, node in enumerate(nodes):
            by_host[node.host].append(rank)
        if self._connector.uses_nccl and len(by_host) > 1:
            return [*by_host.values()]
        return [[rank] for rank in range(len(nodes))]

    def _try(
        self, survey: Survey, units: Sequence[list[int]], tested: Sequence[Pair], example: Any
    ) -> Generator[Request, list[Any], dict[Pair, str]]:
        """Exchange a gradient within each pair of units, and return why some failed."""
        if not tested:
            return {}
        groups = {(a, b): units[a] + units[b] for a, b in tested}
        places: dict[int, Any] = {}
        for ranks in groups.values():
            places.update(zip(ranks, self._connector.places(survey, ranks), strict=True))
        all_ranks = range(len(survey.nodes))
        arguments = [(places.get(rank), survey.shape, example) for rank in all_ranks]
        endpoints = yield Request("listen_for_test", arguments, tolerant=True)
        of_group = {
            r: [endpoints[peer] for peer in ranks] for ranks in groups.values() for r in ranks
        }
        results = yield Request(
            "test_link",
            [(of_group.get(rank, ()),) for rank in all_ranks],
            steps=1,
            tolerant=True,
            wait_s=3 * survey.timeout_s,
        )
        broken = {}
        for pair, ranks in groups.items():
            outcomes = [replies[rank] for replies in (endpoints, results) for rank in ranks]
            faults = [outcome for outcome in outcomes if isinstance(outcome, Fault)]
            if faults:
                broken[pair] = faults[0].why
        return broken

    def _act(
        self, units: Sequence[Sequence[ActorHandle]], findings: Findings, faulty: list[int]
    ) -> None:
        nodes = [unit[0] for unit in units]
        self._all_pairs_work = not findings.broken
        if not findings.working and len(nodes) > 2:
            return  # it hits all of them
        reasons = {rank: why for pair, why in findings.broken.items() for rank in pair}
        left = findings.unexplained(faulty)
        learners = [rank for rank, node in enumerate(nodes) if node.kind == "learner"]
        aside = {}
        for rank in pairs.cover(left, learners):
            peers = ", ".join(sorted(nodes[peer].name for peer in pairs.opponents(left, rank)))
            aside[nodes[rank].name] = f"its link to {peers} fails ({reasons[rank]})"
        if aside:
            self._set_aside(self.aside() | aside)
        for rank in faulty:
            why = f"it cannot exchange gradients with the other ranks ({reasons[rank]})"
            if nodes[rank].kind == "learner":
                for node in units[rank]:
                    self._learners.blame(node, why, whole_host=True)
            else:
                self._learners.add_suspect(nodes[rank].name, why)
                self._reducers.move(nodes[rank], why)
        for pair in pairs.disjoint(p for p in left if not any(rank in learners for rank in p)):
            self._reducers.move(nodes[pair[1]], f"its link to {nodes[pair[0]].name} fails")

    def _set_aside(self, reasons: dict[str, str]) -> None:
        self._aside = reasons
        self._until = self._now() + self._aside_s
