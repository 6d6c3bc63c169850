"""Running normalisation of fields, with one mean and standard deviation per channel."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self

import numpy as np

from transforms.normalise import ROUNDING, Float64, Moments, RunningNormaliser
from workflow.data.arrays.stored import BLOCK, channel_moments, count_non_finite
from workflow.data.scaling import WIDTH, PowerLaw, Scaling, standardised
from workflow.data.types import Array, Sample
from workflow.data.windows.steps import INPUT, TARGET, single_step
from workflow.errors import ConfigError, DataError

DOUBLE_ROUNDING = 2.0**-44  # like ROUNDING, for values that were kept as float64
SINGLE_SPREAD = 2.0**-10  # the least std, relative to the magnitude, that float32 results show
SINGLE_RANGE = (1e-30, 1e30)  # magnitudes that float32 holds well


@dataclass(frozen=True, kw_only=True)
class ChannelNormaliser(RunningNormaliser):
    """Normalise arrays (channels, *grid) by channel. The field transforms use it by default.

    A channel keeps the mean of the first batch while that lies within one standard deviation of
    the running mean, so that a quiet state keeps its normalised value under trained weights.

    A channel that has been constant so far is divided by its magnitude, so that other values stay
    of order one in any unit. Cells that are NaN are left out of the statistics, and stay NaN.

    Attributes:
        arrays: The arrays that have channels; by default all. Others, and the remaining settings,
            are treated as in `RunningNormaliser`.
        history: Number of earlier frames of "target" at the start of "input". They share its scale,
            so that a network can add its output to its input.
        fixed: By array, the "mean" and the "std" of each channel in SI units, in place of running
            statistics. Earlier frames in "input" follow "target", and may be left out.
        scaling: By array, null or a fixed scaling for each channel, in place of running statistics.
            It maps the range from "low" to "high" in SI units to that from -2 to 2. With a "power"
            below 1, it first takes this power of magnitudes above "floor", or with 0 their
            logarithm. Signs and zeros are kept. For "input", list only the channels after the
            frames of "target".
    """

    # The moments describe one model step. Besides those of `RunningNormaliser`, they have
    # "<array>/axes", the number of grid axes, and whether any sample was "<array>/float64" or
    # "<array>/masked". "<array>/uncentred" marks those whose mean is not subtracted. All moments
    # are those of physical values. They are NaN for a channel that has had no valid cell.

    arrays: tuple[str, ...] | None = None
    history: int = 0
    floor: float = 1e-150
    fixed: Mapping[str, Mapping[str, Sequence[float]]] = field(default_factory=dict)
    scaling: Mapping[str, Sequence[Mapping[str, float] | None]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.history < 0:
            raise ConfigError(f"ChannelNormaliser.history must be 0 or more, got {self.history}.")
        if grouped := [name for name in self.groups if self._has_channels(name)]:
            raise ConfigError(
                f"ChannelNormaliser.groups does not apply to '{grouped[0]}', which is normalised "
                "by channel. List only the other arrays in 'arrays'."
            )
        for spec in self.scaling.values():
            Scaling.of(spec)
        for name, scale in self.fixed.items():
            is_complete = scale.keys() == {"mean", "std"} and len(scale["mean"]) == len(
                scale["std"]
            )
            is_finite = is_complete and np.isfinite([*scale.values()]).all()
            if not (is_finite and min(scale["std"], default=0) > 0):
                raise ConfigError(
                    f"ChannelNormaliser.fixed.{name} needs the lists 'mean' and 'std' of equal "
                    f"length, with finite numbers and a positive std, got {dict(scale)}."
                )

    def check(self, makes: Mapping[str, tuple[int | None, ...] | None]) -> None:
        super().check(makes)
        known = [*filter(self._has_channels, makes)]
        for setting, names in (("fixed", self.fixed), ("scaling", self.scaling)):
            for name in names.keys() - known:
                raise ConfigError(
                    f"ChannelNormaliser.{setting} must name arrays with channels "
                    f"({', '.join(known)}), got '{name}'."
                )

    def measure(self, sample: Sample) -> dict[str, Array]:
        arrays = single_step(sample.arrays, self.history, 0)
        others = {name: a for name, a in arrays.items() if not self._has_channels(name)}
        moments = super().measure(replace(sample, arrays=others))
        for name in filter(self._has_channels, arrays):
            array = arrays[name] if arrays[name].ndim else arrays[name][None]
            moments[f"{name}/count"] = np.asarray(array.size // len(array), dtype=np.int64)
            moments[f"{name}/mean"], moments[f"{name}/m2"] = channel_moments(array)
            moments[f"{name}/axes"] = np.asarray(array.ndim - 1, dtype=np.int64)
            moments[f"{name}/float64"] = np.asarray(array.dtype == np.float64, dtype=np.int64)
            masked = count_non_finite(sample.arrays[name]) > 0
            moments[f"{name}/masked"] = np.asarray(masked, dtype=np.int64)
            if name in self.uncentred:
                moments[f"{name}/uncentred"] = np.asarray(1, dtype=np.int64)
        return moments

    def merge(self, old: Moments, new: Moments) -> dict[str, Array]:
        merged = super().merge(_completed(old, new), _completed(new, old))
        for key in {**old, **new}:
            sets_precision = key.endswith("/float64") and not self._is_frozen(old)
            if sets_precision or key.endswith(("/axes", "/masked")):
                merged[key] = max((m[key] for m in (old, new) if key in m), key=int)
            elif key.endswith("/uncentred") and key in old:
                merged[key] = old[key]
        return merged

    def steady(self, earlier: Moments, running: Moments) -> Moments:
        """Return the running moments, with each mean as near to its earlier value as they allow.

        The standard deviation follows the data, because a network suffers little from a change of
        scale. A shift moves the state around which it has learned small changes.
        """
        if self.freeze_after is not None:
            return running
        uncentred = {*self.uncentred}
        if self.history and uncentred & {INPUT, TARGET}:
            uncentred |= {INPUT, TARGET}
        moments = dict(running)
        for key in running.keys() & earlier.keys():
            name, _, part = key.rpartition("/")
            if part == "mean" and self._has_channels(name) and name not in uncentred:
                mean, variance = _statistics(name, running)
                std = np.sqrt(variance)
                nearest = np.clip(earlier[key], mean - std, mean + std)
                moments[key] = np.where(np.isnan(nearest), running[key], nearest)
        return moments

    def _has_built_in_merge(self) -> bool:
        return type(self).merge is ChannelNormaliser.merge

    def merge_stacked(self, old: Moments, stacked: Moments) -> dict[str, Array] | None:
        means = (values for key, values in stacked.items() if key.endswith("/mean"))
        lacks_a_channel = any(np.isnan(values).any() for values in means)
        return None if lacks_a_channel else super().merge_stacked(old, stacked)

    def for_scores(self) -> Self:
        """Return one without input frames, whose target is treated as they make this one's."""
        uncentred = self.uncentred
        if self.history and INPUT in uncentred:
            uncentred += (TARGET,)
        running = replace(self, history=0, uncentred=uncentred, fixed={}, scaling={})
        return RunningNormaliser.for_scores(running)

    def _is_frozen(self, moments: Moments) -> bool:
        return bool(moments) and self._frozen(moments)

    def by_channel(self, name: str) -> bool:
        """Return whether `channel_moments`, `power_law` and `scale` are all that it needs."""
        methods = (type(self).measure, type(self).normalise)
        unchanged = methods == (ChannelNormaliser.measure, ChannelNormaliser.normalise)
        return unchanged and self._has_channels(name)

    def normalise(self, name: str, stacked: Array, moments: Moments) -> Array:
        if not self._has_channels(name):
            return super().normalise(name, stacked, moments)
        mean, std = self.scale(name, stacked, moments)
        law = self.power_law(name, stacked, moments)
        return _in_blocks(_standardised, stacked, (mean, std, *(law or ())), np.float32)

    def denormalise(self, name: str, stacked: Array, moments: Moments) -> Array:
        mean, std = self.scale(name, stacked, moments)
        law = self.power_law(name, stacked, moments)
        return _in_blocks(_restored, stacked, (mean, std, *(law or ())), self.dtype(name, moments))

    @cached_property
    def compresses(self) -> bool:
        """Whether any channel has a power law."""
        return not all(Scaling.of(spec).is_linear for spec in self.scaling.values())

    def power_law(self, name: str, stacked: Array, moments: Moments) -> PowerLaw | None:
        """Return what compresses an array before its `scale` applies, shaped like that."""
        if not (self.compresses and self._has_channels(name) and f"{name}/mean" in moments):
            return None
        scaling = self._scaling(name, moments)
        if scaling.is_linear:
            return None
        return PowerLaw(*self._shaped(scaling.law, name, stacked, moments))

    def complete_scaling(self, name: str, moments: Moments) -> Scaling:
        """Return the scaling of all channels of one model step, with the running statistics."""
        fixed, (mean, std) = self._scaling(name, moments), self._one_step(name, moments)
        width = np.where(fixed.is_listed, fixed.width, WIDTH * std)
        return fixed._replace(mean=mean, std=std, width=width)

    def _scaling(self, name: str, moments: Moments) -> Scaling:
        """Return that of one model step. The input frames follow the target."""
        channels = len(moments[f"{name}/mean"])
        if (name, channels) not in self._scalings:
            spec = [*self.scaling.get(name, ())]
            if self.history and name == INPUT:
                frame = [*self.scaling.get(TARGET, ())]
                frame += [None] * (len(moments[f"{TARGET}/mean"]) - len(frame))
                spec = frame * self.history + spec
            if len(spec) > channels:
                raise ConfigError(
                    f"transforms.normaliser.scaling lists {len(spec)} channels of '{name}', which "
                    f"has {channels}."
                )
            self._scalings[name, channels] = Scaling.of(spec, channels)
        return self._scalings[name, channels]

    @cached_property
    def _scalings(self) -> dict[tuple[str, int], Scaling]:
        return {}

    def dtype(self, name: str, moments: Moments) -> type[np.floating]:
        """Return float32, or float64 if float32 would lose the signal of an array's values."""
        if not moments.get(f"{name}/float64", 0):
            return np.float32
        mean, std = self._one_step(name, moments)
        size = np.abs(mean) + std
        least, most = SINGLE_RANGE
        single = (std >= SINGLE_SPREAD * size) & (std > least) & (size < most)
        return np.float32 if single.all() else np.float64

    def scale(self, name: str, stacked: Array, moments: Moments) -> tuple[Float64, Float64]:
        """Return the mean and std of an array (samples, channels, *grid), shaped to broadcast.

        The array may also hold several steps; see `workflow.data.windows.steps`.
        """
        if not self._has_channels(name) or f"{name}/mean" not in moments:
            return super().scale(name, stacked, moments)
        mean, std = self._shaped(self._one_step(name, moments), name, stacked, moments)
        return mean, std

    def _shaped(
        self, vectors: Sequence[Float64], name: str, stacked: Array, moments: Moments
    ) -> list[Float64]:
        """Make vectors by the channels of one model step broadcast against an array."""
        count = len(vectors[0])
        axes = max(0, stacked.ndim - 2)
        if self.history and name != INPUT and axes - 1 == moments.get(f"{name}/axes"):
            axes -= 1  # the second axis counts the steps
        channels = stacked.shape[-1 - axes] if stacked.ndim > 1 else 1
        if self.history and name == INPUT and channels > count:  # given fields of several steps
            first = self.history * len(moments[f"{TARGET}/mean"])
            steps = (channels - first) // max(1, count - first)
            vectors = [np.r_[a[:first], np.tile(a[first:], steps)] for a in vectors]
        if channels != len(vectors[0]):
            raise DataError(
                f"Cannot normalise '{name}': it must have shape (samples, "
                f"{len(moments[f'{name}/mean'])} channels, *grid), got {stacked.shape}."
            )
        return [vector.reshape((-1,) + (1,) * axes) for vector in vectors]

    def with_history(self, history: int, moments: Moments) -> tuple[ChannelNormaliser, Moments]:
        """Return a normaliser and moments with the same scales, for another number of frames."""
        shared = self._shared(moments)
        given = _statistics(INPUT, moments)[:, self.history * shared.shape[1] :]
        changed = dict(moments)
        inputs = np.hstack([*[shared] * history, given])
        for name, (mean, variance) in ((INPUT, inputs), (TARGET, shared)):
            changed[f"{name}/mean"] = mean
            changed[f"{name}/m2"] = variance * moments[f"{name}/count"]
        return replace(self, history=history), changed

    def _one_step(self, name: str, moments: Moments) -> tuple[Float64, Float64]:
        """Return the mean and std of each channel of one model step."""
        key = [(part, np.asarray(values).tobytes()) for part, values in moments.items()]
        latest = self._latest.get(name)
        if latest is None or latest[0] != key:
            latest = (key, self._scale_of(name, moments))
            self._latest[name] = latest
        mean, std = latest[1]
        return mean.copy(), std.copy()

    @cached_property
    def _latest(self) -> dict[str, tuple[object, tuple[Float64, Float64]]]:
        """Each array's last moments and scale. Many batches in a row have the same."""
        return {}

    def _scale_of(self, name: str, moments: Moments) -> tuple[Float64, Float64]:
        mean, variance = _statistics(name, moments)
        rounding = np.full(len(mean), _rounding(name, moments))
        uncentred = np.full(len(mean), f"{name}/uncentred" in moments)
        if self.history and name in (INPUT, TARGET):
            shared = self._shared(moments)
            for frame in range(self.history if name == INPUT else 1):
                where = slice(frame * shared.shape[1], (frame + 1) * shared.shape[1])
                mean[where], variance[where] = shared
                rounding[where] = _rounding(TARGET, moments)
                uncentred[where] = any(f"{n}/uncentred" in moments for n in (INPUT, TARGET))
        variance[uncentred] += np.square(mean[uncentred])
        mean[uncentred] = 0.0
        raw = self._raw_channels(name, len(mean), moments)
        mean[raw], variance[raw] = 0.0, 1.0
        std = np.sqrt(variance)
        size = np.abs(mean)
        scaling = self._scaling(name, moments)
        constant = (std <= np.maximum(self.floor, rounding * size)) & ~scaling.is_listed
        if constant.any():
            if (constant & (std > DOUBLE_ROUNDING * size) & (size > self.floor)).any():
                self._warnings.warn(
                    f"rounding {name}",
                    f"a channel of '{name}' varies only within the precision of float32, so it "
                    "counts as constant. Write it as float64, or without its offset.",
                )
            std[constant] = np.where(size > self.floor, size, 1.0)[constant]
        if self.fixed:
            mean, std = self._with_fixed(name, np.array([mean, std]), moments)
        mean, std = np.where(scaling.is_listed, [scaling.mean, scaling.std], [mean, std])
        return mean, std

    def _with_fixed(self, name: str, scale: Float64, moments: Moments) -> Float64:
        """Overwrite the mean and the std (2, channels) where they are fixed."""
        frames = 0  # the channels that follow the target
        if self.history and name == INPUT:
            of_target = np.array(self._scale_of(TARGET, moments))
            frames = self.history * of_target.shape[1]
            scale[:, :frames] = np.tile(of_target, self.history)
        if name not in self.fixed:
            return scale
        given = np.array([self.fixed[name]["mean"], self.fixed[name]["std"]])
        own = scale.shape[1] - frames
        surplus = given.shape[1] - own
        if surplus < 0 or (surplus and not frames):
            raise ConfigError(
                f"transforms.normaliser.fixed.{name} has {given.shape[1]} values, but '{name}' "
                f"has {scale.shape[1]} channels."
            )
        if surplus:
            repeated = np.tile(of_target, surplus // of_target.shape[1])
            if not np.array_equal(given[:, :surplus], repeated):
                raise ConfigError(
                    "transforms.normaliser.fixed: the frames in 'input' have the scale of "
                    "'target'. Give that, and for 'input' only any further channels."
                )
        scale[:, frames:] = given[:, surplus:]
        return scale

    def _raw_channels(self, name: str, count: int, moments: Moments) -> Array:
        """Return which channels keep their values. The input frames follow the target."""
        raw = self._raw_columns(name, count)
        if self.raw and self.history and name == INPUT:
            frames = np.tile(self._raw_columns(TARGET, len(moments["target/mean"])), self.history)
            if (raw[: len(frames)] & ~frames).any():
                raise ConfigError(
                    "transforms.normaliser.raw names frames of 'input', which have the scale of "
                    "'target'. Name the channels of 'target' instead."
                )
            raw[: len(frames)] = frames
        return raw

    def _shared(self, moments: Moments) -> Float64:
        """Return the mean and variance over all frames of the windows, (2, channels)."""
        channels = len(moments.get("target/mean", ()))
        if not 0 < self.history * channels <= len(moments.get("input/mean", ())):
            raise ConfigError(
                f"ChannelNormaliser.history is {self.history}, but 'input' does not hold that many "
                "frames of 'target'. Use the history of NextStep, or 0."
            )
        earlier = _statistics(INPUT, moments)[:, : self.history * channels]
        frames = np.concatenate([earlier, _statistics(TARGET, moments)], axis=1)
        means, variances = frames.reshape(2, -1, channels)
        mean = means.sum(axis=0) / len(means)
        between = np.square(means - mean).sum(axis=0) / len(means)
        return np.array([mean, variances.sum(axis=0) / len(means) + between])

    def _has_channels(self, name: str) -> bool:
        return self.arrays is None or name in self.arrays


def _standardised(values: Array, mean: Float64, std: Float64, *law: Float64) -> Array:
    if law:
        values = PowerLaw(*law).compress(values.astype(np.float64))
    result: Array = standardised(values, mean, std)
    return result


def _restored(values: Array, mean: Float64, std: Float64, *law: Float64) -> Array:
    scaled = values * std
    scaled += mean
    with np.errstate(over="ignore"):  # a rollout may diverge
        return PowerLaw(*law).expand(scaled) if law else scaled


def _in_blocks(
    formula: Callable[..., Array],
    stacked: Array,
    constants: Sequence[Float64],
    dtype: type[np.floating],
) -> Array:
    """Apply a formula by channel. For large grids, its float64 values stay in the cache."""
    mean, std, *_ = constants
    cells = math.prod(stacked.shape[stacked.ndim - mean.ndim + 1 :])
    per_channel = (*stacked.shape[-mean.ndim :][:1], *[1] * (mean.ndim - 1))
    is_by_channel = mean.shape == std.shape == per_channel  # a subclass's `scale` need not be
    if cells <= BLOCK or not is_by_channel:
        return formula(stacked, *constants).astype(dtype)
    source = np.asarray(stacked).reshape(-1, cells)
    out = np.empty(stacked.shape, dtype)
    for row, target in enumerate(out.reshape(-1, cells)):
        scale = [vector.reshape(-1, 1)[row % len(mean)] for vector in constants]
        for first in range(0, cells, BLOCK):
            target[first : first + BLOCK] = formula(source[row, first : first + BLOCK], *scale)
    return out


def _rounding(name: str, moments: Moments) -> float:
    return DOUBLE_ROUNDING if moments.get(f"{name}/float64", 0) else ROUNDING


def _statistics(name: str, moments: Moments) -> Float64:
    """Return the mean and the variance. Both are 0 for a channel that has had no valid cell."""
    variance = moments[f"{name}/m2"] / moments[f"{name}/count"]
    mean = moments[f"{name}/mean"]
    return np.where(np.isnan(mean), 0.0, [mean, variance])


def _completed(own: Moments, other: Moments) -> Moments:
    """Give the channels without a valid cell the mean and the variance that they have elsewhere."""
    completed = dict(own)
    for key in own.keys() & other.keys():
        name, _, part = key.rpartition("/")
        if part == "mean" and own[key].shape == other[key].shape and np.isnan(own[key]).any():
            is_absent = np.isnan(own[key])
            squares = other[f"{name}/m2"] * (own[f"{name}/count"] / other[f"{name}/count"])
            completed[key] = np.where(is_absent, other[key], own[key])
            completed[f"{name}/m2"] = np.where(is_absent, squares, own[f"{name}/m2"])
    return completed
