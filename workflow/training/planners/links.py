"""Find the rank or the link that keeps a group from working, when no rank admits to a fault.

The ranks exchange a real gradient in groups of two, round after round. A rank that fails with
several peers, which work with each other, is at fault. A single failed pair proves nothing against
either end, so one of them only waits outside the group.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.averaging.blocks import Fault
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorHandle, actor_index
from workflow.training.group import Handshake, Request
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners import pairs
from workflow.training.planners.handshake import Connector, Survey
from workflow.training.reducer_group import ReducerGroup

Pair = tuple[int, int]

FAILURES = 2  # in a row, before the links are tested
ROUNDS = 3  # before any rank is blamed; after so many without any working pair, the test ends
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

    def note_failure(self, why: str) -> None:
        """Count a failure of unknown cause. If no pair shows it, leave out each learner in turn."""
        self._failures += 1
        self._why = why
        if self._all_pairs_work:
            names = sorted(self._learners.members, key=actor_index)
            self._set_aside({names[self._next_guess % len(names)]: f"the group fails ({why})"})
            self._next_guess += 1

    def due(self) -> bool:
        return self._failures >= FAILURES and not self._all_pairs_work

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
        findings = Findings(len(nodes))
        faulty: list[int] = []
        for number, of_round in enumerate(pairs.round_robin(len(nodes)), 1):
            open_pairs = [pair for pair in of_round if not any(rank in faulty for rank in pair)]
            broken = yield from self._try(survey, open_pairs, example)
            findings.working += [pair for pair in open_pairs if pair not in broken]
            findings.broken |= broken
            if number >= ROUNDS:
                faulty = findings.faulty(self._tolerated())
                if not findings.working or (faulty and not findings.unexplained(faulty)):
                    break
        again = pairs.disjoint(findings.broken)
        still_broken = yield from self._try(survey, again, example)
        lasting = len(still_broken) == len(again)
        named = [[nodes[a].name, nodes[b].name] for a, b in findings.broken]
        self._journal.write("reduce/link_test", step=step, broken=named, lasting=lasting)
        self._failures = 0
        if lasting:  # otherwise an outage has ended during the test
            self._act(nodes, findings, faulty)
        return None

    def _try(
        self, survey: Survey, tested: Sequence[Pair], example: Any
    ) -> Generator[Request, list[Any], dict[Pair, str]]:
        """Exchange a gradient within each pair, and return why some failed."""
        if not tested:
            return {}
        places: list[Any] = [None] * len(survey.nodes)
        for a, b in tested:
            places[a], places[b] = self._connector.places(survey, (a, b))
        arguments = [(place, survey.shape, example) for place in places]
        endpoints = yield Request("listen_for_test", arguments, tolerant=True)
        of_pair = {rank: [endpoints[a], endpoints[b]] for a, b in tested for rank in (a, b)}
        results = yield Request(
            "test_link",
            [(of_pair.get(rank, ()),) for rank in range(len(places))],
            steps=1,
            tolerant=True,
            wait_s=3 * survey.timeout_s,
        )
        broken = {}
        for a, b in tested:
            outcomes = (endpoints[a], endpoints[b], results[a], results[b])
            faults = [outcome for outcome in outcomes if isinstance(outcome, Fault)]
            if faults:
                broken[a, b] = faults[0].why
        return broken

    def _act(self, nodes: Sequence[ActorHandle], findings: Findings, faulty: list[int]) -> None:
        located = findings.working and findings.broken
        if not located and self._connector.give_up_nccl(self._why):
            return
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
                self._learners.blame(nodes[rank], why, whole_host=True)
            else:
                self._learners.add_suspect(nodes[rank].name, why)
                self._reducers.move(nodes[rank], why)
        for pair in pairs.disjoint(p for p in left if not any(rank in learners for rank in p)):
            self._reducers.move(nodes[pair[1]], f"its link to {nodes[pair[0]].name} fails")

    def _set_aside(self, reasons: dict[str, str]) -> None:
        self._aside = reasons
        self._until = self._now() + self._aside_s
