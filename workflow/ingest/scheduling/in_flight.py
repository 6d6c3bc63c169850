"""Track iterations from their assignment to readers until their samples are ready.

    assign ─▶ record_transformed ─▶ contract ─▶ descriptors ─▶ time window ─▶ move frames ─▶ ready

A box is pending until one of its readers returns a result. If no such reader is left, it is counted
as lost, with the reason. Iterations without pending boxes are released oldest first, so the order
of samples does not depend on the speed of the readers.

With secondary streams, readers first copy their boxes, and compute samples once the records of all
streams are available. See `stream_join`. For the boxes of each reader, see `dealing`, and for what
a resumed run skips, `rereading`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise, takewhile
from operator import attrgetter
from typing import Any

from workflow.data.contract import DataContract
from workflow.data.contract.ranges import widened
from workflow.data.progressions import Progressions
from workflow.data.protocols import Assignment
from workflow.data.types import QUIET, Array, Box, Dropped, Key
from workflow.data.windows import GAP
from workflow.errors import ConfigError
from workflow.ingest import partition, sketches
from workflow.ingest.activity import Activity
from workflow.ingest.actors import packing
from workflow.ingest.actors.transform_actor import BY_CHOICE
from workflow.ingest.assumption_check import AssumptionCheck, Output, state_of
from workflow.ingest.box_choice import BoxChoice
from workflow.ingest.contracts import ContractCheck
from workflow.ingest.descriptors import SketchHistory
from workflow.ingest.holding_out import HeldOutSelector, NewestOutputs
from workflow.ingest.messages import (
    IterationInfo,
    Pack,
    ReadResult,
    TransformRequest,
    TransformResult,
)
from workflow.ingest.sample_table import boxes_in
from workflow.ingest.scheduling.dealing import BoxDealer, Hosts
from workflow.ingest.scheduling.iteration import InFlightIteration
from workflow.ingest.scheduling.mover import FrameMover, Moves
from workflow.ingest.scheduling.ordered import OrderedStages
from workflow.ingest.scheduling.outcomes import BY_STREAM_JOIN, OutcomeLog
from workflow.ingest.scheduling.reconcile import ArrivalOrder, stream_generation
from workflow.ingest.scheduling.rereading import ConsumedIterations
from workflow.ingest.scheduling.window_jobs import OrderedResult
from workflow.state.box_sets import BoxSet
from workflow.state.journal import Journal
from workflow.state.ledger import OVER_LIMIT, ByteCounts, Ledger
from workflow.system.prefixes import under, with_prefixes

log = logging.getLogger(__name__)

PARTIAL = "the first spectrum after a restart may cover too few steps"
DUPLICATED = "discarded with a result that duplicated another reader's boxes"
SKIPPED = "the stream skipped it"


class InFlight:
    """Assigns boxes, records their results, and queues finished iterations in `ready`.

    Args:
        ledger: Receives the outcome of each box.
        journal: The run's journal.
        assignment: Assigns the boxes of an iteration to the readers.
        prefetch: The number of iterations that may wait for replay.
        shards: The replay shards, or their number if each has its own server.
        held_out_every, held_out_windows: See `HeldOutSelector`.
        held_out_last: See `NewestOutputs`.
        foreign: Whether the writer was started outside this run; see `ArrivalOrder`.
        joins_streams: Whether boxes need records from secondary streams.
        ordered: The stages from the time window on, if the chain has one.
        mover: Takes large arrays to their replay shards' nodes. Without it, none are stored.
        sample_bytes: The size of a sample, if the chain determines it.
        repeated_arrays: How many arrays need a slot of their own; see `packing`.
        check: Holds the iterations to the model's contract.
        assumptions: Holds them to the config's assumptions.
        has_spectra: Whether samples have radiation, which is summed between two outputs.
        choice: Chooses the boxes to read. By default, all are.

    Attributes:
        groups: Who receives each of a reader's lists: a replay server, or a holder of windows.
        ready: The finished iterations, oldest first, until replay takes them.
        waiting: The finished iterations after those, which may be the last ones.
        reads_one_file: Whether the source is a single file, which its writer may replace.
        begun: Whether any iteration of the current stream was assigned.
        newest: The number of the last one that was, or -1.
        is_closing: Whether the run is stopping, so that readers only finish what they have.
        records: The records of the last assigned iteration.
        iterations: How many were assigned since the run started or resumed.
        earlier: How many were before it resumed.
        usual_slots: The slots for the latest iteration that had usable records; see `packing`.
        stored_bytes: What the latest iteration had in slots, at most.
        read_s: Time that the actors spent reading, summed over them.
        compute_s: Time spent in transforms.
        idle_s: Time for which the actors found no iteration.
    """

    def __init__(
        self,
        ledger: Ledger,
        journal: Journal,
        *,
        assignment: Assignment,
        prefetch: int,
        shards: int | partition.ShardGroups,
        held_out_every: int,
        held_out_windows: int | None = None,
        held_out_last: int = 0,
        foreign: bool = False,
        joins_streams: bool = False,
        ordered: OrderedStages | None = None,
        mover: FrameMover | None = None,
        sample_bytes: int | None = None,
        repeated_arrays: int = 0,
        check: ContractCheck | None = None,
        assumptions: AssumptionCheck | None = None,
        has_spectra: bool = False,
        choice: BoxChoice | None = None,
    ) -> None:
        self._ledger = ledger
        self._journal = journal
        self._dealer = BoxDealer(assignment, choice, assumptions)
        self._prefetch = prefetch
        servers = partition.ShardGroups.of(shards)
        self.groups = servers if ordered is None else ordered.holders
        self.shards = servers.shards
        self._held_out = HeldOutSelector(held_out_every, held_out_windows)
        self._history = SketchHistory()
        self._foreign = foreign
        self.joins_streams = joins_streams
        self.ordered = ordered
        self._mover = mover
        self._sample_bytes = sample_bytes
        self._repeated_arrays = repeated_arrays
        self._check = check or ContractCheck(())
        self._ranges = self._check.contract.ranges
        self._assumptions = assumptions
        self._has_spectra = has_spectra
        self._has_compared = False
        self.reads_one_file = False
        self.is_closing = False
        self._resumed = False

        self.outcomes = OutcomeLog(ledger, journal)
        self._pending: dict[int, InFlightIteration] = {}
        self.ready: deque[InFlightIteration] = deque()
        filling = ordered.windows.span if ordered else 0
        self.waiting = NewestOutputs[InFlightIteration](held_out_last, filling)
        self.records: tuple[str, ...] = ()
        self.iterations = 0
        self.earlier = 0
        self.usual_slots: int | None = None
        self.stored_bytes = 0
        self._kept_bytes = 0  # in the samples of the latest finished one
        self.read_s = 0.0
        self.compute_s = 0.0
        self.idle_s = 0.0
        self.orders: dict[str, ArrivalOrder] = {}  # by stream; the present one is `order`
        self._reset("")

    # ------------------------------------------------------------ the stream

    def begin(self, stream: str) -> None:
        """Switch to a new stream."""
        if not self.is_other_file():  # whose iterations the new stream reads again
            for key in self.order.unassigned():
                self._ledger.produced(key)
        previous = self.order.hand_over(self._consumed.highest)
        self._reset(stream)
        self.order.follow(previous)

    def _reset(self, stream: str) -> None:
        self.stream = stream
        self.order = ArrivalOrder(stream, self._ledger, foreign=self._foreign)
        self.orders[stream] = self.order
        self.begun = False
        # A simulation that restarts from a checkpoint has lost its sum since the last output.
        self._next_is_partial = (
            self._has_spectra and self._foreign and stream_generation(stream) > 1
        )
        self.newest = -1
        self._consumed = ConsumedIterations()

    def arrived(self, info: IterationInfo) -> int:
        """Record an iteration that a reader found, and return its position in the stream."""
        self._consumed.arrived(info.number)
        return self.order.report(info)

    # ------------------------------------------------------------ queries

    def __len__(self) -> int:
        return len(self._pending)

    def get(self, number: int) -> InFlightIteration | None:
        """Return the pending iteration with this number, or None."""
        return self._pending.get(number)

    def is_new(self, number: int) -> bool:
        """Return whether an iteration has not been assigned yet."""
        return number not in self._consumed

    def is_other_file(self) -> bool:
        """Return whether a resumed run's file does not begin with what the run has consumed.

        Ask this at the first new iteration, or at the end of the file.
        """
        if self.begun or not self.reads_one_file or self.order.unreadable_count:
            return False
        return self._consumed.is_of_another_source(self.order.first)

    def pending(self) -> list[InFlightIteration]:
        """Return the assigned but unfinished iterations, oldest first."""
        return sorted(self._pending.values(), key=attrgetter("position"))

    def waits_for(self, reader: str) -> bool:
        """Return whether a reader has pending boxes."""
        return any(reader in iteration.waiting for iteration in self._pending.values())

    def has_boxes_after(self, reader: str, position: int) -> bool:
        """Return whether a reader at this position must advance to reach its assigned boxes."""
        return any(
            reader in iteration.waiting and reader not in iteration.copied
            for iteration in self._pending.values()
            if iteration.position > position
        )

    def has_room(self, factor: int = 1) -> bool:
        """Return whether this multiple of the prefetch limit allows reading another iteration."""
        in_progress = sum(iteration.in_progress() for iteration in self._pending.values())
        return not self.is_closing and len(self.ready) + in_progress < factor * self._prefetch

    def awaits_activity(self) -> bool:
        """Return whether the next iteration's boxes depend on planes that are yet to be summed."""
        return self._dealer.awaits_activity(self._next_ordinal(), self._pending.values())

    def allows_leases(self) -> bool:
        """Return whether a reader needs nothing from the driver but its boxes; see `leases`."""
        takes_all_boxes = self._dealer.choice is None and not self.joins_streams
        slots_are_known = self._mover is None or self.usual_slots is not None
        is_steady = self.begun and not (self.is_closing or self._next_is_partial)
        return is_steady and takes_all_boxes and slots_are_known

    @property
    def result_bytes(self) -> int:
        """The size of what the readers return for one iteration, going by the latest."""
        return max(self.stored_bytes, self._kept_bytes)

    def unread(self) -> list[Key]:
        """Return the boxes that readers have seen and that have no outcome yet."""
        keys = []
        for iteration in self.pending():
            for boxes in iteration.waiting.values():
                keys += [iteration.key(box) for box in boxes]
        keys += [key for key in self.order.unassigned() if self.is_new(key.iteration)]
        if self.ordered is not None:  # these frames have not left the time window
            keys += [key for iteration in self.pending() for key in iteration.made]
        return keys

    # ------------------------------------------------------------ assignment

    def assign(self, info: IterationInfo, readers: Hosts) -> InFlightIteration:
        """Assign the boxes of a new iteration to readers, and return its record."""
        boxes = info.boxes
        ordinal = self._next_ordinal() if info.member is None else info.member.step
        iteration = InFlightIteration(
            stream=self.stream,
            number=info.number,
            time_s=info.time_s,
            records=info.records,
            boxes=info.boxes,
            shards=partition.shards_of(self.stream, info.number, boxes, self.shards),
            bytes=ByteCounts(offered=info.size_bytes),
            position=self.order.report(info),
            highest_before=self._consumed.highest,
            member=info.member,
            ordinal=ordinal,
        )
        self._pending[info.number] = iteration
        if self._mover is not None and boxes and (self.joins_streams or info.usable):
            self.usual_slots = self._slots_for(info) + self._repeated_arrays
            self.stored_bytes = info.size_bytes if self.usual_slots else 0
            iteration.slots_per_box = self.usual_slots / len(boxes)
        self.order.assigned(info.number)
        self._consumed.assigned(info.number)
        self.iterations += 1
        self.begun = True
        self.records = info.records
        self.newest = info.number
        if unread := self._dealer.deal_new(iteration, info, readers):
            iteration.ended.update(box.index for box in unread)
            self.outcomes.discarded(
                [Dropped(key=iteration.key(box), by=BY_CHOICE, reason=OVER_LIMIT) for box in unread]
            )
        if info.usable and not self.joins_streams:
            self._hold_out_or_drop(iteration)
        self._journal.write(
            "stream/iteration",
            step=info.number,
            value=len(boxes),
            stream=self.stream,
            time_s=iteration.time_s,
            held_out=iteration.held_out,
            deal={name: [box.index for box in own] for name, own in iteration.waiting.items()},
        )
        self.release_finished()  # an iteration without boxes has nothing to wait for
        return iteration

    def _slots_for(self, info: IterationInfo) -> int:
        """Return the number of objects for the large arrays of a whole iteration."""
        boxes = len(info.boxes)
        if self.joins_streams:  # the size of the secondary records is not known yet
            return boxes
        size = boxes * self._sample_bytes if self._sample_bytes else info.size_bytes
        return packing.slots_for(boxes, size)

    def note_complete(self, iteration: InFlightIteration) -> None:
        """Record that all secondary streams have supplied an iteration."""
        self._hold_out_or_drop(iteration)
        if not iteration.waiting:
            self.release_finished()

    def _hold_out_or_drop(self, iteration: InFlightIteration) -> None:
        if not self._next_is_partial:
            self.choose_held_out(iteration)
            return
        self._next_is_partial = False
        log.warning("Dropping iteration %d of '%s': %s.", iteration.number, self.stream, PARTIAL)
        self._discard(iteration, BY_CHOICE, PARTIAL)

    def choose_held_out(self, iteration: InFlightIteration) -> None:
        """Decide if an iteration is for validation. Call this once, if it will yield samples."""
        member = iteration.member
        iteration.visited_before = None if member else self._held_out.visited
        iteration.held_out = self._held_out.choose(iteration.number, member, iteration.time_s)

    def _next_ordinal(self) -> int:
        """Count the usable outputs, or all if a join shows only later which of them are."""
        return self.earlier + self.iterations if self.joins_streams else self._held_out.seen

    def request_for(self, info: IterationInfo, reader: str, readers: Hosts) -> TransformRequest:
        """Return what a reader is to do with the iteration that it holds."""
        iteration = self._pending.get(info.number)
        if iteration is not None:
            return iteration.request_for(reader, self.groups)
        consumed = self._consumed
        if info.number not in consumed.replayed or self.joins_streams:
            again = [b for b in info.boxes if [info.number, b.index] == consumed.to_repeat[:2]]
            return TransformRequest(iteration=info.number, boxes=again, shards={}, read_only=True)
        # Stateful stages see it again. Its samples are discarded, so they need no shard or moments.
        deal = self._dealer.deal_again(info, consumed.replayed[info.number], readers)
        boxes = deal.get(reader, ())
        return TransformRequest(iteration=info.number, boxes=boxes, shards={}, held_out=True)

    # ------------------------------------------------------------ results

    def _record_read(self, result: ReadResult) -> None:
        self.read_s += result.read_s
        for event, fields in result.events:
            self._journal.write(event, **fields)

    def record_copied(self, reader: str, result: ReadResult) -> None:
        """Record that a reader has copied its boxes of an iteration from the stream."""
        self._record_read(result)
        moved = ByteCounts(read=result.read_bytes)
        iteration = self._pending.get(result.iteration)
        if iteration is not None and reader in iteration.waiting:
            iteration.copied.add(reader)
            iteration.bytes += moved
            iteration.evidence += result.evidence
        elif moved.read:
            self.outcomes.count_bytes(moved, result.iteration, self.stream)

    def record_transformed(self, reader: str, result: TransformResult, pack: Pack) -> None:
        """Record a reader's results. For a box with several readers, the first result is used.

        Args:
            reader: The reader that the boxes were assigned to.
            result: What became of them.
            pack: Their samples, as returned by `packing.unpack`.
        """
        self._record_read(result)
        self.compute_s += result.compute_s
        iteration = self._pending.get(result.iteration)
        if iteration is None or reader not in iteration.waiting:
            self._check_repeated(result)
            return
        if result.fingerprint and not (iteration.member or self.joins_streams):
            self._consumed.read(iteration.number, result.fingerprint)
        iteration.bytes += ByteCounts(read=result.read_bytes)
        iteration.evidence += result.evidence
        if result.plane_sums is not None:
            self._dealer.activity.add(iteration.ordinal, result.plane_sums)

        # A pack cannot be split, so one sample that another reader delivered rules out all of it.
        made = result.made.boxes
        if made and iteration.ended.isdisjoint(made):
            iteration.ended.update(made)
            keys = iteration.add_samples(result, pack)
            iteration.description = result.description
            iteration.parameters = result.parameters
            if self.ordered is None:  # otherwise they are frames, which the window may still drop
                self.outcomes.transformed(keys)

        dropped = [item for item in result.dropped if item.key.box not in iteration.ended]
        iteration.ended.update(item.key.box for item in dropped)
        self.outcomes.dropped(dropped)

        reasons = {key.box: why for key, why in result.lost}
        for box in iteration.remove_reader(reader):
            self._lose(iteration, [box], reader, reasons.get(box.index, DUPLICATED))
        if not iteration.waiting:
            self.release_finished()

    def _check_repeated(self, result: TransformResult) -> None:
        """Keep time windows from joining two simulations, if a resumed source has other values."""
        if not result.fingerprint:
            return
        if (
            self._consumed.differs(result.iteration, result.fingerprint)
            and not self.is_other_file()
        ):
            log.warning(
                "The source does not repeat its outputs: iteration %d has other values than before "
                "the resume. No time window or static field spans the change. A generator should "
                "draw its random numbers from its argument 'seed'.",
                result.iteration,
            )
            if self.ordered is not None:
                self.ordered.windows.forget_simulation()
            if self._assumptions is not None:
                self._assumptions.forget_simulation()

    # ------------------------------------------------------------ boxes without a result

    def drop_unmatched(self, iteration: InFlightIteration, why: str) -> None:
        """Drop the remaining boxes of an iteration that a secondary stream lacks."""
        self._discard(iteration, BY_STREAM_JOIN, why)
        self.release_finished()

    def _discard(self, iteration: InFlightIteration, by: str, why: str) -> None:
        assigned = {box.index for boxes in iteration.waiting.values() for box in boxes}
        remaining = sorted(assigned - iteration.ended)
        keys = [Key(iteration.stream, iteration.number, index) for index in remaining]
        iteration.waiting.clear()
        iteration.unmatched = True
        self.outcomes.discarded([Dropped(key=key, by=by, reason=why) for key in keys])

    def reassign(
        self,
        reader: str,
        why: str,
        positions: Mapping[str, int],
        hosts: Hosts,
        *,
        rereads: bool = False,
    ) -> None:
        """Give a failed reader's boxes to readers that have not reached their iteration.

        Args:
            reader: The failed reader.
            why: The reason to record for boxes that no other reader can reach.
            positions: The position of each reader that may take over.
            hosts: Their machines.
            rereads: Whether a replacement of the same name starts at the first iteration. It gets
                the remaining boxes, but only once, as they may be what crashes readers.
        """
        for iteration in self._pending.values():
            boxes = iteration.remove_reader(reader)
            behind = {
                name: hosts[name]
                for name, position in positions.items()
                if position < iteration.position
            }
            if boxes and not behind and rereads and reader not in iteration.retried:
                iteration.waiting[reader] = boxes
                iteration.retried.add(reader)
                continue
            if not (boxes and behind):
                self._lose(iteration, boxes, reader, why)
                continue
            self._dealer.add(iteration, boxes, behind)
            self._journal.write(
                "stream/redeal",
                step=iteration.number,
                value=len(boxes),
                boxes=[box.index for box in boxes],
                stream=self.stream,
                node=reader,
                to=sorted(behind),
            )
        self.release_finished()

    def lose_skipped(self, reader: str, position: int | None) -> None:
        """Count a reader's unread boxes before a position as lost, or with None all of them."""
        skipped = [
            iteration
            for iteration in self._pending.values()
            if reader in iteration.waiting
            and reader not in iteration.copied  # or it is waiting for secondary streams
            and (position is None or iteration.position < position)
        ]
        for iteration in skipped:
            self._lose(iteration, iteration.remove_reader(reader), reader, SKIPPED)
        if skipped:
            self.release_finished()

    def give_up(self, reader: str, number: int, why: str) -> None:
        """Count a reader's pending boxes of one iteration as lost."""
        iteration = self._pending.get(number)
        if iteration is not None:
            self._lose(iteration, iteration.remove_reader(reader), reader, why)
            self.release_finished()

    def _lose(self, iteration: InFlightIteration, boxes: Iterable[Box], by: str, why: str) -> None:
        for box in boxes:
            iteration.ended.add(box.index)
            self.outcomes.lost(iteration.key(box), by, why)

    # ------------------------------------------------------------ finishing iterations

    def release_finished(self) -> None:
        """Move finished iterations to `ready`, oldest first."""
        read = list(takewhile(lambda iteration: not iteration.waiting, self.pending()))
        for i, iteration in enumerate(read):
            self._complete(iteration, may_move=True)
            if iteration.moves is None or iteration.moves.pending:
                # The later ones must wait for it, but their calls can run meanwhile.
                for previous, later in pairwise(read[i:]):
                    self._complete(later, may_move=previous.moves is not None)
                return
            if iteration.windowed is not None:
                self._check_assumptions(iteration, iteration.windowed)
                self._record_windowed(iteration, iteration.windowed)
            if iteration.parameters and iteration.made and not iteration.held_out:
                self._ranges = widened(self._ranges, iteration.parameters)
            del self._pending[iteration.number]
            self._consumed.finished(iteration.number)
            self._kept_bytes = iteration.bytes.kept
            self.outcomes.count_bytes(iteration.bytes, iteration.number, self.stream)
            if not iteration.unmatched:
                count = 0 if iteration.member else self.waiting.count_at(iteration.ordinal)
                has_samples = bool(iteration.made)
                self.ready += self.waiting.exchange(iteration, count, has_samples=has_samples)

    def hold_out_last(self) -> None:
        """Make the waiting iterations ready for validation, because no later one will come."""
        for iteration in self.waiting.take_all():
            iteration.is_last = True
            self.ready.append(iteration)

    def untrained(self) -> list[InFlightIteration]:
        """Return the iterations that would be the last, for a run that stops before its stream.

        They do not depend on how far the stream has been read ahead.
        """
        coming = [one for one in (*self.ready, *self.waiting) if one.made]
        if not coming or coming[0].member:
            return []
        return coming[: self.waiting.count_at(coming[0].ordinal - 1)]

    def _complete(self, iteration: InFlightIteration, *, may_move: bool) -> None:
        """Complete the samples of an iteration that was read, and then move their frames.

        Moves start in stream order, so a shared frame has arrived when a later iteration is ready.
        """
        if iteration.description is not None:
            self._compare(iteration, iteration.description)
        if iteration.history_before is None:
            self._describe(iteration)
        packs = iteration.packs
        if self.ordered is not None:
            if iteration.windowed is None:
                iteration.windowed = OrderedResult(iteration.frames(), self.release_finished)
                self.ordered.add(iteration.windowed)
            if not iteration.windowed.is_complete:
                return
            packs = iteration.windowed.packs
        if not may_move or iteration.moves is not None:
            return
        if self._mover is None:
            iteration.moves = Moves(self.release_finished)
        else:
            iteration.moves = self._mover.start(packs, iteration.shards, self.release_finished)

    def _check_assumptions(self, iteration: InFlightIteration, windowed: OrderedResult) -> None:
        if self._assumptions is None:
            return
        early = (one for one in windowed.dropped if one.kind in QUIET or one.reason == GAP)
        accepted = {*boxes_in(windowed.tables), *(one.key.box for one in early)}
        iteration.tracks_before = self._assumptions.tracks
        output = Output(
            stream=iteration.stream,
            iteration=iteration.number,
            time_s=iteration.time_s,
            member=iteration.member,
            evidence=iteration.evidence,
            accepted=accepted,
            rejected={one.key.box for one in windowed.dropped} - accepted,
            is_whole=iteration.is_whole,
        )
        self._assumptions.add(output)

    def _describe(self, iteration: InFlightIteration) -> None:
        """Give an iteration its descriptors, and hold it out if validation lacks its regime."""
        iteration.history_before = self._history
        if new := sketches.joined(iteration.sketches):
            self._history, iteration.descriptors = self._history.after(new, iteration.member)
        if iteration.member is not None or iteration.held_out is None:
            return
        regime = iteration.regime = iteration.descriptors and iteration.descriptors.regime()
        if iteration.is_repeated:
            return
        octave = regime.octave if regime else None
        held_out = self._held_out.confirm(iteration.number, octave, iteration.time_s)
        if held_out and not iteration.held_out:
            iteration.held_out = True
            self._journal.write(
                "stream/regime",
                step=iteration.number,
                value=len(iteration.shards),
                stream=self.stream,
            )

    def _compare(self, iteration: InFlightIteration, description: DataContract) -> None:
        """Drop an iteration that does not fit the contract; raise if a resume begins with one."""
        member = iteration.member
        first = not member.step if member else not (self._has_compared or self._resumed)
        if refusal := self._check.refusal(description, first=first):
            if self._resumed and not (self._has_compared or member):
                raise ConfigError(f"{refusal}. Resume with data like that of the training.")
            keys = [*iteration.made]
            self.outcomes.refused(keys, refusal, were_transformed=self.ordered is None)
            iteration.replace_samples([], [])
        self._has_compared = True
        iteration.description = None

    def turn(self) -> None:
        """Send the window actors what has accumulated for them."""
        if self.ordered is not None:
            self.ordered.turn()

    def _record_windowed(self, iteration: InFlightIteration, result: OrderedResult) -> None:
        """Replace the prepared frames of an iteration with samples, and record their outcomes."""
        frames = iteration.made
        iteration.replace_samples(result.tables, result.packs)
        self.outcomes.transformed(iteration.made)
        self.outcomes.dropped(sorted(result.dropped, key=attrgetter("key")))
        for key in frames - iteration.made - BoxSet(item.key for item in result.dropped):
            self.outcomes.lost(key, "run", "its frame was lost with the host that read it")
        iteration.bytes += ByteCounts(kept=result.kept_bytes)
        self.compute_s += result.compute_s

    # ------------------------------------------------------------ checkpoints

    def position(self, inserted: Sequence[InFlightIteration] = ()) -> dict[str, Any]:
        """Return the stream position of replay before the latest `inserted` iterations.

        A resume rereads what follows.
        """
        finished = [*inserted, *self.ready, *self.waiting]
        ahead = [*finished, *self.pending()]  # of replay
        stream = self.stream
        after = self._consumed.highest
        if ahead:
            stream = ahead[0].stream
            after = ahead[0].highest_before
        to_reread = [iteration.number for iteration in ahead if iteration.stream == stream]
        chosen = sum(iteration.held_out is not None and not iteration.member for iteration in ahead)
        visited = next((one.visited_before for one in ahead if one.visited_before), None)
        last = after if stream == self.stream else -1
        return {
            "fingerprint": self._consumed.fingerprint(last, to_reread),
            "stream": stream,
            "after": after,
            "ahead": to_reread,
            "recent": self._consumed.recent(to_reread),
            "iterations": self.earlier + self.iterations - len(ahead),
            "held_out": self._held_out.state(ahead=chosen, visited=visited),
            "bytes_ahead": vars(sum((iteration.bytes for iteration in finished), ByteCounts())),
            "read_s": self.read_s,
            "compute_s": self.compute_s,
        }

    def contract(self) -> DataContract:
        """Return what is known of the data so far."""
        contract = replace(self._check.contract, ranges=self._ranges)
        return contract.including(self.ordered.windows.contract()) if self.ordered else contract

    def ordered_state(self) -> Callable[[], Mapping[str, Array]]:
        """Return a function that gives the state that goes with the present `position`."""
        first = next(iter([*self.ready, *self.waiting, *self.pending()]), None)
        history = (first and first.history_before) or self._history
        windows: Callable[[], Mapping[str, Array]] = dict
        if self.ordered is not None:
            windows = (first and first.windowed and first.windowed.before) or self.ordered.state()
        measured = {"sketches": history.state(), "activity": self._dealer.activity.state()}
        if self._assumptions is not None:
            tracks = self._assumptions.tracks
            if first is not None and first.tracks_before is not None:
                tracks = first.tracks_before
            measured["assumptions"] = state_of(tracks)
        return lambda: with_prefixes({"windows": windows(), **measured})

    def load_ordered_state(self, arrays: Mapping[str, Array]) -> None:
        """Restore an `ordered_state`."""
        self._history = SketchHistory.from_state(under("sketches/", arrays))
        self._dealer.activity = Activity(under("activity/", arrays))
        if self._assumptions is not None:
            self._assumptions.load_state(under("assumptions/", arrays))
        if self.ordered is not None:
            self.ordered.windows.load_state(under("windows/", arrays))

    def resume(self, position: Mapping[str, Any], *, history: int) -> None:
        """Continue after a saved position, once the ledger is restored.

        Args:
            position: A result of `position`.
            history: Number of earlier iterations that stateful stages must see again.
        """
        keys = self._ledger.entries
        self._held_out.known = Progressions({key.iteration for key in keys})
        self.order.counts_before_join = not keys
        self._resumed = True
        if position["stream"] == self.stream:
            in_ledger = {key.iteration for key in keys if key.stream == self.stream}
            self._consumed.resume(position, in_ledger)
        self.earlier = position["iterations"]
        self._held_out.load_state(position["held_out"])
        self._consumed.replay_last(history, self._next_ordinal())
        self.read_s = position["read_s"]
        self.compute_s = position["compute_s"]

    def start_other_windows(self, *, rereads: bool) -> None:
        """After `resume`, prepare for time windows of another length.

        Args:
            rereads: Whether the source starts again from its first iteration.
        """
        self._held_out.thin()
        self._history = SketchHistory()
        if self.ordered is not None:
            self.ordered.windows.forget_outputs()
        if rereads:
            self.earlier = 0
            self._held_out.forget_times()
        else:
            self._held_out.start_again()
