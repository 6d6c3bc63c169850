"""Apply a chain to a frame.

`run` applies the whole chain. A training run splits it at the time window, which needs all frames
in stream order (see `workflow.ingest.scheduling.ordered`):

    the chain has                  transform actor   driver or window actor
    no time window                 prepare
    a window that `stacks_first`   stacked           add_to_window, complete
    any other window               prepare           finish, always in the driver

A bad frame must not end the run, so a ValueError (including DataError) or ArithmeticError in a
stage drops the frame. ConfigError and all other exceptions propagate. NumPy's warnings are off,
because non-finite outputs are detected and dropped.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from workflow.data.abilities import ragged
from workflow.data.abilities import transform_abilities as abilities
from workflow.data.abilities.context_arrays import TIME_STEP, context_of, without_context
from workflow.data.abilities.transform_abilities import (
    InspectsFrames,
    NormalisesByChannel,
    ReadsOnlyNeeds,
    StacksFrames,
    supports,
)
from workflow.data.arrays import scratch, stored
from workflow.data.protocols import Normaliser, Transform
from workflow.data.recipes import by_channel
from workflow.data.types import Array, Dropped, Frame, Sample
from workflow.data.windows import STACKED
from workflow.data.windows.steps import INPUT, TARGET
from workflow.errors import ConfigError
from workflow.ingest.chain.description import (
    after_window,
    field_arrays,
    is_available,
    is_ragged,
    keeps_references,
    mandatory_records,
    output_shapes,
    shapes_match,
    stacks_first,
    stage_name,
    time_windows,
    window_index,
)
from workflow.ingest.chain.field_check import FieldCheck
from workflow.ingest.chain.sampling import frame_rng
from workflow.scoring import fingerprints
from workflow.system.tracebacks import describe_error

log = logging.getLogger(__name__)

MAX_REASON = 300  # characters of an error message that the ledger stores
WINDOW_RNG = "time window"  # seeds the generator of the stages from the time window on


def run(chain: Sequence[Transform], frame: Frame, *, seed: int) -> Sample | Dropped:
    """Apply a chain to one frame. The result does not depend on which actor computes it.

    Args:
        chain: The transforms, in order.
        frame: One box of one iteration.
        seed: The seed of the run.

    Returns:
        A sample, or Dropped with the stage and the reason. Its arrays are float32, except for
        float64 fields and the integers of a ragged chain.
    """
    prepared = prepare(chain, frame, seed=seed)
    if isinstance(prepared, Frame):
        return finish(chain, prepared, seed=seed)
    return prepared


@np.errstate(all="ignore")
def prepare(chain: Sequence[Transform], frame: Frame, *, seed: int) -> Sample | Frame | Dropped:
    """Apply the stages before a time window, and return a frame for `finish`.

    A chain without a time window is applied in full and gives a sample.
    """
    index = window_index(chain)
    fields = field_arrays(chain)
    prepared = _apply_stages(chain[:index], frame, fields, seed)
    if isinstance(prepared, Dropped):
        return prepared
    known = _fingerprint(chain, frame)
    if index == len(chain):
        return _to_sample(chain, frame, prepared, fields, fingerprint=known)
    arrays = _copy_needed(chain, chain[index:], prepared)
    return replace(prepared, arrays=arrays, member=frame.member, fingerprint=known)


@np.errstate(all="ignore")
def finish(chain: Sequence[Transform], frame: Frame, *, seed: int) -> Sample | Dropped:
    """Apply the time window and the stages after it. Frames must come in stream order."""
    return _apply_last(chain, chain[window_index(chain) :], frame, seed)


def prepare_stored(
    chain: Sequence[Transform], frame: Frame, *, seed: int
) -> Sample | Frame | Dropped:
    """Like `prepare`, but store a large frame once, so that its time windows share it."""
    windows = time_windows(chain)
    if not (windows and windows.history and stacks_first(chain)):
        return prepare(chain, frame, seed=seed)
    made = stacked(chain, frame, seed=seed)
    if isinstance(made, Dropped) or not keeps_references(chain):
        return made
    large: dict[str, Any] = {
        name: stored.in_memory(array, measured=True)
        for name, array in made.arrays.items()
        if name.startswith(STACKED) and array.nbytes >= stored.LARGE_BYTES
    }
    return replace(made, arrays={**made.arrays, **large})


@np.errstate(all="ignore")
def stacked(
    chain: Sequence[Transform], frame: Frame, *, seed: int, borrow: bool = False
) -> Frame | Dropped:
    """Like `prepare`, for a chain that `stacks_first`. The result is for `add_to_window`.

    With `borrow`, it may have views of the frame, for a caller that serialises it anyway.
    """
    index = window_index(chain)
    window = chain[index]
    fields = field_arrays(chain)
    staged = _apply_stages(chain[:index], frame, fields, seed)
    if isinstance(staged, Dropped):
        return staged
    prepared: Frame | Dropped = staged
    if supports(window, InspectsFrames):
        prepared = _guarded(window, staged, window.inspect)
    if isinstance(prepared, Dropped):
        return prepared
    known = _fingerprint(chain, frame)

    if isinstance(window, FieldCheck):  # convert and check here: the driver may not see the values
        sample = _to_sample(chain, frame, prepared, fields, borrow=borrow)
        if isinstance(sample, Dropped):
            return sample
        return replace(prepared, arrays=sample.arrays, member=frame.member, fingerprint=known)

    # The stacked records are passed on a second time if a later stage might use them undeclared.
    later = chain[index + 1 :]
    declared = all(supports(stage, ReadsOnlyNeeds) and stage.reads_only_needs for stage in later)
    arrays = _copy_needed(chain, later if declared else chain[index:], prepared)

    def stack(prepared: Frame) -> Frame:
        assert supports(window, StacksFrames)
        for name, array in window.stack(prepared).items():
            # An earlier stage may reuse its memory for the next box.
            lasts = not _is_view_of(array, staged) or (borrow and _is_view_of(array, frame))
            arrays[name] = array if lasts else scratch.copy(array)
        return replace(prepared, arrays=arrays, member=frame.member, fingerprint=known)

    return _guarded(window, prepared, stack)


def add_to_window(chain: Sequence[Transform], frame: Frame, *, seed: int) -> Frame | Dropped:
    """Apply only the time window to a `stacked` frame. Frames must come in stream order."""
    window = chain[window_index(chain)]
    return _apply_stages([window], frame, field_arrays(chain), seed, WINDOW_RNG)


@np.errstate(all="ignore")
def complete(chain: Sequence[Transform], frame: Frame, *, seed: int) -> Sample | Dropped:
    """Apply the stages after the time window to the result of `add_to_window`."""
    return _apply_last(chain, after_window(chain), frame, seed)


def needs_values(chain: Sequence[Transform], normaliser: Normaliser | None, frame: Frame) -> bool:
    """Return whether completing and measuring a frame takes the values of its stored arrays."""
    arrays = {name: array for name, array in frame.arrays.items() if stored.is_stored(array)}
    if not arrays:
        return False
    if not keeps_references(chain):
        return True
    for name, array in arrays.items():
        is_exact_field = array.dtype == np.float64 and name in field_arrays(chain)
        if array.dtype != np.float32 and not is_exact_field:
            return True  # it must be converted
        if normaliser is not None and not by_channel(normaliser, name, array.ndim):
            return True  # the moments of its pieces do not suffice
    return False


def measure(
    chain: Sequence[Transform], normaliser: Normaliser, sample: Sample
) -> Mapping[str, Array]:
    """Return the moments of one of a chain's samples.

    Raises:
        ConfigError: The sample has invalid cells, which the normaliser cannot skip.
    """
    if sample.masked and not supports(normaliser, NormalisesByChannel):
        for name in (INPUT, TARGET):
            if name in sample.arrays and stored.count_non_finite(sample.arrays[name]):
                raise ConfigError(
                    f"'{name}' has invalid cells, which {type(normaliser).__name__} cannot skip. "
                    "Use the default normaliser, or fill them in a transform."
                )
    if TIME_STEP in sample.arrays:
        sample = replace(sample, arrays=without_context(sample.arrays))
    return normaliser.measure(ragged.measurable(sample) if is_ragged(chain) else sample)


def has_static(stage: Transform, frame: Frame) -> bool:
    """Return whether a frame has a record that the stage keeps for later outputs."""
    return any(_has_record(frame, record) for record in abilities.static_records(stage))


# ---------------------------------------------------------------- stages


def _apply_last(
    chain: Sequence[Transform], stages: Sequence[Transform], frame: Frame, seed: int
) -> Sample | Dropped:
    """Apply the last `stages` of a chain that has a time window, and make the sample."""
    fields = field_arrays(chain)
    result = _apply_stages(stages, frame, fields, seed, WINDOW_RNG)
    if isinstance(result, Dropped):
        return result
    return _to_sample(chain, frame, result, fields, fingerprint=frame.fingerprint)


def _fingerprint(chain: Sequence[Transform], frame: Frame) -> int:
    static = {record for stage in chain for record in abilities.static_records(stage)}
    numbers: dict[str, float] = {}  # that reach the model
    for stage in chain:
        if supports(stage, abilities.NamesParameters):
            (names,) = abilities.parameter_names([stage])
            numbers |= {n: v for n, v in frame.parameters.items() if names is None or n in names}
            numbers |= {"": frame.time_s} if getattr(stage, "time", False) else {}
    return fingerprints.fingerprint(frame.arrays, static, [numbers[n] for n in sorted(numbers)])


def _apply_stages(
    stages: Sequence[Transform], frame: Frame, fields: Collection[str], seed: int, purpose: str = ""
) -> Frame | Dropped:
    """Apply consecutive stages, which share one generator, and check the outputs of each."""
    if not stages:
        return frame
    may_draw = any(map(abilities.may_draw, stages))
    rng = frame_rng(seed, frame.key, before=purpose) if may_draw else None  # seeding is slow
    for stage in stages:
        result = _guarded(stage, frame, stage.apply, rng)
        if isinstance(result, Dropped):
            return result
        if defect := _output_defect(stage, result, fields):
            return defect
        frame = result
    return frame


def _guarded(
    stage: Transform, frame: Frame, method: Callable[..., Frame | Dropped], *arguments: object
) -> Frame | Dropped:
    """Call a stage's method on a frame. Drop the frame if it lacks a record or causes an error."""
    is_stacked = any(name.startswith(STACKED) for name in frame.arrays)  # and checked before that
    if not is_stacked and not has_static(stage, frame):
        for record in mandatory_records(stage):
            if not _has_record(frame, record):
                return Dropped(key=frame.key, by=stage_name(stage), reason=f"missing: {record}")
    try:
        return method(frame, *arguments)
    except ConfigError:
        raise
    except (ValueError, ArithmeticError) as e:  # DataError is a ValueError
        reason = f"{type(e).__name__}: {e}"[:MAX_REASON]
        log.warning("%s: frame dropped by %s: %s", frame.key, stage_name(stage), describe_error(e))
        return Dropped(key=frame.key, by=stage_name(stage), reason=reason, kind="error")


