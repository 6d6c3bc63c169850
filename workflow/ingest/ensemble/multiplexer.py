"""Start, retry and interleave the members of an ensemble.

Members take turns, one output each, and a finished member is replaced by the next of the design.
With `order: fixed`, the merged stream therefore depends neither on timing nor on retries.

A retried or resumed member starts again, and the outputs that were already published are skipped.
If the last of them differs this time, `Member.step` jumps, so that no time window joins the two
trajectories.

After a failure, a launcher may have less room than before. A member that it cannot start gives up
its turns, because the others hold their resources until their own outputs have been read.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np

from workflow.config.loader import Config
from workflow.config.member_hosting import actors_compute
from workflow.data.types import Member
from workflow.errors import BillowError, DataError, NodeLost
from workflow.ingest.ensemble.arguments import Arguments
from workflow.ingest.ensemble.attempts import Attempt, FeedAttempt, ProcessAttempt
from workflow.ingest.ensemble.design import Design, MemberSpec
from workflow.ingest.ensemble.feeds import Feed, LastOutput, MakeFeed, OpenFeed, Output, UsedDigests
from workflow.ingest.ensemble.history import MEMBER, OUTPUT, MemberState, journal_path, read_history
from workflow.ingest.ensemble.idle_helpers import close_idle_helpers
from workflow.ingest.ensemble.joined_feed import finished_feed, first_date
from workflow.ingest.ensemble.member_isolation import open_member
from workflow.ingest.ensemble.steering import SteeredDesign, build_proposer
from workflow.ingest.ensemble.used_records import UsedRecords
from workflow.state.journal import Journal
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.openpmd.labels import LABEL, encode_label
from workflow.streams.openpmd.schema import BASE, SNAPSHOT, Layout
from workflow.system.output_timer import Pace, pace_fields

log = logging.getLogger(__name__)

PAUSE_S = 0.002  # for callers, between polls that find nothing
QUEUED_S = 15.0  # without a stream, after which a member is taken to wait for resources


@dataclass
class _Running:
    attempt: Attempt
    skip: int  # outputs that an earlier attempt has published
    diverged: bool = False


@dataclass(frozen=True, kw_only=True)
class Published:
    """An output as an iteration of the merged stream. `position` counts its member's outputs."""

    output: Output
    number: int
    position: int
    member: Member
    parameters: dict[str, float]

    def layout(self) -> Layout:
        """Return the labelled iteration, if this process has its values."""
        layout: Layout = self.output.content
        attributes = {
            BASE + "time": np.float64(layout.iteration),  # what readers assume if there is none
            **layout.attributes,
            BASE + "iteration": np.uint32(self.number),
            SNAPSHOT: np.array([self.number], np.uint64),
            BASE + LABEL: encode_label(self.member, self.parameters),
        }
        return replace(layout, iteration=self.number, hosts=(), attributes=attributes, static=None)


