"""Learners that vote oddly, each in its own way, for tests of votes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
import torch

from learners.learner import TorchLearner
from workflow.data.arrays.digests import digest_of, digest_of_weights
from workflow.data.types import Batch, Gradient
from workflow.errors import NodeLost


class Odd:
    """What they have in common: all but the votes is a learner's."""

    def __init__(self, **arguments: Any) -> None:
        self._learner = TorchLearner(**arguments)
        self._number = int(self._learner.name.rpartition("-")[2])

    def __getattr__(self, name: str) -> Any:
        return getattr(self._learner, name)


class Impure(Odd):
    """learner-1 says that it has other weights, again and again."""

    impure: ClassVar[set[int]] = {1}

    def basis(self) -> Mapping[str, str]:
        wrong = {"weights": "0" * 32} if self._number in self.impure else {}
        return {**self._learner.basis(), **wrong}

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        receipt, offer = self._learner.vote(batch)
        return {**receipt, **self.basis()}, offer


class Conspiring(Impure):
    """Several do, from a moment on that a test chooses."""

    impure: ClassVar[set[int]] = set()


class Unlike(Odd):
    """As on a machine of its own kind: learner-1 cuts off the last bit, learner-2 the last two."""

    def basis(self) -> Mapping[str, str]:
        return {**self._learner.basis(), "environment": f"machine {self._number}"}

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        receipt, offer = self._learner.vote(batch)
        bits = offer.values.view(np.uint32) >> self._number << self._number
        values = bits.view(np.float32)
        told = {**self.basis(), "digest": digest_of({"values": values})}
        return {**receipt, **told}, replace(offer, values=values)


class Cheating(Unlike):
    """And learner-1 sends something a little different from what it voted for."""

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        receipt, offer = super().vote(batch)
        values = offer.values.copy()
        values[0] *= 1 - 1e-6 * (self._number == 1)
        return receipt, replace(offer, values=values)


class Drifting(Unlike):
    """The optimizer's step differs between such machines, too."""

    def apply(self, update: Any) -> Mapping[str, Any]:
        self._learner.apply(update)
        state = {name: array.copy() for name, array in self._learner.state().items()}
        for name in state:
            if name.startswith("weights/"):
                bits = state[name].view(np.uint32)
                bits[...] = bits >> self._number << self._number
        return {
            "learner": self._learner.name,
            "step": update.step,
            "applied": True,
            "busy_s": 0.0,
            "digest": self._learner.load_state(state),
        }


class Impostor(Odd):
    """learner-0 gives whoever asks for its state other weights than it has."""

    def state(self, *shares: Any) -> Mapping[str, Any]:
        state = self._learner.state(*shares)
        false = 3 if self._number == 0 else 1
        return {n: false * a if n.startswith("weights/") else a for n, a in state.items()}


class Perjurer(Impostor):
    """And, from a moment that a test chooses until its next vote, says that all should have them.

    A learner that said so after a step would be replaced at once.
    """

    lying: ClassVar[bool] = False

    def digest(self) -> str:
        if self._number == 0 and self.lying:
            return digest_of_weights(self.state())
        return self._learner.digest()

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        Perjurer.lying = False
        return self._learner.vote(batch)


class Absent(Odd):
    """Of part 0 nobody but learner-0 makes a gradient that can be used."""

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        receipt, offer = self._learner.vote(batch)
        return {**receipt, "finite": batch.part != 0 or self._number == 0}, offer


class Blind(Odd):
    """Nobody makes a gradient that is a number in training step 3."""

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        receipt, offer = self._learner.vote(batch)
        return {**receipt, "finite": batch.step != 3}, offer


class Broken(Odd):
    """From step 3 on, learner-0 computes NaN: first in place of learner-1, which dies once."""

    computed = False

    def gradient(self, batch: Batch, name: str = "") -> tuple[Mapping[str, Any], Gradient]:
        if self._number == 1 and batch.step == 3 and self.computed:
            raise NodeLost("it was mortal")
        self.computed |= batch.step == 1  # which its replacement never does
        receipt, offer = self._learner.gradient(batch, name)
        broken = self._number == 0 and (batch.step > 3 or name == "learner-1")
        values = offer.values * np.float32(np.nan if broken else 1.0)
        return receipt, replace(offer, values=values)


class Renamed(Odd):
    """learner-1 offers something else in the name of learner-2."""

    def gradient(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        receipt, offer = self._learner.gradient(batch)
        liar = self._number == 1
        return receipt, replace(offer, learner="learner-2", part=9) if liar else offer


class Short(Odd):
    """The gradient of learner-2 lacks a value."""

    def gradient(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        receipt, offer = self._learner.gradient(batch)
        return receipt, replace(offer, values=offer.values[:-1]) if self._number == 2 else offer


class Mortal(Odd):
    """learner-1 dies in training step 3. Its like cannot make the offers of others."""

    def gradient(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        if self._number == 1 and batch.step == 3:
            raise NodeLost("it was mortal")
        return self._learner.gradient(batch)


@dataclass(frozen=True)
class NoisyKernels:
    """A model whose backward pass rounds differently in a `share` of the passes."""

    share: float
    noise: ClassVar = np.random.default_rng(0)

    def needs(self):
        return {"particles": (None, 6)}

    def build(self):
        return torch.nn.Linear(6, 6)

    def losses(self, network, arrays, generator=None):
        output = network(arrays["particles"])
        if output.requires_grad and self.noise.random() < self.share:
            factor = 1 + 1e-5 * self.noise.random()
            output.register_hook(lambda gradient: gradient * factor)
        return {"total": (output - arrays["particles"]).square().mean()}