def _has_record(frame: Frame, record: str) -> bool:
    return record in frame.arrays or any(path.startswith(record + "/") for path in frame.arrays)


def _output_defect(stage: Transform, frame: Frame, fields: Collection[str]) -> Dropped | None:
    """Drop the frame if an output is missing, of the wrong shape or non-finite."""
    drop = partial(Dropped, key=frame.key, by=stage_name(stage), kind="misdeclared")
    for name, shape in stage.makes().items():
        array = frame.arrays.get(name)
        if array is None:
            return drop(reason=f"did not produce '{name}'")
        if not shapes_match(array.shape, shape):
            return drop(reason=f"'{name}': expected shape {shape}, got {array.shape}")
        if name in fields:
            continue  # NaN marks their invalid cells
        if non_finite := stored.count_non_finite(array):
            reason = f"non-finite: {non_finite} of {array.size} values of '{name}'"
            return drop(reason=reason, kind="non_finite")
    return None


def _is_view_of(array: Array, frame: Frame) -> bool:
    return any(np.may_share_memory(array, read) for read in frame.arrays.values())


def _copy_needed(
    chain: Sequence[Transform], later: Sequence[Transform], frame: Frame
) -> dict[str, Array]:
    """Return copies of the arrays that the sample or the `later` stages need."""
    needed = set(output_shapes(chain))
    for stage in later:
        needed.update(stage.needs(), abilities.optional_records(stage))
    paths = (path for path in frame.arrays if is_available(path, needed))
    arrays = {path: np.asarray(frame.arrays[path]) for path in paths}
    return {path: a if scratch.fills_file(a) else scratch.copy(a) for path, a in arrays.items()}


