"""Choose the settings with which `NextStep` pairs the outputs of a source, from their times."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from workflow.commands.suggestion.inventory import Inventory
from workflow.commands.suggestion.trial import count_windows
from workflow.data.types import Array
from workflow.data.windows.period import ANY_INTERVAL, TIME_TOLERANCE, Instant, own_iteration
from workflow.driver.planning.recipe import UNROLL
from workflow.ingest.sample_count import Counts
from workflow.streams.layouts.numbering import Stamp
from workflow.streams.layouts.times import DAY_S

NEXT_STEP = "transforms.fields:NextStep"
EXPLAINED = {
    "stride": "outputs that one model step advances; `reach` and any patches must grow with it",
    "unroll": "steps for which the model is fed its own output in training",
    "period": "steps between the outputs of this sample; remove it for another numbering",
    "interval_s": "time between outputs, as in this sample; others are left out",
    "tolerance": "by which intervals may differ, as they do in this sample; 1 allows any",
    "given": "fields that are known in advance, and not predicted; see `billow init --prescribed`",
    "prescribed_mesh": "the model gets the positions at the end of its step",
}
MIN_WINDOWS = 2  # that unrolling must leave of a finished source
FEW_OUTPUTS = 25  # too few to judge by, if more are to come
SHORT_MEMBER = 50  # outputs, each of which has 2 % or more of a uniform reservoir
MONTHS = 0.12  # the tolerance within which 28 and 31 days are one model step
DRIFT = 1e-3  # a solver whose step changes by more than this fraction adapts it
MAX_TOLERANCE = 0.45  # a missing output doubles an interval, which 0.5 would accept
MARGIN = 1.2  # for the outputs that are yet to come
LEAST_SHARE = 0.7  # of the samples, that unrolled windows must cover or a fixed interval leave


def pairing_settings(
    source: Inventory, records: Sequence[str], *, unroll: bool, stride: int = 1
) -> dict[str, Any]:
    """Return keys of `NextStep` that make samples of all regular outputs of these records.

    If `takes_interval` holds for them, the model needs the interval as an input.
    """
    stamps = source.stamps_with(records)
    settings = _step_settings(source, stamps)
    single = _count(settings, stamps)
    if single.training < len(stamps) / 2:
        widest = _count({"tolerance": ANY_INTERVAL}, stamps)
        if single.training < LEAST_SHARE * widest.training:
            settings, single = {"tolerance": ANY_INTERVAL}, widest
    if stride > 1:
        settings = {"stride": stride, **settings}
        single = _count(settings, stamps)
    if unroll:
        settings = _with_unroll(source, records, settings, single)
    return _without_inferable(source, records, settings)


def _with_unroll(
    source: Inventory, records: Sequence[str], settings: dict[str, Any], single: Counts
) -> dict[str, Any]:
    stamps = source.stamps_with(records)
    if not source.recording.finished and len(stamps) < FEW_OUTPUTS:
        return settings | {"unroll": UNROLL}
    for steps in range(UNROLL, 1, -1):
        unrolled = settings | {"unroll": steps}
        counts = _count(unrolled, stamps, validation_period(source, records, unrolled))
        is_covered = counts.training >= max(MIN_WINDOWS, LEAST_SHARE * single.training / steps)
        if is_covered and (counts.validation or not single.validation):
            return unrolled
    return settings


def _without_inferable(
    source: Inventory, records: Sequence[str], settings: dict[str, Any]
) -> dict[str, Any]:
    """Leave the period to the run if that finds it, as the next source may be numbered anew."""
    free = {key: value for key, value in settings.items() if key != "period"}
    if free == settings:
        return settings
    stamps = source.stamps_with(records)
    fixed, found = (
        _count(s, stamps, validation_period(source, records, s)) for s in (settings, free)
    )
    has_enough = found.training >= min(MIN_WINDOWS, fixed.training) or not source.recording.finished
    loses_one = found.training + found.validation >= fixed.training + fixed.validation - 1
    return (
        free
        if has_enough and loses_one and (found.validation or not fixed.validation)
        else settings
    )


def validation_period(
    source: Inventory, records: Sequence[str], settings: dict[str, Any]
) -> int | None:
    """Return a `validation.every` for a source that ends before the default holds an output out."""
    stamps = source.stamps_with(records)
    is_one_series = source.recording.finished and not any(stamp.member for stamp in stamps)
    is_short = is_one_series and len(stamps) < FEW_OUTPUTS
    if "unroll" not in settings or not is_short or _count(settings, stamps).validation:
        return None
    return 2 * len(stamps) - 1  # the middle one is held out, which is the last of these


def has_short_members(source: Inventory, records: Sequence[str]) -> bool:
    """Return whether a source consists of several simulations with few outputs each."""
    outputs = Counter(stamp.member.index for stamp in source.stamps_with(records) if stamp.member)
    return len(outputs) > 1 and max(outputs.values()) <= SHORT_MEMBER


def count_samples(source: Inventory, records: Sequence[str], settings: dict[str, Any]) -> int:
    """Return the training samples that `pairing_settings` make of the source."""
    every = validation_period(source, records, settings)
    return _count(settings, source.stamps_with(records), every).training


def _count(settings: dict[str, Any], stamps: Sequence[Stamp], every: int | None = None) -> Counts:
    return count_windows({"use": NEXT_STEP, "records": ["u"], **settings}, stamps, every)


def takes_interval(settings: dict[str, Any]) -> bool:
    """Return whether `pairing_settings` pair outputs that are at different intervals."""
    return settings.get("tolerance") == ANY_INTERVAL


def usual_interval(source: Inventory, records: Sequence[str]) -> tuple[float | None, str]:
    """Return the median interval between outputs and its unit, by preference in solver steps."""
    intervals = _intervals(source.stamps_with(records))
    if not intervals:
        return None, ""
    steps, time_s = np.median(intervals, axis=0)
    if steps > 1:
        return float(steps), "solver steps"
    return (float(time_s), "s") if time_s != steps else (None, "")


def _step_settings(source: Inventory, stamps: Sequence[Stamp]) -> dict[str, Any]:
    intervals = _intervals(stamps)
    times_s = np.array([interval.time_s for interval in intervals if interval.time_s > 0])
    counts = Counter(interval.iteration for interval in intervals)
    period = next((n for n, count in counts.items() if 2 * count > len(intervals)), None)
    if source.inferred and source.inferred.adaptive and not _meets_times(times_s, counts):
        return {"tolerance": ANY_INTERVAL}
    if not times_s.size:
        return {"period": period} if period else {}
    usual_s = float(np.sort(times_s)[(len(times_s) - 1) // 2])
    rounding = source.inferred.time_resolution_s / usual_s if source.inferred else 0.0
    tolerance = _tolerance(times_s, usual_s, rounding)
    by_steps = len(counts) == 1 and period != 1 and not _is_months(usual_s)
    drifts = by_steps and np.ptp(times_s) / usual_s > DRIFT + 2 * rounding
    if tolerance == ANY_INTERVAL or drifts:
        return {"tolerance": ANY_INTERVAL}
    settings: dict[str, Any] = {"tolerance": tolerance} if tolerance > TIME_TOLERANCE else {}
    if period and not settings and all(step == time_s for step, time_s in intervals):
        return {"period": period}  # the time is only the step
    return {"interval_s": float(f"{usual_s:.9g}"), **settings}


def _is_months(interval_s: float) -> bool:
    """Return whether an interval may be one to six calendar months. Longer ones hardly vary."""
    return any(28 * n <= interval_s / DAY_S <= 31 * n for n in range(1, 7))


def _meets_times(times_s: Array, steps: Counter[int]) -> bool:
    """Return whether a solver has shown that it keeps its output times when its step changes."""
    return len(steps) > 1 and times_s.size > 0 and np.ptp(times_s) <= TIME_TOLERANCE * times_s.max()


def _intervals(stamps: Sequence[Stamp]) -> list[Instant]:
    """Return the intervals between outputs, trajectory by trajectory and without restarts."""
    tracks: dict[int, list[Instant]] = {}
    for stamp in stamps:
        member, step = stamp.member, stamp.iteration
        if member is not None:
            step = own_iteration(member)
        tracks.setdefault(member.index if member else -1, []).append(Instant(step, stamp.time_s))
    found = (b.since(a) for track in tracks.values() for a, b in pairwise(track))
    return [interval for interval in found if interval.iteration > 0 and interval.time_s >= 0]


def _tolerance(times_s: Array, usual_s: float, rounding: float) -> float:
    """Return the tolerance that covers all intervals but gaps, a spin-up and a last short one.

    Args:
        rounding: The precision of the stored times, as a fraction of the usual interval.
    """
    ratios = (times_s[1:-1] if len(times_s) > 4 else times_s) / usual_s
    months = MONTHS if _is_months(usual_s) else 0.0
    allowed = max(TIME_TOLERANCE, 1.5 * rounding, months)
    is_regular = np.abs(ratios - 1) <= allowed
    is_gap = (ratios > 1.5) & (np.abs(ratios - ratios.round()) <= allowed * ratios.round())
    is_other_pace = is_gap[2:] & is_gap[1:-1] & is_gap[:-2]
    if np.count_nonzero(~is_regular & ~is_gap) > len(ratios) // 200 or is_other_pace.any():
        return ANY_INTERVAL
    regular = np.append(ratios[is_regular], 1.0)
    spread = 1 - regular.min() / regular.max()
    if spread > allowed:
        return ANY_INTERVAL
    needed = max(MARGIN * spread, 2 * rounding, months)
    return min(MAX_TOLERANCE, math.ceil(100 * needed) / 100)
