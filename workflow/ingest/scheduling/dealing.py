"""Choose the boxes of an iteration that are read, and deal them to the readers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter

from workflow.data.protocols import Assignment
from workflow.data.types import Box
from workflow.ingest import assignments
from workflow.ingest.activity import Activity, planes_of
from workflow.ingest.assumption_check import AssumptionCheck
from workflow.ingest.box_choice import MEASURED, BoxChoice, unread_rows
from workflow.ingest.messages import IterationInfo
from workflow.ingest.scheduling.iteration import InFlightIteration

Hosts = Mapping[str, str | None]  # reader -> its machine


class BoxDealer:
    """Fills in who reads what of an `InFlightIteration`.

    Args:
        assignment: Assigns boxes to the readers.
        choice: Chooses the boxes, if not all are read.
        assumptions: Has the other boxes examined now and then.
    """

    def __init__(
        self, assignment: Assignment, choice: BoxChoice | None, assumptions: AssumptionCheck | None
    ) -> None:
        self._dealer = assignments.Dealer(assignment)
        self.choice = choice
        self._assumptions = assumptions
        self.activity = Activity()

    def awaits_activity(self, ordinal: int, pending: Iterable[InFlightIteration]) -> bool:
        """Return whether an iteration's boxes depend on planes that are yet to be summed."""
        if self.choice is None or ordinal < MEASURED or self.choice.drawn_at(ordinal) != ordinal:
            return False
        return any(one.planes and one.waiting for one in pending)

    def deal_new(
        self, iteration: InFlightIteration, info: IterationInfo, readers: Hosts
    ) -> list[Box]:
        """Deal the chosen boxes of a new iteration, and return the others."""
        chosen, iteration.begins_turn = self._choose(info, iteration.ordinal)
        if info.usable and info.member is None:
            self._plan_planes(iteration, chosen)
        self._plan_examination(iteration, chosen)
        self.add(iteration, chosen, readers)
        if self.choice is None:
            return []
        kept = {box.index for own in iteration.waiting.values() for box in own}
        return sorted((box for box in info.boxes if box.index not in kept), key=attrgetter("index"))

    def deal_again(
        self, info: IterationInfo, ordinal: int, readers: Hosts
    ) -> Mapping[str, Sequence[Box]]:
        """Return the boxes of each reader in an iteration that was read before a resume."""
        chosen, _ = self._choose(info, ordinal)
        return self._deal(chosen, readers, info.number)

    def add(self, iteration: InFlightIteration, boxes: Sequence[Box], readers: Hosts) -> None:
        """Add boxes to the readers' assignments."""
        for reader, added in self._deal(boxes, readers, iteration.number).items():
            if added:
                earlier = iteration.waiting.get(reader, ())
                iteration.waiting[reader] = sorted([*earlier, *added], key=attrgetter("index"))

    def _choose(self, info: IterationInfo, ordinal: int) -> tuple[Sequence[Box], bool]:
        """Return the boxes to read, and whether their turn begins with this iteration."""
        choice = self.choice
        if choice is None:
            return info.boxes, False
        boxes = choice.candidates(info.boxes)
        empty = choice.empty_places([box.empty_species for box in boxes])
        activity = self.activity.before(choice.drawn_at(ordinal))
        places = choice.places(len(boxes), ordinal, info.member, empty, activity)
        return [boxes[place] for place in places], choice.begins_turn(len(boxes), ordinal)

    def _plan_planes(self, iteration: InFlightIteration, chosen: Sequence[Box]) -> None:
        """Divide the planes among the chosen boxes, if the activity is to be measured."""
        choice, tiles, ordinal = self.choice, iteration.boxes, iteration.ordinal
        if choice is None or not choice.measures(len(tiles), ordinal) or not tiles[0].domain:
            return
        self.activity.forget(ordinal)
        planes = planes_of(tiles, turn=(ordinal + MEASURED) // choice.turn)
        iteration.planes = {box.index: planes[i :: len(chosen)] for i, box in enumerate(chosen)}

    def _plan_examination(self, iteration: InFlightIteration, chosen: Sequence[Box]) -> None:
        """Divide the other boxes among the chosen ones, if the assumptions are to be checked."""
        if self._assumptions is None or not 0 < len(chosen) < len(iteration.boxes):
            return
        ordinal, member = iteration.ordinal, iteration.member
        iteration.is_whole = self._assumptions.examines(chosen[0], ordinal, member)
        if iteration.is_whole:
            rows = unread_rows(iteration.boxes, chosen)
            iteration.examined = {box.index: rows[i :: len(chosen)] for i, box in enumerate(chosen)}

    def _deal(
        self, boxes: Sequence[Box], readers: Hosts, number: int
    ) -> Mapping[str, Sequence[Box]]:
        by_reader = self._dealer.deal(boxes, readers, iteration=number)
        return by_reader if self.choice is None else self.choice.levelled(by_reader)
