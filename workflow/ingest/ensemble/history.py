"""The state of an ensemble, which its journal records and restores.

    ensemble/member   a member is running, retrying, done or failed
    ensemble/output   an output of a member became an iteration of the run's stream
    ensemble/rewind   the run was resumed; iterations beyond `after` will be produced again

An output is journaled before it is published, so the journal covers every checkpoint.
"""

from __future__ import annotations

from array import array
from collections import deque
from dataclasses import dataclass
from pathlib import Path

from workflow.ingest.ensemble.design import MemberSpec
from workflow.state.journal import Event, Journal, read_journal
from workflow.system.output_timer import Pace

MEMBER = "ensemble/member"
OUTPUT = "ensemble/output"
REWIND = "ensemble/rewind"


@dataclass
class MemberState:
    """The progress of a member that has started."""

    spec: MemberSpec
    state: str = "running"
    attempt: int = 1
    why: str = ""  # its last failure
    outputs: int = 0  # published so far
    step: int = 0  # `Member.step` of the next output
    digest: str = ""  # of the last published output
    pace: Pace | None = None


class History:
    """Members by index, the unfinished ones in turn order, and the member of each iteration."""

    def __init__(self) -> None:
        self.members: list[MemberState] = []
        self.turns: deque[int] = deque()
        self.owners = array("l")

    def apply(self, event: Event) -> None:
        """Advance by one member or output event."""
        index = event["member"]
        if index == len(self.members):
            fields = {name: event[name] for name in ("parameters", "seed", "held_out", "point")}
            self.members.append(MemberState(MemberSpec(index=index, **fields)))
            self.turns.append(index)
        member = self.members[index]
        member.pace = Pace.from_stored(event) or member.pace
        if event["event"] == OUTPUT:
            member.outputs += 1
            member.step = event["position"] + 1
            member.digest = event["digest"]
            self.owners.append(index)
            self.turns.remove(index)
            self.turns.append(index)
        else:
            member.state = event["state"]
            member.attempt = event["attempt"]
            member.why = event["why"] or member.why
            if member.state in ("done", "failed"):
                self.turns.remove(index)


def journal_path(folder: Path) -> Path:
    """Return the ensemble's journal in a run folder."""
    return folder / "journal" / "ensemble.jsonl"


def write_published(journal: Journal, number: int, boxes: int, **counters: float) -> None:
    """Enter an iteration of the merged stream in the producer's journal, for the ledger."""
    journal.write("producer/iteration", step=number, value=boxes, boxes=[*range(boxes)], **counters)


def read_history(folder: Path) -> History:
    """Replay the journal, leaving out what a resume has rolled back."""
    history = History()
    file = journal_path(folder)
    if not file.exists():
        return history
    rewinds = [event["after"] for event in read_journal(file) if event["event"] == REWIND]
    undone = False
    for event in read_journal(file):
        if event["event"] == REWIND:
            after = rewinds.pop(0)
            undone = after > min(rewinds, default=after)
        elif event["event"] in (MEMBER, OUTPUT):
            # Members that ended right at the checkpoint stay done; failures get another chance.
            beyond = bool(rewinds) and len(history.owners) > min(rewinds)
            undone |= beyond and event.get("state") not in ("running", "done")
            if not undone:
                history.apply(event)
    return history
