"""Choose the normaliser's `scaling`, and the model's `bounds` and `sums`, from some states."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from workflow.commands.suggestion.linear_sums import kept_sums
from workflow.data.types import Array

# The orders of magnitude from which a channel is compressed. A wave is learned best as it is, and
# what only dies away matters little.
GROWING, SIGNED, FADING = 3, 6, 6
BESIDE_OTHERS = 2  # for a channel of one sign, if another one is compressed
MOST_DECADES = 16  # below which a solver's values are its own errors
RARE = 0.02  # the share of the magnitudes that may be small by chance, as near a change of sign
TOP_SHARE, BULK_SHARE, BULK_DECADES = 0.05, 0.9, 8  # of a field with a heavy tail
FEWEST_LEVELS = 4
SOLVER_ERROR = 1e-6  # of the largest value, by which a channel of one sign may pass zero
ARRIVALS = 8  # cells that must have come to rest on a value, which is then a bound
DIGITS = 10  # of a coefficient

Bound = tuple[float | None, float | None]


class Step(NamedTuple):
    """The same cells (channels, cells) of one simulation at the start and the end of a step."""

    before: Array
    after: Array
    simulation: object = None


class ChannelSetting(NamedTuple):
    """What is written for one channel, and why."""

    scaling: dict[str, float] | None
    bound: Bound | None
    why_scaled: str
    why_bounded: str


# A species that the sample lacks, beside others that are never negative.
ABSENT = ChannelSetting({"low": 0.0, "high": 1.0}, (0.0, None), "is always zero", "is always zero")


@dataclass(frozen=True)
class ChannelSettings:
    """Those of all channels of an array."""

    channels: Sequence[ChannelSetting] = ()
    sums: Sequence[Sequence[float]] = ()
    labels: Sequence[str] = ()

    @property
    def is_scaled(self) -> bool:
        return any(one.scaling for one in self.channels)

    @property
    def is_bounded(self) -> bool:
        return any(one.bound for one in self.channels)

    @property
    def is_compressed(self) -> bool:
        return any("power" in (one.scaling or ()) for one in self.channels)


class _Values:
    """The valid values of one channel."""

    def __init__(self, steps: Sequence[Step], channel: int, *, are_rows: bool) -> None:
        ends = [step.before[channel] for step in steps], [step.after[channel] for step in steps]
        self.before, self.after = map(np.concatenate, ends)
        both = np.concatenate([self.before, self.after])
        self.all = both[np.isfinite(both)]
        self.low = float(self.all.min()) if self.all.size else 0.0
        self.high = float(self.all.max()) if self.all.size else 0.0
        self.has_one_sign = self.high > 0 and self.low >= -SOLVER_ERROR * self.high
        self.magnitudes = abs(self.all[self.all != 0])
        self._simulations = np.concatenate(
            [np.full(step.before.shape[1], hash(step.simulation)) for step in steps]
        )
        self._peaks = [abs(self.before), abs(self.after)]  # of each state at both ends of its step
        if not are_rows:
            self._peaks = [np.array([np.fmax.reduce(abs(one)) for one in end]) for end in ends]

    def span_in_time(self) -> tuple[float, float]:
        """Return the decades through which whole states pass, and the least of their peaks."""
        before, after = self._peaks
        peaks = np.concatenate([before, after])
        peaks = peaks[peaks > 0]
        if not peaks.size:
            return 0.0, 0.0
        least = float(np.quantile(peaks, RARE, method="lower"))
        least = max(least, peaks.max() / 10**MOST_DECADES)
        decades = math.log10(peaks.max() / least)
        visited = len(np.unique(np.floor(np.log10(peaks[peaks >= least]))))
        grows = (after > before)[(before > 0) & (before < 1e-2 * peaks.max())]
        needed: float = GROWING if grows.size and grows.mean() > 0.25 else FADING
        if not self.has_one_sign:
            needed = SIGNED if needed == GROWING else math.inf
        is_passed = visited > GROWING  # and not one jump from rounding errors
        return (decades if is_passed and decades >= needed else 0.0), least

    def span_in_space(self) -> float:
        """Return the decades of the cells."""
        if not self.has_one_sign:
            return 0.0
        return math.log10(self.high / np.quantile(self.magnitudes, RARE))

    def has_heavy_tail(self) -> bool:
        """The flanks of a pulse also span many decades, but thin out towards small values."""
        is_top = self.magnitudes > self.high / 10
        is_bulk = self.magnitudes > self.high / 10**BULK_DECADES
        return bool(is_top.mean() < TOP_SHARE and is_bulk.mean() > BULK_SHARE)

    def stops_at(self, extreme: float) -> bool:
        """Return whether cells come to rest on a value. A start may be uniform by chance."""
        arrives = (self.after == extreme) & (self.before != extreme) & np.isfinite(self.before)
        rests = (self.after == extreme) & (self.before == extreme)
        simulations = len({*self._simulations[arrives]})
        is_common = simulations >= min(2, len({*self._simulations}))
        return bool(arrives.sum() >= ARRIVALS and rests.sum() >= ARRIVALS and is_common)


def channel_settings(
    steps: Sequence[Step],
    labels: Sequence[str],
    *,
    are_rows: bool = False,
    levels: Array | None = None,
) -> ChannelSettings:
    """Judge each channel.

    Args:
        steps: Some of a source.
        labels: The names of the channels.
        are_rows: Whether each cell is a state of its own.
        levels: The largest magnitudes along the slowest of several axes, (channels, levels).
    """
    if not steps:
        return ChannelSettings()
    values = [_Values(steps, i, are_rows=are_rows) for i in range(len(steps[0].before))]
    sums = kept_sums(
        np.array([one.before for one in values]), np.array([one.after for one in values])
    )
    spans = [*map(_span_of, values)]
    if levels is not None:
        pairs = zip(spans, levels, strict=True)
        spans = [span if span[0] else _span_of_levels(peaks) for span, peaks in pairs]
    if any(decades for decades, _ in spans):
        spans = [
            span if span[0] else _span_beside(one) for span, one in zip(spans, values, strict=True)
        ]
    channels = [*map(_setting, values, spans, sums.any(axis=0))]
    if any(one.bound == (0, None) for one in channels) and len(sums):
        channels = [
            one if own.magnitudes.size else ABSENT
            for one, own in zip(channels, values, strict=True)
        ]
    rounded = [[float(f"{one:.{DIGITS}g}") for one in np.trim_zeros(row, "b")] for row in sums]
    return ChannelSettings(channels, rounded, labels)


def _span_of(values: _Values) -> tuple[float, float]:
    """Return the decades to compress, or 0, and the least magnitude that matters."""
    decades, least = values.span_in_time()
    if decades:
        return decades, least
    if values.span_in_space() >= GROWING and values.has_heavy_tail():
        return _span_beside(values)
    return 0.0, 0.0


def _span_of_levels(peaks: Array) -> tuple[float, float]:
    """A stratified field falls steadily from one end to the other. A pulse or a front does not."""
    peaks = peaks[np.isfinite(peaks)]
    if len(peaks) < FEWEST_LEVELS or not peaks.all():
        return 0.0, 0.0
    falls = np.diff(np.log10(peaks)) * np.sign(peaks[-1] - peaks[0])
    decades, halves = falls.sum(), [half.sum() for half in np.array_split(falls, 2)]
    is_steady = min(halves) > decades / 4 and (falls > 0).mean() > BULK_SHARE
    if is_steady and GROWING <= decades <= BULK_DECADES:
        return float(decades), float(peaks.min())
    return 0.0, 0.0


def _span_beside(values: _Values) -> tuple[float, float]:
    decades = min(values.span_in_space(), BULK_DECADES)
    return (decades, values.high / 10**decades) if decades >= BESIDE_OTHERS else (0.0, 0.0)


def _setting(values: _Values, span: tuple[float, float], is_in_sum: bool) -> ChannelSetting:
    decades, least = span
    low = high = None
    reasons = []
    if values.has_one_sign and (decades or is_in_sum):
        low, reasons = 0.0, ["is never negative"]
    elif values.low < values.high and values.stops_at(values.low):
        low, reasons = _short(values.low), ["stops at its least value"]
    if values.low < values.high and values.stops_at(values.high):
        high = _short(values.high)
        reasons.append("stops at its greatest value")
    bound = (low, high) if reasons else None
    if not (decades or bound or is_in_sum):
        return ChannelSetting(None, None, "", "")
    digits = 3 + math.ceil(math.log10(max(values.high, -values.low) / (values.high - values.low)))
    scaling = {"low": _rounded(values.low, digits), "high": _rounded(values.high, digits)}
    why = "has bounds or is in a sum"
    if decades:
        # This root leaves a factor of ten between the least and the greatest magnitude.
        noise = -values.low if values.has_one_sign else 0.0
        floor = max(least / 100, 10 * noise) if values.has_one_sign else least
        scaling |= {"power": _rounded(1 / decades, 2), "floor": _rounded(floor, 1)}
        scaling["low"] = 0.0 if values.has_one_sign else -_rounded(max(values.high, -values.low), 3)
        scaling["high"] = max(scaling["high"], -scaling["low"])
        why = f"spans {decades:.0f} orders of magnitude"
    return ChannelSetting(scaling, bound, why, " and ".join(reasons))


def _rounded(value: float, digits: int) -> float:
    return float(f"{value:.{digits}g}")


def _short(value: float) -> float:
    """Return the shortest decimal of a value that may have been rounded to float32."""
    return float(str(np.float32(value))) if np.float32(value) == value else float(value)
