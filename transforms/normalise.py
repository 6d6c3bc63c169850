"""Running normalisation: moments measured per sample, merged in order, applied to batches.

Moments are kept per column (last axis) in float64, as count, mean and M2 (the sum of squared
deviations), and merged pairwise: Chan, Golub and LeVeque (1979), "Updating formulae and a pairwise
algorithm for computing sample variances", eq. 2.1. The same samples merged in the same order give
the same bits. Columns are joined into groups only when the moments are applied.

    "samples"         ()          how many samples went in
    "<array>/count"   ()          values per column
    "<array>/mean"    (columns,)
    "<array>/m2"      (columns,)
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, Self

import numpy as np
from numpy.typing import NDArray

from workflow.data.types import Array, Sample
from workflow.errors import ConfigError, DataError
from workflow.streams.openpmd.step import StreamWarnings

Float64 = NDArray[np.float64]
Moments = Mapping[str, Array]

SAMPLES = "samples"
BLOCK = 2**13  # values normalised per block
MIN_ROWS = 16  # fewer rows cannot show what is typical
ROUNDING = 2.0**-22  # a relative spread of this size is rounding of float32, not a signal


@dataclass(frozen=True, kw_only=True)
class RunningNormaliser:
    """Compute (x - mean) / std with running statistics, which are saved in every checkpoint.

    Attributes:
        groups: Column groups by array name. A group shares one std, so vectors keep their
            direction. Other columns of a listed array are normalised individually. An unlisted
            array forms a single group.
        mean: Use one mean per "group" (as published) or per "column".
        freeze_after: Number of samples after which the moments stop updating; None for never.
        floor: A std at or below this, or within float32 rounding of the mean, marks a constant
            channel and is replaced by 1, so the channel normalises to zero.
        outlier: Up to 1% of a sample's rows (at least one) are left out of the moments if they are
            this many times larger than the rest, and normalised values are clipped at this many
            std. Both cause a warning. Applies to arrays of at least 16 rows; None disables it.
        uncentred: Arrays that are only divided by their root mean square, so that signs and mirror
            symmetries are preserved.
        raw: Arrays that keep their values, such as labels, masks and bounded targets. "input/2"
            names one channel or column.
    """

    groups: Mapping[str, Sequence[Sequence[int]]] = field(default_factory=dict)
    mean: Literal["group", "column"] = "group"
    freeze_after: int | None = None
    floor: float = 1e-30
    outlier: float | None = 1000.0
    uncentred: tuple[str, ...] = ()
    raw: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.mean not in ("group", "column"):
            raise ConfigError(
                f"RunningNormaliser.mean must be 'group' or 'column', got {self.mean!r}."
            )
        if self.freeze_after is not None and self.freeze_after < 1:
            raise ConfigError(
                "RunningNormaliser.freeze_after must be at least 1 sample, or null to never "
                f"freeze, got {self.freeze_after}."
            )
        if not 0 < self.floor < np.inf:
            raise ConfigError(
                f"RunningNormaliser.floor must be a small positive number, got {self.floor}."
            )
        if self.outlier is not None and not self.outlier > 1:
            raise ConfigError(
                f"RunningNormaliser.outlier must be greater than 1, or null, got {self.outlier}."
            )
        for name, groups in self.groups.items():
            columns = [column for group in groups for column in group]
            if not all(groups) or len(set(columns)) < len(columns) or min(columns, default=0) < 0:
                raise ConfigError(
                    f"RunningNormaliser.groups['{name}'] must be non-empty groups of distinct "
                    f"column indices >= 0, got {[list(g) for g in groups]}."
                )

    def check(self, makes: Mapping[str, tuple[int | None, ...] | None]) -> None:
        """Raise ConfigError if a setting names an array or column that samples do not have."""
        raw = [name if name in makes else _split_index(name)[0] for name in self.raw]
        for setting, names in (
            ("groups", self.groups),
            ("uncentred", self.uncentred),
            ("raw", raw),
        ):
            for name in names:
                if name not in makes:
                    raise ConfigError(
                        f"RunningNormaliser.{setting} must name arrays that the transforms produce "
                        f"({', '.join(makes)}), got '{name}'."
                    )
        for name, groups in self.groups.items():
            last = max((column for group in groups for column in group), default=0)
            shape = makes[name]
            if shape is None:
                continue
            columns = shape[-1] if shape else 1
            if columns is not None and last >= columns:
                raise ConfigError(
                    f"RunningNormaliser.groups['{name}'] must use columns 0 to {columns - 1}, got "
                    f"{last}."
                )

    def measure(self, sample: Sample) -> dict[str, Array]:
        moments: dict[str, Array] = {SAMPLES: np.asarray(1, dtype=np.int64)}
        for name, array in sample.arrays.items():
            moments.update(_moments_of(name, self._without_outliers(name, array, sample)))
        return moments

    def for_scores(self) -> Self:
        """See `workflow.data.abilities.transform_abilities.MeasuresScores`."""
        other = replace(self, freeze_after=None)
        vars(other)["_warnings"] = _NoWarnings("")  # their advice is about the training data
        return other

    def _raw_columns(self, name: str, count: int) -> NDArray[np.bool_]:
        """Return which of an array's columns or channels keep their values."""
        marked = np.full(count, name in self.raw)
        for array, index in map(_split_index, self.raw):
            if array != name or index is None:
                continue
            if index >= count:
                raise ConfigError(
                    f"transforms.normaliser.raw names '{name}/{index}', but '{name}' has only the "
                    f"channels or columns 0 to {count - 1}."
                )
            marked[index] = True
        return marked

    @cached_property
    def _warnings(self) -> StreamWarnings:
        return StreamWarnings("RunningNormaliser")

    def _without_outliers(self, name: str, array: Array, sample: Sample) -> Array:
        if self.outlier is None or array.ndim != 2 or len(array) < MIN_ROWS or not array.size:
            return array
        sizes = np.abs(array)
        rank = len(array) - 1 - max(1, len(array) // 100)
        usual = np.partition(sizes, rank, axis=0)[rank].astype(np.float64)  # (columns,)
        if (sizes <= self.outlier * usual).all():
            return array
        for group in self._groups(name, len(usual)):
            usual[group] = usual[group].max()
        outlying = ((sizes > self.outlier * usual) & (usual > 0)).any(axis=1)
        if not outlying.any() or outlying.all():
            return array
        self._warnings.warn(
            f"outlier {name}",
            f"{outlying.sum()} outlier row(s) of '{name}' in box {sample.box.index}, with values "
            f"up to {sizes[outlying].max():.3g}, are left out of the normalisation statistics. If "
            "they are physical, set transforms.normaliser.outlier=null.",
            iteration=sample.iteration,
        )
        kept: Array = array[~outlying]
        return kept

    def _clip(self, name: str, normal: Array) -> Array:
        """Limit outliers in place, because one huge gradient stalls an adaptive optimizer."""
        limit = self.outlier
        if limit is None or name in self.raw or normal.ndim != 3 or normal.shape[1] < MIN_ROWS:
            return normal
        if max(normal.max(initial=0), -normal.min(initial=0)) > limit:
            beyond = (np.abs(normal) > limit).sum(axis=1, keepdims=True)  # (samples, 1, columns)
            rare = beyond <= max(1, normal.shape[1] // 100)
            np.clip(normal, -limit, limit, out=normal, where=rare)
            self._warnings.warn(
                f"clip {name}",
                f"'{name}' has values beyond {limit:g} std; isolated outliers are clipped. To "
                "keep them, set transforms.normaliser.outlier=null.",
            )
        return normal

    def merge(self, old: Moments, new: Moments) -> dict[str, Array]:
        if not old or not new or self._frozen(old):
            return dict(old or new)
        merged: dict[str, Array] = {SAMPLES: np.asarray(old[SAMPLES] + new[SAMPLES])}
        for name in dict.fromkeys([*_names(old), *_names(new)]):
            both = [m for m in (old, new) if f"{name}/count" in m]
            merged.update(_merged(name, *both) if len(both) == 2 else _only(name, both[0]))
        return merged

    def merge_stacked(self, old: Moments, stacked: Moments) -> dict[str, Array] | None:
        """See `workflow.data.abilities.transform_abilities.MergesStacked`."""
        before = int(old.get(SAMPLES, 0))
        added = stacked[SAMPLES].sum()
        freezes_meanwhile = before < (self.freeze_after or 0) < before + added
        if freezes_meanwhile or not self._has_built_in_merge():
            return None
        new = {path: np.asarray(values.max(axis=0)) for path, values in stacked.items()}  # flags
        new[SAMPLES] = np.asarray(added)
        for name in _names(stacked):
            new |= _pooled(name, stacked)
        return self.merge(old, new)

    def _has_built_in_merge(self) -> bool:
        return type(self).merge is RunningNormaliser.merge

    def normalise(self, name: str, stacked: Array, moments: Moments) -> Array:
        mean, std = self.scale(name, stacked, moments)
        # Use float64 to keep precision when the mean is much larger than the std. Work on flat
        # blocks so that the float64 temporaries stay in the cache.
        rows_per_block = max(1, BLOCK // len(mean))
        means = np.tile(mean, rows_per_block)
        stds = np.tile(std, rows_per_block)
        numbers = stacked.reshape(-1)
        normal = np.empty(numbers.shape, np.float32)
        for first in range(0, len(numbers), len(means)):
            part = numbers[first : first + len(means)]
            centred = part - means[: len(part)]
            centred /= stds[: len(part)]
            normal[first : first + len(means)] = centred
        return self._clip(name, normal.reshape(stacked.shape))

    def denormalise(self, name: str, stacked: Array, moments: Moments) -> Array:
        mean, std = self.scale(name, stacked, moments)
        return (stacked * std + mean).astype(np.float32)

    def scale(self, name: str, stacked: Array, moments: Moments) -> tuple[Float64, Float64]:
        """Return the mean and std used to normalise an array, each (columns,)."""
        if f"{name}/mean" not in moments:
            raise DataError(
                f"Cannot normalise '{name}': it has no moments (measured so far: "
                f"{_names(moments) or 'nothing'}). Measure samples that contain it first."
            )
        count = float(moments[f"{name}/count"])
        means = moments[f"{name}/mean"]
        m2s = moments[f"{name}/m2"]
        if stacked.shape[-1:] != means.shape:
            raise DataError(
                f"Cannot normalise '{name}': its moments have {len(means)} columns, got shape "
                f"{stacked.shape}."
            )
        if name in self.uncentred:
            means, m2s = np.zeros_like(means), m2s + count * np.square(means)
        mean = means.copy()
        std = np.sqrt(m2s / count)
        std[std <= np.maximum(self.floor, ROUNDING * np.abs(means))] = 1.0  # constant columns
        for group in self._groups(name, len(means)):
            joint = means[group].mean()
            centre = means[group] if self.mean == "column" else joint
            between = 0.0 if self.mean == "column" else np.square(means[group] - joint).sum()
            spread = np.sqrt((m2s[group].sum() + count * between) / (count * len(group)))
            mean[group] = centre
            std[group] = 1.0 if self._is_constant(spread, float(np.abs(joint))) else spread
        if self.raw:
            raw = self._raw_columns(name, len(mean))
            mean[raw], std[raw] = 0.0, 1.0
        return mean, std

    def _groups(self, name: str, columns: int) -> list[list[int]]:
        """Return an array's column groups, omitting ungrouped columns."""
        if name not in self.groups:
            return [list(range(columns))]
        groups = [list(group) for group in self.groups[name]]
        named = {column for group in groups for column in group}
        if max(named, default=0) >= columns:
            raise DataError(
                f"Cannot normalise '{name}': groups name column {max(named)}, but the array has "
                f"{columns} columns. Correct RunningNormaliser.groups."
            )
        return groups

    def _is_constant(self, spread: float, size: float) -> bool:
        return bool(spread <= max(self.floor, ROUNDING * size))

    def _frozen(self, moments: Moments) -> bool:
        return self.freeze_after is not None and int(moments[SAMPLES]) >= self.freeze_after


class _NoWarnings(StreamWarnings):
    def warn(self, key: str, text: str, *, iteration: int | None = None) -> None:
        """Log nothing."""


def _split_index(name: str) -> tuple[str, int | None]:
    """Split "input/2" into the array and the index, which is None for a whole array."""
    array, _, index = name.rpartition("/")
    return (array, int(index)) if array and index.isdecimal() else (name, None)


def _moments_of(name: str, array: Array) -> dict[str, Array]:
    if array.ndim == 0 or array.size == 0:
        raise DataError(
            f"Cannot measure '{name}': it must be non-empty with at least one column, got shape "
            f"{array.shape}."
        )
    rows = array.reshape(-1, array.shape[-1]).astype(np.float64)  # (rows, columns)
    mean = rows.mean(axis=0)
    return {
        f"{name}/count": np.asarray(len(rows), dtype=np.int64),
        f"{name}/mean": mean,
        f"{name}/m2": np.square(rows - mean).sum(axis=0),
    }


def _merged(name: str, old: Moments, new: Moments) -> dict[str, Array]:
    """Combine two sets of moments of one array, by Chan et al.'s formula."""
    a = float(old[f"{name}/count"])
    b = float(new[f"{name}/count"])
    if old[f"{name}/mean"].shape != new[f"{name}/mean"].shape:
        raise DataError(
            f"Cannot merge '{name}': it must have {len(old[f'{name}/mean'])} columns as before, "
            f"got {len(new[f'{name}/mean'])}. If a component or parameter appears during the run, "
            "name the ones to use."
        )
    delta = new[f"{name}/mean"] - old[f"{name}/mean"]
    return {
        f"{name}/count": np.asarray(old[f"{name}/count"] + new[f"{name}/count"]),
        f"{name}/mean": old[f"{name}/mean"] + delta * (b / (a + b)),
        f"{name}/m2": old[f"{name}/m2"] + new[f"{name}/m2"] + np.square(delta) * (a * b / (a + b)),
    }


def _pooled(name: str, stacked: Moments) -> dict[str, Array]:
    """Combine one array's moments of many samples, which are stacked on the first axis."""
    counts, means, m2s = (stacked[f"{name}/{part}"] for part in ("count", "mean", "m2"))
    weights = counts.astype(np.float64)[:, None]
    # Relative to the first mean, a constant column stays exactly constant.
    mean = means[0] + (weights * (means - means[0])).sum(axis=0) / weights.sum()
    return {
        f"{name}/count": np.asarray(counts.sum()),
        f"{name}/mean": mean,
        f"{name}/m2": (m2s + weights * np.square(means - mean)).sum(axis=0),
    }


def _only(name: str, moments: Moments) -> dict[str, Array]:
    return {f"{name}/{part}": moments[f"{name}/{part}"] for part in ("count", "mean", "m2")}


def _names(moments: Moments) -> list[str]:
    return [path.removesuffix("/mean") for path in moments if path.endswith("/mean")]
