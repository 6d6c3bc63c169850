"""Pass the samples or frames of one call from an actor to the driver.

Samples travel in one list per replay server, and frames in one per holder of time windows. The last
list takes validation samples. The driver passes the lists on unopened.

The arrays of large ones become objects of their own ("slots"), and the lists have only their
descriptions; see `detached`. Slots are return values of the call, so that they outlive the actor.
The driver therefore has to choose their number before it knows the result.

An array that tends to repeat, such as a mesh, has a slot of its own and its digest as its ID. If
the driver has that piece already, it releases the new copy.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any, NamedTuple

from workflow.data.abilities.transform_abilities import RepeatsArrays, supports
from workflow.data.arrays import stored
from workflow.data.arrays.digests import digest_of
from workflow.data.arrays.stored import NO_SOURCE, Source, StoredArray
from workflow.data.protocols import Transform
from workflow.data.types import Array, Frame, Sample
from workflow.ingest import chain as chains
from workflow.ingest.detached import DetachedList, attached
from workflow.ingest.messages import DetachedPieces, Pack, Packs, SampleResult
from workflow.runtime.executor import Executor

MIN_PIECE_BYTES = 2**10  # smaller arrays, such as parameters, stay with the description
KNOWN_PIECES = 8  # of repeated arrays, which the driver keeps to recognise them


def sample_bytes(chain: Sequence[Transform]) -> int | None:
    """Return the size of a sample at 4 bytes per value, or None if it depends on the data."""
    shapes = chains.output_shapes(chain).values()
    if any(shape is None or None in shape for shape in shapes):
        return None
    return sum(4 * math.prod(n or 0 for n in shape or ()) for shape in shapes)


def may_store(chain: Sequence[Transform]) -> bool:
    """Return whether a chain's frames or samples can be large enough to be stored."""
    if chains.time_windows(chain) is not None:
        return chains.stacks_first(chain)
    size = sample_bytes(chain)
    return not size or size >= stored.LARGE_BYTES


def repeated_arrays(chain: Sequence[Transform]) -> list[str]:
    """Return the names of the arrays that each need a further slot."""
    stages = (stage for stage in chain if supports(stage, RepeatsArrays))
    return [name for stage in stages for name in stage.repeated_arrays()]