# ---------------------------------------------------------------- samples


def _to_sample(
    chain: Sequence[Transform],
    original: Frame,
    result: Frame,
    fields: Collection[str],
    *,
    borrow: bool = False,
    fingerprint: int = fingerprints.UNKNOWN,
) -> Sample | Dropped:
    """Copy the output arrays, so that a small sample does not keep a large frame alive.

    Args:
        chain: The transforms, in order.
        original: The frame that the stages received. It gives the sample its key and its box.
        result: The frame that the last stage returned.
        fields: The names of the arrays that hold fields.
        borrow: Whether to keep views of `original`.
        fingerprint: That of the frame as it was read.
    """
    keeps_integers = is_ragged(chain)
    masked = bool(result.summaries) and not keeps_integers
    arrays: dict[str, Array] = {}
    for name, shape in output_shapes(chain).items():
        array = result.arrays[name]
        if not stored.is_stored(array):
            dtype = _sample_dtype(array, is_field=name in fields, keeps_integers=keeps_integers)
            may_keep = scratch.fills_file(array) or (borrow and _is_view_of(array, original))
            if array.dtype != dtype or not may_keep:
                array = scratch.copy(array, dtype)
        arrays[name] = array
        if not shapes_match(array.shape, shape):
            reason = f"'{name}': expected shape {shape}, got {array.shape}"
            return Dropped(key=original.key, by="chain", reason=reason, kind="misdeclared")
        if not stored.count_non_finite(array):
            continue
        if name not in fields:  # it was finite before the conversion
            return Dropped(key=original.key, by="chain", reason=f"float32 overflow: '{name}'")
        if not (masked and _has_valid_cells(array)):
            reason = f"non-finite: '{name}' is infinite, or has no valid cell"
            return Dropped(key=original.key, by="chain", reason=reason, kind="non_finite")
    return Sample(
        stream=original.stream,
        iteration=original.iteration,
        time_s=original.time_s,
        box=original.box,
        arrays=arrays | context_of(result.arrays),
        member=original.member,
        masked=masked,
        fingerprint=fingerprint,
        parameters=result.parameters,
    )


def _sample_dtype(array: Array, *, is_field: bool, keeps_integers: bool) -> DTypeLike:
    if keeps_integers and array.dtype.kind in "biu":
        return array.dtype.newbyteorder("=")
    if is_field and array.dtype == np.float64:
        return array.dtype
    return np.float32


def _has_valid_cells(array: Array) -> bool:
    """Return whether no value is infinite, and not all are NaN. Stored ones were checked."""
    if stored.is_stored(array):
        return True
    return not scratch.count(np.isinf, array) and scratch.count(np.isnan, array) < array.size
