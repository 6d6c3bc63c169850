"""Coordinate-wise rules that aggregate gradients (k, d) into one update (d,).

The rules are pure and deterministic, with float32 input and output. The robust ones work on
tensors, and a call with an array only converts it. NaNs in an array propagate to the update; the
reducer is responsible for rejecting such gradients. `kappa` is defined in
learners/reducers/bounds.py. PyTorch and Numba are imported on first use, as they are slow to load.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, TypeGuard

import numpy as np

from workflow.data.protocols import Rule
from workflow.data.types import Array
from workflow.errors import ConfigError, DataError

if TYPE_CHECKING:
    from torch import Tensor

BLOCK = 16384  # columns
ROOM = 2**15  # gradient values summed per block
NEGLIGIBLE = 1000  # most gradients count as zero in a value where the update is so much larger
MANY = 2_000_000  # total values from which loading the compiled mean pays off


@dataclass(frozen=True)
class Mean:
    """The mean, summed in order in float64. It tolerates no Byzantine workers."""

    by_column: ClassVar[bool] = True
    of_sums: ClassVar[bool] = True  # several reducers can share the work

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=0, rule=self)
        if gradients.size < MANY:
            return mean_of_rows(gradients)
        return weighted_sum(gradients, np.ones(len(gradients)), over=len(gradients))

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        return math.inf if max_byzantine else 0.0


class TensorRule(ABC):
    """A rule that is written in PyTorch, and so runs on the learners' device."""

    def __call__(self, gradients: Array) -> Array:
        from learners.reducers import tensors

        check_gradient_count(gradients, more_than=0, rule=self)
        return tensors.by_blocks(self.of_tensor, gradients, whole=not self.takes_blocks)

    @property
    def takes_blocks(self) -> bool:
        """Whether `of_tensor` may be called with any range of the columns."""
        return True

    @abstractmethod
    def of_tensor(self, rows: Tensor) -> Tensor:
        """Return the update (d,) for gradients (k, d), which stay unchanged."""


def is_tensor_rule(rule: object) -> TypeGuard[TensorRule]:
    """Return whether a rule is a `TensorRule` without a `__call__` of its own."""
    return type(rule).__call__ is TensorRule.__call__


def takes_blocks(rule: object) -> bool:
    """Return whether a rule, which may be a fitted one, can take the coordinates in any blocks."""
    return rule.takes_blocks if is_tensor_rule(rule) else bool(getattr(rule, "by_column", False))


def apply_rule(rule: Rule, rows: Tensor) -> Tensor:
    """Return a rule's update on the device of the gradients. Other rules get a copy on the host.

    Raises:
        ValueError: The rule needs more gradients, or has returned another shape.
    """
    from learners.reducers import tensors

    if is_tensor_rule(rule):
        return rule.of_tensor(rows)
    # NumPy's new memory has huge pages, and so fills twice as fast as PyTorch's.
    update = rule(rows.numpy().copy() if rows.is_cpu else rows.cpu().contiguous().numpy())
    if np.shape(update) != rows.shape[1:]:
        raise ValueError(f"{rule} returned shape {np.shape(update)}")
    return tensors.from_array(update).to(rows.device)


@dataclass(frozen=True)
class Median(TensorRule):
    """The coordinate-wise median; for an even count, the mean of the middle two values."""

    by_column: ClassVar[bool] = True

    def of_tensor(self, rows: Tensor) -> Tensor:
        from learners.reducers import sorting

        return sorting.median(rows)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        return 4 * (1 + byzantine_ratio(gradients, max_byzantine)) ** 2


@dataclass(frozen=True, kw_only=True)
class TrimmedMean(TensorRule):
    """The coordinate-wise mean without the `trim` lowest and `trim` highest values.

    See Yin et al. 2018, arXiv 1803.01498. Raises DataError unless k > 2 x trim.

    Attributes:
        trim: Values dropped at each end, which is the number of Byzantine workers tolerated.
    """

    by_column: ClassVar[bool] = True
    trim: int

    def __post_init__(self) -> None:
        if self.trim < 0:
            raise ConfigError(f"TrimmedMean.trim must be 0 or more, got {self.trim}.")

    def of_tensor(self, rows: Tensor) -> Tensor:
        from learners.reducers import sorting

        check_gradient_count(rows, more_than=2 * self.trim, rule=self)
        return sorting.trimmed_mean(rows, self.trim)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        if max_byzantine > self.trim:
            return math.inf
        b = byzantine_ratio(gradients, self.trim)
        return 6 * b * (1 + b)


class Tolerant:
    max_byzantine: int

    def __post_init__(self) -> None:
        check_byzantine_count(self.max_byzantine, self)


@dataclass(frozen=True, kw_only=True)
class MeanAroundMedian(Tolerant, TensorRule):
    """The coordinate-wise mean without the `max_byzantine` values farthest from the median.

    See Xie et al. 2018, arXiv 1802.10116. Raises DataError unless k > 2 x `max_byzantine`.

    Attributes:
        max_byzantine: Byzantine workers tolerated, f.
    """

    by_column: ClassVar[bool] = True
    max_byzantine: int

    def of_tensor(self, rows: Tensor) -> Tensor:
        check_gradient_count(rows, more_than=2 * self.max_byzantine, rule=self)
        return AroundMedian(without=self.max_byzantine).of_tensor(rows)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        if max_byzantine > self.max_byzantine:
            return math.inf
        median = 4 * (1 + byzantine_ratio(gradients, self.max_byzantine)) ** 2
        return 4 * self.max_byzantine / (gradients - self.max_byzantine) * (1 + median)