class Multiplexer:
    """Merges the members' outputs, continuing from the journal in the run `folder`.

    Without `steer`, as for test data, a steered ensemble keeps to its Sobol points. With
    `records`, the members' streams transfer only those.

    Attributes:
        in_feeds: Whether the feeds compute the members, which then have no process of their own.
    """

    def __init__(
        self,
        config: Config,
        folder: Path,
        *,
        inline: bool,
        steer: bool = True,
        records: UsedRecords | None = None,
    ) -> None:
        assert config.source.ensemble is not None
        self._source = config.source
        self._ensemble = config.source.ensemble
        self._arguments = Arguments.of(config)
        self._records = records
        self._folder = folder.absolute()
        self.in_feeds = actors_compute(config.source, inline=inline)
        self._open_feed: OpenFeed = lambda index, make: make()
        self._on_repeated: Callable[[int, int, Output], None] = lambda *_: None
        self._history = read_history(folder)
        design = Design(config)
        self._size = design.size
        self._design: Design | SteeredDesign = design
        if steer and self._ensemble.is_steered:
            propose = build_proposer(self._ensemble)
            self._design = SteeredDesign(design, propose, self._history, self._folder)
        self._journal = Journal(journal_path(folder), source="ensemble")
        self._running: dict[int, _Running] = {}
        self._queued_s = math.inf  # the time after which an unstarted member gives up its turns

    def delegate_feeds(
        self, open_feed: OpenFeed, on_repeated: Callable[[int, int, Output], None]
    ) -> None:
        """Have the members' outputs read elsewhere than in this process. Call this before `poll`.

        Args:
            open_feed: Opens the feed of each attempt.
            on_repeated: Receives the member, the position and the output whenever a new attempt
                repeats an output that was already published.
        """
        self._open_feed = open_feed
        self._on_repeated = on_repeated

    @cached_property
    def _layout_of_files(self) -> SourceLayout | None:
        """The times of all members count from the date of the first."""
        layout = self._source.layout
        if layout is None or layout.since or not layout.time:
            return layout
        dates = (first_date(Path(files[0]), layout) for files in self._ensemble.files or ())
        return layout.model_copy(update={"since": next((d for d in dates if d is not None), None)})

    @property
    def done(self) -> bool:
        """Whether every member has finished or failed."""
        return len(self._history.members) == self._size and not self._history.turns

    def poll(self) -> Published | None:
        """Return the next iteration of the merged stream, or None if there is none yet.

        Raises:
            NodeLost: Too many members have failed.
        """
        self._fill()
        for index in list(self._history.turns):
            member = self._history.members[index]
            try:
                output = self._read(member, new=True)
            except BillowError as e:
                self._fail(member, str(e))
                output = None
            if output is not None:
                return self._publish(member, output)
            if not self._queued(index) and self._ensemble.order == "fixed":
                break
        for running in self._running.values():  # each handshake takes 0.4 s
            running.attempt.connect()
        return None

    def waiting_for(self) -> str:
        """Describe the member whose turn it is, or return "" if none is running."""
        turns = self._history.turns
        if not turns or turns[0] not in self._running:
            return ""
        index = turns[0]
        attempt = self._running[index].attempt
        number = self._history.members[index].attempt
        member = f"member {index} (attempt {number})"
        text = f"the ensemble is stalled: {member} owes its next output"
        if attempt.unstarted_s():
            text = f"{member} is starting, and has not begun its output"
        line = attempt.last_line()
        return f"{text}; its log ends with: {line}" if line else text

    def catch_up(self, index: int) -> bool:
        """Let a member repeat published outputs out of turn. Return False if it cannot."""
        self._fill()
        member = self._history.members[index]
        try:
            if index in self._running:
                self._read(member, new=not self._running[index].skip)  # then its feed has failed
        except BillowError as e:
            self._fail(member, str(e))
        return index in self._history.turns and not self._queued(index)

    def close(self) -> None:
        """End all running members."""
        while self._running:
            self._running.popitem()[1].attempt.close()
        close_idle_helpers()
        self._journal.close()

    def _queued(self, index: int) -> bool:
        """Return whether a member seems to wait for resources that others hold."""
        running = self._running.get(index)
        if running is None or running.attempt.unstarted_s() <= self._queued_s:
            return False
        if not any(other.attempt.is_streaming() for other in self._running.values()):
            return False
        if self._queued_s:
            self._queued_s = 0.0
            why = f"member {index} has not started for {QUEUED_S:g} s, so members no longer wait "
            why += "for one that has yet to start. The order of outputs now depends on timing"
            log.warning("The launcher seems to have lost resources: %s.", why)
            self._journal.write("ensemble/queued", member=index, why=why)
        running.attempt.restart_timeout()
        return True

    def _fill(self) -> None:
        members = self._history.members
        turns = self._history.turns
        for index in turns:
            if index not in self._running:
                member = members[index]
                attempt = member.attempt + (member.state == "retrying")
                self._start(member.spec, attempt, skip=member.outputs)
        while len(turns) < self._ensemble.concurrency and len(members) < self._size:
            self._start(self._design.member(len(members)), 1, skip=0)

    def _start(self, spec: MemberSpec, number: int, *, skip: int) -> None:
        template = self._source.producer
        attempt: Attempt
        if template is not None and self.in_feeds:
            compute: MakeFeed = partial(open_member, template, spec)
            if self._records is not None and not actors_compute(self._source, inline=False):
                compute = partial(UsedDigests, compute, self._records)
            attempt = FeedAttempt(self._open(spec.index, compute))
        elif self._ensemble.files:
            files = [Path(file).absolute() for file in self._ensemble.files[spec.index]]
            name = f"member-{spec.index}"
            make = partial(finished_feed, files, name=name, layout=self._layout_of_files)
            attempt = FeedAttempt(self._open(spec.index, make))
        else:
            attempt = ProcessAttempt(
                self._source, spec, number, self._folder, self._open, self._records
            )
        self._running[spec.index] = _Running(attempt, skip)
        self._report(spec, "running", number, process=attempt.pid)

    def _open(self, index: int, make: MakeFeed) -> Feed:
        return self._open_feed(
            index, partial(LastOutput, make) if self._ensemble.last_output else make
        )

    def _read(self, member: MemberState, *, new: bool) -> Output | None:
        """Skip the outputs that are already published and, if asked, return a new one."""
        running = self._running[member.spec.index]
        while running.skip:
            repeated = running.attempt.poll()
            if repeated is None:
                break
            self._on_repeated(member.spec.index, member.outputs - running.skip, repeated)
            running.skip -= 1
            running.diverged = not running.skip and not repeated.repeats(member.digest)
            if running.diverged:
                log.warning(
                    "Member %d does not repeat its outputs, so no time window spans its restart.",
                    member.spec.index,
                )
        output = running.attempt.poll() if new and not running.skip else None
        if running.attempt.done:
            if not member.outputs:
                raise DataError("it ended without output")
            pace = running.attempt.final_pace()
            self._running.pop(member.spec.index).attempt.close()
            self._report(member.spec, "done", member.attempt, pace=pace)
        return output

    def _fail(self, member: MemberState, why: str) -> None:
        index = member.spec.index
        self._running.pop(index).attempt.close()
        if self._ensemble.launcher:
            self._queued_s = min(self._queued_s, QUEUED_S)
        state = "retrying" if member.attempt <= self._ensemble.retries else "failed"
        self._report(member.spec, state, member.attempt, why=why)
        kind = {"kind": "lost member"}
        log.warning("Attempt %d of member %d failed: %s", member.attempt, index, why, extra=kind)
        failed = sum(other.state == "failed" for other in self._history.members)
        allowed = math.ceil(round(self._ensemble.max_failed * self._size, 6))
        if failed > min(allowed, self._size - 1):
            raise NodeLost(
                f"{failed} of {self._size} members failed (source.ensemble.max_failed). "
                f"Member {index}: {why}"
            )

    def _publish(self, member: MemberState, output: Output) -> Published:
        """Journal an output, and label it as the next iteration of the merged stream."""
        spec = member.spec
        number = len(self._history.owners)
        position = member.outputs
        running = self._running[spec.index]
        step = member.step + running.diverged  # time windows do not span a gap
        running.diverged = False
        label = Member(
            index=spec.index,
            step=step,
            held_out=spec.held_out,
            running=tuple(sorted(self._history.turns)),
            iteration=output.iteration,
        )
        self._record(
            OUTPUT,
            member=spec.index,
            iteration=number,
            own_iteration=output.iteration,
            own_time=output.time,
            position=step,
            digest=output.digest,
            **pace_fields(output.pace),
        )
        given = self._arguments.of_member(spec)
        parameters = self._arguments.added_to({**given, **output.parameters})
        return Published(
            output=output, number=number, position=position, member=label, parameters=parameters
        )

    def _report(
        self,
        spec: MemberSpec,
        state: str,
        attempt: int,
        why: str = "",
        process: int | None = None,
        pace: Pace | None = None,
    ) -> None:
        self._record(
            MEMBER,
            member=spec.index,
            state=state,
            attempt=attempt,
            parameters=spec.parameters,
            seed=spec.seed,
            held_out=spec.held_out,
            point=spec.point,
            total=self._size,
            why=why,
            process=process,
            **pace_fields(pace),
        )

    def _record(self, event: str, **fields: Any) -> None:
        self._journal.write(event, **fields)
        if self._journal.lost:
            raise OSError(f"{self._journal.path} cannot be written. Free some disk space.")
        self._history.apply({"event": event, **fields})
