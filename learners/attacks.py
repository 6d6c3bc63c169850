"""Attacks that simulate a Byzantine or faulty learner, for experiments.

An attack maps the learner's own gradient, (d,) float32, to the one it sends. Attacks that see every
honest gradient are in learners/collusion.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from workflow.data.protocols import Attack
from workflow.data.types import Array
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class SignFlip:
    """Negate the gradient and multiply it by `scale`.

    Attributes:
        scale: Factor on the negated gradient.
    """

    scale: float = 1.0

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return np.asarray(-self.scale * values, dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class GaussianNoise:
    """Add Gaussian noise whose standard deviation is `scale` times the gradient's RMS.

    Attributes:
        scale: Size of the noise relative to the gradient.
    """

    scale: float = 1.0

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        size = np.sqrt(np.mean(np.square(values, dtype=np.float64)))
        return np.asarray(values + self.scale * size * rng.standard_normal(values.size), np.float32)


@dataclass(frozen=True, kw_only=True)
class NotANumber:
    """Set a random fraction `share` of the values (at least one) to NaN in each step.

    Attributes:
        share: Fraction of the values to replace.
    """

    share: float = 1.0

    def __post_init__(self) -> None:
        _check_share("NotANumber", self.share)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return _with(values, np.nan, self.share, rng)


@dataclass(frozen=True, kw_only=True)
class Infinite:
    """Set a random fraction `share` of the values (at least one) to infinity in each step.

    Attributes:
        share: Fraction of the values to replace.
    """

    share: float = 1.0

    def __post_init__(self) -> None:
        _check_share("Infinite", self.share)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return _with(values, np.inf, self.share, rng)


@dataclass(frozen=True)
class Denormal:
    """Send subnormal numbers, which slow processors down, with the gradient's signs."""

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return np.copysign(np.finfo(np.float32).smallest_subnormal, values, dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class Constant:
    """Replace every element of the gradient with `value`.

    Attributes:
        value: The value to send.
    """

    value: float

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return np.full(values.shape, self.value, dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class OldGradient:
    """Send the learner's gradient from `age` steps ago, or the oldest one available.

    Attributes:
        age: Age of the gradient, in training steps.
    """

    age: int
    _past: dict[int, Any] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        _check_age("OldGradient", self.age)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return np.array(_as_of(self._past, step, self.age, values), dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class OldWeights:
    """Compute the gradient with the weights from `age` steps ago.

    Attributes:
        age: Age of the weights, in training steps.
    """

    age: int
    _past: dict[int, Any] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        _check_age("OldWeights", self.age)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return values

    def weights(self, state: Mapping[str, Array], *, step: int) -> Mapping[str, Array]:
        found: Mapping[str, Array] = _as_of(self._past, step, self.age, state)
        return found


@dataclass(frozen=True, kw_only=True)
class WrongPairs:
    """Compute the gradient on mismatched data, by rolling `array` of the batch by one row.

    This is the unlabelled analogue of label flipping: for example, each particle cloud is paired
    with another cloud's spectrum.

    Attributes:
        array: Name of the sample array to roll.
    """

    array: str

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return values

    def misread(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        if self.array not in arrays:
            raise ConfigError(
                f"WrongPairs.array must be one of {sorted(arrays)}, got '{self.array}'."
            )
        return {**arrays, self.array: np.roll(arrays[self.array], 1, axis=0)}


@dataclass(frozen=True, kw_only=True)
class Forged:
    """Apply `attack` but report the digest of the true gradient.

    The forgery passes the vote and is detected by the reducer.

    Attributes:
        attack: The attack to apply.
    """

    attack: Attack
    forges: ClassVar[bool] = True

    def __post_init__(self) -> None:
        _check_inner("Forged", self.attack)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return self.attack(values, step=step, rng=rng)


@dataclass(frozen=True, kw_only=True)
class InOneLayer:
    """Apply `attack` only between `begin` and `end`, given as fractions of the gradient.

    Attributes:
        attack: The attack to apply.
        begin: Start of the attacked part, from 0 to 1.
        end: End of the attacked part, from 0 to 1.
    """

    attack: Attack
    begin: float = 0.0
    end: float = 0.1

    def __post_init__(self) -> None:
        if not 0 <= self.begin < self.end <= 1:
            raise ConfigError(f"InOneLayer requires 0 <= begin < end <= 1, got {self}.")
        _check_inner("InOneLayer", self.attack)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        first = int(self.begin * values.size)
        last = max(first + 1, int(self.end * values.size))
        lie = np.array(values, dtype=np.float32)
        lie[first:last] = self.attack(values[first:last], step=step, rng=rng)
        return lie


@dataclass(frozen=True, kw_only=True)
class Sometimes:
    """Apply `attack` in a random fraction `share` of the steps.

    Attributes:
        attack: The attack to apply.
        share: Probability that a step is attacked.
    """

    attack: Attack
    share: float = 0.2

    def __post_init__(self) -> None:
        _check_share("Sometimes", self.share)
        _check_inner("Sometimes", self.attack)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return self.attack(values, step=step, rng=rng) if rng.random() < self.share else values


@dataclass(frozen=True, kw_only=True)
class Equivocate:
    """Send the result of `attack` to `peers` of the aggregators, and the true gradient to the rest.

    It has an effect only on the direct all-reduce, where a gradient goes to several peers.

    Attributes:
        attack: The attack to apply.
        peers: Number of aggregators that receive the false gradient.
    """

    attack: Attack = field(default_factory=SignFlip)
    peers: int = 1

    def __post_init__(self) -> None:
        if self.peers < 1:
            raise ConfigError(f"Equivocate.peers must be at least 1, got {self.peers}.")
        _check_inner("Equivocate", self.attack)

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        return values


def _with(values: Array, wrong: float, share: float, rng: np.random.Generator) -> Array:
    if share == 1:
        return np.full(values.shape, wrong, np.float32)
    count = max(1, round(share * values.size))
    lie = np.array(values, dtype=np.float32)
    lie[rng.choice(values.size, count, replace=False)] = wrong
    return lie


def _as_of(past: dict[int, Any], step: int, age: int, now: Any) -> Any:
    """Record `now` and return the value from `age` steps ago, or the oldest one available."""
    past.setdefault(step, now)
    for old in [s for s in past if s < step - age]:
        del past[old]
    return past[min(past)]


def _check_share(name: str, share: float) -> None:
    if not 0 < share <= 1:
        raise ConfigError(f"{name} requires 0 < share <= 1, got {share}.")


def _check_inner(name: str, attack: Attack) -> None:
    if isinstance(attack, Equivocate):
        raise ConfigError(f"{name} cannot wrap Equivocate. Put {name} inside it instead.")
    if hasattr(attack, "misread") or hasattr(attack, "weights"):
        raise ConfigError(
            f"{name} can only wrap an attack on the gradient, but {attack} acts before the "
            "gradient is computed. Use that attack on its own."
        )


def _check_age(name: str, age: int) -> None:
    if age < 1:
        raise ConfigError(f"{name}.age must be at least 1 step, got {age}.")