def slots_for(boxes: int, size: int) -> int:
    """Return the number of slots for boxes of `size` bytes in all."""
    return min(boxes, size // stored.LARGE_BYTES)


class _Slot(NamedTuple):
    """One further result of a call."""

    arrays: dict[str, Array]  # by the ID of their piece
    repeats: bool = False


def pack(
    result: SampleResult,
    packs: Packs,
    slots: int,
    measured: Callable[[str, Array], bool] = lambda name, array: False,
    repeated: Sequence[str] = (),
    given: Collection[str] = (),
) -> tuple[Any, ...]:
    """Return the values of a call: `result`, one value per pack and one per slot.

    Args:
        result: The call's metadata, whose `detached` is set.
        packs: Samples or frames, some of whose arrays may be stored already.
        slots: Number of objects that the driver expects.
        measured: Whether to attach channel moments to the array of this name.
        repeated: The chain's `repeated_arrays`. They take the slots that the items leave.
        given: The IDs of the pieces whose sources the driver has.
    """
    if given:
        without_sources = dict.fromkeys(given, NO_SOURCE)
        packs = [attached(group, without_sources) for group in packs]
    items = [item for group in packs for item in group]
    used = _slots_to_use(items, slots)
    if not (used or given):
        return (result, *packs, *[None] * slots)
    objects = [_Slot({}, repeats=index >= used) for index in range(slots)]
    if used:
        # Consecutive items share a slot, and the slots hold equally many.
        places = (objects[i * used // len(items)] for i in range(len(items)))
        own = dict(zip(repeated, objects[used:], strict=False))
        packs = [
            [_move_to_slot(item, next(places), own, measured) for item in group] for group in packs
        ]
    result.detached = DetachedPieces(
        boxes=[*map(_first_boxes, packs)],
        slots=[[*slot.arrays] for slot in objects],
        repeated=[piece for slot in objects if slot.repeats for piece in slot.arrays],
    )
    return (result, *packs, *(slot.arrays or None for slot in objects))


def _slots_to_use(items: Sequence[Sample | Frame], slots: int) -> int:
    """Return how many slots to fill, or 0 if the items travel with their values."""
    size = sum(array.nbytes for item in items for array in item.arrays.values() if _is_new(array))
    used = min(slots, slots_for(len(items), size))
    if used and (isinstance(items[0], Frame) or size >= len(items) * stored.LARGE_BYTES):
        return used
    if slots and any(stored.any_stored(item.arrays) for item in items):
        return max(1, used)  # or each batch would carry the values of its local pieces
    return 0


def _is_new(array: Array | StoredArray) -> bool:
    """Return whether an array has values in this process that belong into a slot."""
    if isinstance(array, StoredArray):
        return any(isinstance(piece.source, stored.LocalSource) for piece in array.pieces)
    return array.nbytes >= MIN_PIECE_BYTES


def _move_to_slot(
    item: Sample | Frame,
    common: _Slot,
    own: Mapping[str, _Slot],
    measured: Callable[[str, Array], bool],
) -> Sample | Frame:
    """Move an item's local arrays into their `own` or the `common` slot, and describe it."""
    arrays: dict[str, Any] = dict(item.arrays)
    for name, array in item.arrays.items():
        if not _is_new(array):
            continue
        slot = own.get(name, common)
        is_plain = not stored.is_stored(array)
        digest = digest_of({name: array})[: stored.ID_DIGITS] if is_plain and slot.repeats else ""
        whole = stored.in_memory(array, measured=is_plain and measured(name, array), name=digest)
        pieces = []
        for piece in whole.pieces:
            if not isinstance(piece.source, stored.LocalSource):
                pieces.append(piece)
                continue
            values = piece.source.arrays[piece.id]
            slot.arrays[piece.id] = values
            moments = piece.moments
            if not moments and measured(name, values):
                moments = stored.channel_moments(values).tobytes()
            pieces.append(piece._replace(source=NO_SOURCE, moments=moments))
        arrays[name] = replace(whole, pieces=tuple(pieces))
    return replace(item, arrays=arrays)


def _first_boxes(items: Sequence[Sample | Frame]) -> dict[str, int]:
    """Return the first box that has each piece without a source."""
    boxes: dict[str, int] = {}
    for item in items:
        for piece in stored.pieces_in(item.arrays.values()):
            if isinstance(piece.source, stored.NoSource):
                boxes.setdefault(piece.id, item.box.index)
    return boxes


def unpack(
    executor: Executor,
    result: SampleResult,
    payloads: Sequence[Any],
    given: Mapping[str, Source] = MappingProxyType({}),
    known: dict[str, Source] | None = None,
) -> Pack:
    """Invert `pack` in the driver.

    Args:
        executor: Turns the slots into sources that any actor can read.
        result: The first value of the call.
        payloads: References to its other values.
        given: The sources that the actor received, by piece ID. The lists get these same objects,
            so that all samples follow when one of them is moved.
        known: The sources of the latest repeated pieces, by ID. It is updated.

    Returns:
        By group, a reference to a list, or a `DetachedList`.
    """
    lists = dict(zip(result.groups, payloads, strict=False))
    if result.detached is None:
        return lists
    new: dict[str, Source] = {}
    for pieces, payload in zip(result.detached.slots, payloads[len(lists) :], strict=False):
        if pieces:
            new |= dict.fromkeys(pieces, executor.share(payload))
    if known is not None:
        new |= {piece: _first_copy(known, piece, new[piece]) for piece in result.detached.repeated}
    for group, boxes in zip(result.groups, result.detached.boxes, strict=True):
        sources = {piece: new.get(piece) or given[piece] for piece in boxes}
        lists[group] = DetachedList(lists[group], sources, boxes)
    return lists


def _first_copy(known: dict[str, Source], piece: str, new: Source) -> Source:
    """Return the source that already holds a piece, unless there is none or it was lost."""
    earlier = known.pop(piece, None)
    known[piece] = earlier if earlier is not None and earlier.exists() else new
    if len(known) > KNOWN_PIECES:
        del known[next(iter(known))]
    return known[piece]