@dataclass(frozen=True, kw_only=True)
class AroundMedian(TensorRule):
    """Unlike `MeanAroundMedian`, it may drop most of the values."""

    by_column: ClassVar[bool] = True
    without: int

    def of_tensor(self, rows: Tensor) -> Tensor:
        from learners.reducers import sorting

        return sorting.mean_around_median(rows, self.without)


def protect_statistics(
    rule: object, gradients: Array, update: Array, *, buffers: int | None
) -> None:
    """Replace, in place, the values of a rule's `update` (d,) that could ruin a model's buffers.

    A rule that compares whole gradients bounds only the norm of its error. That can dwarf a
    batch-norm statistic, or the zero gradient of a bias before the normalisation, which Adam then
    moves faster than the statistics follow. Such values get the median of the gradients (k, d).

    Args:
        rule: The rule. Coordinate-wise ones need no correction.
        gradients: Its input.
        update: Its result.
        buffers: How many of the last values are changes of buffers; None if the model has none.
    """
    from learners.reducers import tensors

    if buffers is not None and not getattr(rule, "by_column", False):
        update[:] = protected(tensors.from_array(gradients), tensors.from_array(update), buffers)


def protected(rows: Tensor, update: Tensor, buffers: int) -> Tensor:
    """Return the update as `protect_statistics` changes it."""
    from learners.reducers import sorting
    from learners.runtime import devices

    exposed = update.abs() > NEGLIGIBLE * sorting.median(rows.abs())
    exposed[len(update) - buffers :] = True
    if not devices.is_on_host(rows):  # selecting columns would wait for the GPU
        return sorting.median(rows).where(exposed, update)
    if not exposed.any():
        return update
    return update.masked_scatter(exposed, sorting.median(rows[:, exposed]))


def byzantine_ratio(gradients: int, max_byzantine: int) -> float:
    """Return f / (k - 2f) for f Byzantine gradients out of k, or inf if 2f >= k."""
    return (
        max_byzantine / (gradients - 2 * max_byzantine)
        if gradients > 2 * max_byzantine
        else math.inf
    )


def mean_around_median(gradients: Array, *, without: int) -> Array:
    """Average each column, omitting the `without` values farthest from its median."""
    return AroundMedian(without=without)(gradients)


def row_addresses(rows: Array | Sequence[Array]) -> Array:
    """Return the memory address of each row, for compiled loops that read them unchecked.

    Raises:
        ValueError: The rows are not contiguous float32 arrays of equal length.
    """
    kinds = {(row.shape, row.dtype, row.flags.c_contiguous) for row in rows}
    if kinds != {((rows[0].size,), np.dtype(np.float32), True)}:
        raise ValueError(f"Rows must be contiguous float32 arrays of equal length, got {kinds}")
    return np.array([row.ctypes.data for row in rows], np.uintp)


def mean_of_rows(rows: Array | Sequence[Array]) -> Array:
    """Mean over rows, added from the first to the last in float64."""
    size = len(rows[0])
    update = np.empty(size, dtype=np.float32)
    total, more = np.empty((2, min(ROOM, size)))
    for begin in range(0, size, len(total)):
        block = slice(begin, begin + len(total))
        here, next_one = total[: size - begin], more[: size - begin]
        here[:] = 0.0
        for row in rows:
            next_one[:] = row[block]  # casting to float64 is slower inside the addition
            here += next_one
        here /= len(rows)
        update[block] = here
    return update


def weighted_sum(gradients: Array, weights: Array, *, over: float = 1.0) -> Array:
    """Sum gradients (k, d) with weights (k,) in float64 and divide by `over`, giving (d,)."""
    from learners.reducers import kernels

    given = np.ascontiguousarray(gradients, np.float32)
    update = np.empty(given.shape[1], np.float32)
    weights = np.broadcast_to(np.asarray(weights, np.float64), len(given)).copy()
    used = weights != 0
    kernels.put_sum(row_addresses(given)[used], weights[used], over, update)
    return update


def check_byzantine_count(max_byzantine: int, rule: object) -> None:
    """Raise ConfigError if the number of Byzantine workers is negative."""
    if max_byzantine < 0:
        raise ConfigError(
            f"{type(rule).__name__}.max_byzantine must be 0 or more, got {max_byzantine}."
        )


def check_gradient_count(gradients: Array | Tensor, *, more_than: int, rule: object) -> None:
    """Raise DataError unless `gradients` is 2D and has more than `more_than` rows."""
    if gradients.ndim != 2 or len(gradients) <= more_than:
        raise DataError(
            f"{rule} needs more than {more_than} gradients in an array of shape (gradients, "
            f"values), got {tuple(gradients.shape)}. Use more learners, or a rule that needs fewer."
        )
