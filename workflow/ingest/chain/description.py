"""What a chain reads and makes, according to the declarations of its stages.

A stage declares an axis as -1 if its length is the frame's current particle count. Samples are
stacked into batches, so an earlier stage must fix the count of that species, unless the chain ends
with `workflow.data.abilities.ragged.Ragged`. None, for an axis or a whole shape, leaves it to the
data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from workflow.data.abilities import ragged
from workflow.data.abilities import transform_abilities as abilities
from workflow.data.abilities.transform_abilities import (
    FixesCounts,
    HasWindows,
    KeepsReferences,
    Remembers,
    SelectsBoxes,
    Shape,
    supports,
)
from workflow.data.arrays.ranges import RangeSampling
from workflow.data.protocols import Transform
from workflow.data.types import Box
from workflow.data.windows import TimeWindows
from workflow.data.windows.steps import EDGES, INPUT, TARGET
from workflow.errors import DataError


def stage_name(stage: Transform) -> str:
    """Return the name of a stage in messages and in the ledger."""
    return type(stage).__name__


# ---------------------------------------------------------------- inputs


def required_records(chain: Sequence[Transform]) -> tuple[str, ...]:
    """Return the stream records that the stages list in `needs`, in order of first use."""
    records: list[str] = []
    for i, stage in enumerate(chain):
        records += from_stream(stage.needs(), chain[:i])
    return tuple(dict.fromkeys(records))


def missing_records(chain: Sequence[Transform], available: Iterable[str]) -> tuple[str, ...]:
    """Return the records that every frame needs and that are not among the `available` ones."""
    present = set(available)
    records: list[str] = []
    for i, stage in enumerate(chain):
        records += from_stream(mandatory_records(stage), chain[:i])
    return tuple(record for record in dict.fromkeys(records) if not is_available(record, present))


def readable_records(chain: Sequence[Transform]) -> tuple[str, ...]:
    """Return the required records, and then the optional ones."""
    records = list(required_records(chain))
    for stage in chain:
        records += abilities.optional_records(stage)
    return tuple(dict.fromkeys(records))


def offered_records(chain: Sequence[Transform], available: Iterable[str]) -> tuple[str, ...]:
    """Return the required and optional records that are among the `available` ones."""
    present = set(available)
    return tuple(record for record in readable_records(chain) if is_available(record, present))


def records_to_read(chain: Sequence[Transform], available: Collection[str]) -> tuple[str, ...]:
    """Return the records to request from an iteration that has the `available` ones.

    If required records are missing, only those are requested, so that the reader drops each box
    with their names and transfers nothing. Static records are read even from such an iteration.
    """
    static = [record for stage in chain for record in abilities.static_records(stage)]
    if not any(is_available(record, available) for record in static):
        missing = missing_records(chain, available)
        if missing:
            return missing
    return offered_records(chain, available)


def mandatory_records(stage: Transform) -> list[str]:
    """Return the records without which a stage cannot process a frame."""
    may_lack = (*abilities.optional_records(stage), *abilities.static_records(stage))
    return [record for record in stage.needs() if record not in may_lack]


def from_stream(records: Iterable[str], earlier: Sequence[Transform]) -> list[str]:
    """Return the records that are not outputs of earlier stages."""
    return [record for record in records if not any(record in stage.makes() for stage in earlier)]


def is_available(record: str, available: Collection[str]) -> bool:
    """Return whether a record is listed, or is a component of one that is."""
    return record in available or record.rpartition("/")[0] in available


def partial_reads(chain: Sequence[Transform]) -> dict[str, RangeSampling]:
    """Return the sampling of each species that is read only in part."""
    samplings: dict[str, RangeSampling] = {}
    for stage in chain:
        samplings.update(abilities.sampled_species(stage))
    return samplings


def selects_box(chain: Sequence[Transform], box: Box) -> bool:
    """Return whether the chain needs a box. Called before its data is read."""
    try:
        for stage in chain:
            if supports(stage, SelectsBoxes) and not stage.selects(box):
                return False
    except DataError:
        return True  # applying the stage then drops the box with this reason
    return True


def history_length(chain: Sequence[Transform]) -> int:
    """Return the number of earlier iterations that a sample may depend on."""
    return max((stage.remembers() for stage in chain if supports(stage, Remembers)), default=0)


# ---------------------------------------------------------------- outputs


def output_shapes(chain: Sequence[Transform]) -> dict[str, Shape]:
    """Return the shape of each array of a sample, with -1 where no stage fixes the length."""
    unfixed = None if is_ragged(chain) else -1
    counts: dict[str, int] = {}  # of particles, by species
    shapes: dict[str, Shape] = {}
    for stage in chain:
        if supports(stage, FixesCounts):
            counts.update(stage.fixes())
        for name, shape in stage.makes().items():
            if shape and -1 in shape:
                count = counts.get(abilities.species_of(stage) or "", unfixed)
                shapes[name] = tuple(count if axis == -1 else axis for axis in shape)
            else:
                shapes[name] = shape and tuple(shape)
    return shapes


def shapes_match(got: Shape, wanted: Shape) -> bool:
    """Return whether two shapes can be equal, as far as they are known."""
    if got is None or wanted is None:
        return True
    if len(got) != len(wanted):
        return False
    axes = zip(got, wanted, strict=True)
    return all(length is None or expected in (None, -1, length) for length, expected in axes)


def is_ragged(chain: Sequence[Transform]) -> bool:
    """Return whether a chain's samples keep their sizes and their integer types."""
    return bool(chain) and isinstance(chain[-1], ragged.Ragged)


def has_mesh(chain: Sequence[Transform]) -> bool:
    """Return whether a chain's samples lie on meshes, which may differ in size."""
    return any(EDGES in stage.makes() for stage in chain)


def field_arrays(chain: Sequence[Transform]) -> set[str]:
    """Return the names of the arrays that hold fields."""
    names: set[str] = set()
    for stage in chain:
        if abilities.has_fields(stage) and stage.makes():
            names.update(stage.needs(), stage.makes(), (INPUT, TARGET))
    return names


# ---------------------------------------------------------------- the time window


def time_windows(chain: Sequence[Transform]) -> TimeWindows | None:
    """Return the time windows of a chain, if it has any."""
    for stage in chain:
        if supports(stage, HasWindows) and isinstance(stage.windows, TimeWindows):
            return stage.windows
    return None


def window_index(chain: Sequence[Transform]) -> int:
    """Return the index of the stage that has time windows, or else the length of the chain."""
    for i, stage in enumerate(chain):
        if time_windows([stage]) is not None:
            return i
    return len(chain)


def after_window(chain: Sequence[Transform]) -> Sequence[Transform]:
    """Return the stages after the time window."""
    return chain[window_index(chain) + 1 :]


def stacks_first(chain: Sequence[Transform]) -> bool:
    """Return whether a chain's time window `StacksFrames` in the transform actors.

    An inherited `stack` does not count if a subclass overrides `apply`, which may need the values.
    """
    index = window_index(chain)
    if index == len(chain):
        return False
    for cls in type(chain[index]).__mro__:
        if "apply" in vars(cls):
            return "stack" in vars(cls)
    return False


def keeps_references(chain: Sequence[Transform]) -> bool:
    """Return whether the stages after the time window accept stored arrays."""
    later = after_window(chain)
    return all(supports(stage, KeepsReferences) and stage.keeps_references for stage in later)
