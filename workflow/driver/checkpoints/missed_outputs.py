"""Account for what a source has written since a checkpoint, if it cannot be read again.

A `billow.Writer` numbers its outputs, so a `Bookmark` gives their exact count; see `ArrivalOrder`.
Of another writer, only the outputs in the run's journal are known. The ledger says so.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from workflow.data.types import Key, StreamState
from workflow.ingest.scheduling.in_flight import InFlight
from workflow.ingest.scheduling.reconcile import stream_generation
from workflow.runtime.dispatcher import DriverContext
from workflow.state.journal_reader import events_reversed
from workflow.state.ledger import UNCOUNTED, BoxOutcome
from workflow.state.ledger_entries import LedgerEntries

FORGOTTEN = "arrived after the last checkpoint of the interrupted run"


def count_from_journal(
    driver: DriverContext,
    plain: Mapping[str, Any],
    includes: Callable[[Key], bool],
    ahead: Iterable[Key] = (),
) -> None:
    """Count as lost the boxes that were seen but are not in a checkpoint.

    Args:
        driver: Has the restored ledger, and the journal.
        plain: The checkpoint's resume.json.
        includes: Whether the checkpoint covers a box.
        ahead: The other boxes of its ledger.
    """
    keys = set(ahead)
    position = plain["position"]
    unseen = {(position["stream"], iteration) for iteration in position.get("ahead", ())}
    for at, event in events_reversed(driver.journal.path, ["stream/iteration", "frame/dropped"]):
        assigned = event["event"] == "stream/iteration"  # a drop may be logged before that
        boxes = (
            [box for some in event["deal"].values() for box in some] if assigned else event["boxes"]
        )
        keys.update(Key(event["stream"], event["step"], box) for box in boxes)
        if assigned:
            covered = includes(Key(event["stream"], event["step"], 0))
            if covered and not unseen and at < plain["journal"]:
                break
            unseen.discard((event["stream"], event["step"]))
    for key in sorted(keys):
        if key not in driver.ledger.entries:
            driver.ledger.produced(key)
            driver.ledger.end(key, BoxOutcome.LOST, by="run", why=FORGOTTEN)
    if driver.ledger.entries and not _had_ended(driver, before=plain["journal"]):
        driver.ledger.unnumbered[position["stream"], BoxOutcome.LOST, UNCOUNTED] = 0


def _had_ended(driver: DriverContext, *, before: int) -> bool:
    """Return whether the stream had ended before this offset of the journal."""
    for at, event in events_reversed(driver.journal.path, ["stream/state"]):
        return at < before and StreamState(event["value"]) is StreamState.ENDED
    return False


def forget_repeated(entries: LedgerEntries, in_flight: InFlight) -> None:
    """Boxes that a checkpoint lacks are not lost if the simulation continues with them."""
    earlier = {stream for stream, _, _ in entries.counted()} - {in_flight.stream}
    if not earlier:
        return
    stream = max(earlier, key=stream_generation)
    dealt = {it.number for it in (*in_flight.ready, *in_flight.waiting, *in_flight.pending())}
    first = min(dealt.union(entries.iterations(in_flight.stream).tolist()))  # also if dropped
    if (entries.iterations(stream, received=True) >= first).any():
        return  # it has gone back to an earlier step, or is another simulation
    unsaved = entries.select(lambda entry: any(why == FORGOTTEN for *_, why in entry.fates))
    entries.remove([key for key, _ in unsaved if key.stream == stream and key.iteration >= first])
