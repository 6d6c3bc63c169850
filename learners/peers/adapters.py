"""How a worker obtains gradients from its learner, and gives it updates."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Protocol

import torch
from torch import Tensor

from learners.data.batches import gathered
from learners.learner import TorchLearner
from learners.peers.overlap import GradientCopier, Ready
from learners.runtime.devices import describe_device
from learners.state.buffers import same_values
from workflow.averaging.blocks import GradientShape
from workflow.data.plugins import signature_of
from workflow.data.types import Batch, Update

REPEATS = 3  # gradients of one batch that are compared before exact votes


class Adapter(Protocol):
    device: torch.device

    def warm_up(self, example: Any) -> None:
        """Compute a gradient and discard it."""

    def repeat(self, example: Any) -> str:
        """Return why the same batch does not always give the same gradient, as far as is known."""

    def shape(self, example: Any, known: GradientShape | None) -> GradientShape:
        """Return the layout of a gradient, which may take an example batch to find."""

    def gradient(
        self, batch: Batch, name: str, out: Tensor, ready: Ready | None, weight: float = 1.0
    ) -> tuple[Mapping[str, float], str]:
        """Write `weight` times a gradient to `out`. Return the loss terms, and any problem."""

    def apply(
        self, step: int, update: Tensor, names: Sequence[str], *, all_used: bool
    ) -> float | None:
        """Apply the update made from the named gradients, and return the learning rate."""

    def checksum(self) -> Tensor:
        """Return a positive whole number that stands for the weights, as a float64 scalar."""


def adapt(learner: Any, name: str, *, attacks: bool) -> Adapter:
    """Return the adapter for an instance of a `learners.use` class."""
    if isinstance(learner, TorchLearner) and learner.works_in_place():
        return InPlaceAdapter(learner, attacks=attacks)
    return ArrayAdapter(learner, name)


class InPlaceAdapter:
    """Lets a `TorchLearner` work in the buffers of the all-reduce."""

    def __init__(self, learner: TorchLearner, *, attacks: bool) -> None:
        self._learner = learner
        self.device = learner.device
        self._attacks = attacks
        self._copier: GradientCopier | None = None
        self._warm = False  # whether the copier has seen the order of the gradients

    def warm_up(self, example: Any) -> None:
        batch = next(gathered([example]))
        self._learner.prepare(batch.arrays)
        self._current_copier().learn_order(partial(self._learner.backward, batch))
        self._warm = True

    def repeat(self, example: Any) -> str:
        if self._attacks:
            return ""
        batch = next(gathered([example]))
        where = describe_device(self.device)
        try:
            first, *others = (self._learner.backward(batch)[1] for _ in range(REPEATS))
        except Exception as e:  # any other error recurs, and is reported, in a block
            text = str(e).partition(", but you set")[0]
            return f"on {where}, {text}" if "deterministic implementation" in text else ""
        for other in (other for other in others if not same_values(first, other)):
            apart = float((first - other).norm() / first.norm())
            return f"the same batch gave gradients that differ by {apart:.1e} on {where}"
        return ""

    def shape(self, example: Any, known: GradientShape | None) -> GradientShape:
        if not self._learner.size:
            self._learner.prepare(next(gathered([example])).arrays)
        buckets = self._current_copier().buckets if self._warm else ()
        return self._learner.shape._replace(buckets=buckets)

    def gradient(
        self, batch: Batch, name: str, out: Tensor, ready: Ready | None, weight: float = 1.0
    ) -> tuple[Mapping[str, float], str]:
        if ready is None and weight == 1 and out.device == self.device:
            return self._learner.backward(batch, out)[0], ""
        self._learner.prepare(batch.arrays)
        backward = partial(self._learner.backward, batch)
        return self._current_copier().fill(out, backward, ready, weight), ""

    def _current_copier(self) -> GradientCopier:
        learner = self._learner
        before = self._copier
        if before is None or before.layout is not learner.layout:
            # Attacks and subclasses alter the gradient after the backward pass.
            plain = not self._attacks and type(learner).backward is TorchLearner.backward
            self._copier = GradientCopier(
                learner.parameters(), overlap=plain, layout=learner.layout
            )
            if before is not None:
                self._copier.follow(before)
        assert self._copier is not None
        return self._copier

    def apply(
        self, step: int, update: Tensor, names: Sequence[str], *, all_used: bool
    ) -> float | None:
        self._learner.all_used = all_used
        self._learner.step(step, update)
        return self._learner.lr

    def checksum(self) -> Tensor:
        return self._learner.checksum()


class ArrayAdapter:
    """Calls `gradient` and `apply`; see `workflow.protocols.Learner`."""

    device = torch.device("cpu")

    def __init__(self, learner: Any, name: str) -> None:
        self._learner = learner
        self._name = name
        self._shape: GradientShape | None = None

    @cached_property
    def _recomputes(self) -> bool:
        return "name" in signature_of(self._learner.gradient).parameters

    def warm_up(self, example: Any) -> None:
        _, gradient = self._learner.gradient(next(gathered([example])))
        size = gradient.values.size
        self._shape = GradientShape(size, size - gradient.buffers, gradient.buffers)
        if isinstance(self._learner, TorchLearner) and self._learner.size == size:
            self._shape = self._learner.shape  # whose flags are no derivatives either

    def repeat(self, example: Any) -> str:
        return ""

    def shape(self, example: Any, known: GradientShape | None) -> GradientShape:
        if known is not None:
            return known
        if self._shape is None:
            self.warm_up(example)
        assert self._shape is not None
        return self._shape

    def gradient(
        self, batch: Batch, name: str, out: Tensor, ready: Ready | None, weight: float = 1.0
    ) -> tuple[Mapping[str, float], str]:
        credited = [name] if self._recomputes and name != self._name else []
        metrics, gradient = self._learner.gradient(batch, *credited)
        return dict(metrics["loss"]), copy_gradient(gradient.values, out, weight)

    def apply(
        self, step: int, update: Tensor, names: Sequence[str], *, all_used: bool
    ) -> float | None:
        values = update.cpu().numpy().copy()
        sent = Update(step=step, values=values, heard=(*names,), missing=(), suspects={}, reason="")
        lr: float | None = self._learner.apply(sent).get("lr")
        return lr

    def checksum(self) -> Tensor:
        if isinstance(self._learner, TorchLearner):
            return self._learner.checksum()
        return torch.tensor(1 + zlib.crc32(self._learner.digest().encode()), dtype=torch.float64)


def copy_gradient(values: Any, out: Tensor, weight: float = 1.0) -> str:
    """Copy an array to `out`. If it does not fit, write NaN and return why."""
    if values.shape != out.shape or values.dtype != "float32":
        out.fill_(math.nan)
        return f"wrong shape: expected float32 ({len(out)},), got {values.dtype} {values.shape}"
    out.copy_(torch.from_numpy(values * weight))
    return ""
