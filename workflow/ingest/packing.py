"""Pass the samples or frames of one call from an actor to the driver.

Small ones travel in one list per replay server. The last list also takes validation samples, and
frames for the time window.

The arrays of large ones become objects of their own ("slots"), and the driver receives only their
descriptions; see `workflow.stored`. Slots are return values of the call, so that they outlive the
actor. The driver therefore has to choose their number before it knows the result.

An array that tends to repeat, such as a mesh, has a slot of its own and its digest as its ID. If
the driver has that piece already, it releases the new copy.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from workflow import stored
from workflow.digests import digest_of
from workflow.ingest import chain as chains
from workflow.ingest.messages import Pack, Packs, SampleResult
from workflow.protocols import Transform
from workflow.runtime.executor import Executor
from workflow.stored import StoredArray
from workflow.transform_abilities import RepeatsArrays, supports
from workflow.types import Array, Frame, Sample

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


@dataclass(frozen=True)
class _InSlot:
    """The source of a piece on its way to the driver, which replaces it with the slot's object."""

    index: int
    repeats: bool = False
    spills = False
    shard = None

    def exists(self) -> bool:
        return True

    @staticmethod
    def fetch(sources: Sequence[_InSlot]) -> list[Mapping[str, Array]]:
        raise AssertionError("the result of a call was not unpacked")


def pack(
    result: SampleResult,
    packs: Packs,
    slots: int,
    measured: Callable[[str, Array], bool] = lambda name, array: False,
    repeated: Sequence[str] = (),
) -> tuple[Any, ...]:
    """Return the values of a call: `result`, one value per pack and one per slot.

    Args:
        result: The call's metadata. If slots are used, the packs go into its `stored`.
        packs: Samples or frames, some of whose arrays may be stored already.
        slots: Number of objects that the driver expects.
        measured: Whether to attach channel moments to the array of this name.
        repeated: The chain's `repeated_arrays`. They take the slots that the items leave.
    """
    items = [item for group in packs for item in group]
    used = _slots_to_use(items, slots)
    if not used:
        return (result, *packs, *[None] * slots)
    objects: list[dict[str, Array]] = [{} for _ in range(slots)]
    sources = [_InSlot(index) for index in range(used)]
    # Consecutive items share a slot, and the slots hold equally many.
    places = (sources[i * used // len(items)] for i in range(len(items)))
    spare = (_InSlot(index, repeats=True) for index in range(used, slots))
    own = dict(zip(repeated, spare, strict=False))
    result.stored = [
        [_move_to_slot(item, next(places), own, objects, measured) for item in group]
        for group in packs
    ]
    return (result, *[None] * len(packs), *(arrays or None for arrays in objects))


def _slots_to_use(items: Sequence[Sample | Frame], slots: int) -> int:
    """Return how many slots to fill, or 0 if the items travel with their values."""
    size = sum(array.nbytes for item in items for array in item.arrays.values() if _is_new(array))
    used = min(slots, slots_for(len(items), size))
    if used and (isinstance(items[0], Frame) or size >= len(items) * stored.LARGE_BYTES):
        return used
    if any(stored.any_stored(item.arrays) for item in items):
        return max(1, used)  # the driver must see all references
    return 0


def _is_new(array: Array | StoredArray) -> bool:
    """Return whether an array has values in this process that belong into a slot."""
    if isinstance(array, StoredArray):
        return any(isinstance(piece.source, stored.LocalSource) for piece in array.pieces)
    return array.nbytes >= MIN_PIECE_BYTES


def _move_to_slot(
    item: Sample | Frame,
    common: _InSlot,
    own: Mapping[str, _InSlot],
    objects: Sequence[dict[str, Array]],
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
            objects[slot.index][piece.id] = values
            moments = piece.moments
            if not moments and measured(name, values):
                moments = stored.channel_moments(values).tobytes()
            pieces.append(piece._replace(source=slot, moments=moments))
        arrays[name] = replace(whole, pieces=tuple(pieces))
    return replace(item, arrays=arrays)


def unpack(
    executor: Executor,
    result: SampleResult,
    payloads: Sequence[Any],
    given: Sequence[Frame] = (),
    known: dict[str, stored.Source] | None = None,
) -> Pack:
    """Invert `pack` in the driver.

    Args:
        executor: Turns the slots into sources that any actor can read.
        result: The first value of the call.
        payloads: References to its other values.
        given: The frames that the actor received. Their pieces get the driver's own sources back,
            so that all samples follow when one of these is moved.
        known: The sources of the latest repeated pieces, by ID. It is updated.

    Returns:
        By group, a list of items whose large arrays are stored, or a reference to a list.
    """
    if result.stored is None:
        return dict(zip(result.groups, payloads, strict=False))
    packs = len(result.groups)
    slot_sources: dict[int, stored.Source] = {}
    given_sources = {
        piece.id: piece.source
        for frame in given
        for piece in stored.pieces_in(frame.arrays.values())
    }

    def bind_piece(piece: stored.Piece) -> stored.Piece:
        if not isinstance(piece.source, _InSlot):
            return piece._replace(source=given_sources.get(piece.id, piece.source))
        index = piece.source.index
        if index not in slot_sources:
            slot_sources[index] = executor.share(payloads[packs + index])
        if piece.source.repeats and known is not None:
            return piece._replace(source=_first_copy(known, piece.id, slot_sources[index]))
        return piece._replace(source=slot_sources[index])

    def bind(item: Sample | Frame) -> Sample | Frame:
        arrays: dict[str, Any] = dict(item.arrays)
        for name, array in arrays.items():
            if isinstance(array, StoredArray):
                arrays[name] = replace(array, pieces=tuple(map(bind_piece, array.pieces)))
        return replace(item, arrays=arrays)

    lists = zip(result.groups, result.stored, strict=True)
    return {group: [bind(item) for item in items] for group, items in lists}


def _first_copy(known: dict[str, stored.Source], piece: str, new: stored.Source) -> stored.Source:
    """Return the source that already holds a piece, unless there is none or it was lost."""
    earlier = known.pop(piece, None)
    known[piece] = earlier if earlier is not None and earlier.exists() else new
    if len(known) > KNOWN_PIECES:
        del known[next(iter(known))]
    return known[piece]
