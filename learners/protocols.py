"""Interfaces of models, optimizers and replay policies. See also workflow/data/protocols.py."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from learners.data.regimes import RegimeIndex
from workflow.data.types import Array

if TYPE_CHECKING:  # replay processes do not import torch
    import torch
    from torch import Tensor

SAMPLE = np.dtype(
    [
        ("number", "i8"),  # arrival index
        ("time_s", "f8"),  # simulation time [s]
        ("drawn", "i8"),  # times sampled into a batch
        ("loss", "f8"),  # estimated loss, NaN if unknown; see learners.replay_policies:ByLoss
        ("tag", "f8"),  # uniform in [0, 1), drawn when the sample leaves the recent buffer
        ("pace", "f8"),  # this and the next: see workflow.data.types:Descriptor
        ("spread", "f8"),
    ]
)  # per-sample metadata in a replay shard


class Model(Protocol):
    """A frozen dataclass plug-in that defines a network, its inputs and its loss.

    Optional attributes:
        init_from: Path of pretrained weights; see `learners.replica.pretrained`.
        device: Unless this is "auto", the network stays on the device where `build` puts it.
        gradients_only: True promises that buffers are constant and all parameters are used, so
            learners exchange nothing but gradients.
        collate: A function from a list of samples, each a dict of CPU tensors, to the `arrays` of
            `losses`. Samples may then differ in size, and keep their integer types.
    """

    def needs(self) -> Mapping[str, tuple[int | None, ...] | None]:
        """Return the name and shape of each array of a sample; None matches any size or shape."""
        ...

    def build(self) -> torch.nn.Module:
        """Build the network, initialised from torch's current CPU generator.

        All state must be in parameters and buffers. Constants may be random, since the network is
        always built with the run's seed. Frozen weights (requires_grad=False) are not updated.
        """
        ...

    def losses(
        self,
        network: torch.nn.Module,
        arrays: Mapping[str, Tensor],
        generator: torch.Generator | None,
    ) -> dict[str, Tensor]:
        """Compute the loss terms of a batch.

        Args:
            network: The module returned by `build`.
            arrays: Normalised float32 tensors of shape (samples, ...), by name.
            generator: Source of randomness, or None in evaluation. With None, make no random draws
                (use the latent mean), omit terms that need them, and average the rest over the
                samples. It is a CPU generator, so draw there and move the result to the device.

        Returns:
            Scalar tensors by name. The gradient is taken of "total". A single tensor is also
            accepted.

        A further parameter named `context` receives a `learners.context.LossContext`. The arrays
        are then those of one model step: Billow unrolls several, with the model's `predict`.
        """
        ...


class OptimizerInstance(Protocol):
    """Updates parameters from their gradients, like any `torch.optim.Optimizer`.

    An optional `at(step)` method is called with the training step before each `step()`. Without
    it, a restored optimizer first repeats its earlier `step()` calls without gradients, which
    advances any scheduler or counter that it hides.
    """

    @property
    def state(self) -> MutableMapping[Tensor, Any]:
        """The named state tensors of each parameter; empty before the first step."""
        ...

    def step(self) -> Any: ...


class Optimizer(Protocol):
    """A plug-in that describes an optimizer; a frozen dataclass."""

    def for_batch_size(self, batch_size: int) -> Optimizer:
        """Return a copy with the learning rate scaled to the samples of a whole step."""
        ...

    def build(self, parameters: Mapping[str, torch.nn.Parameter]) -> OptimizerInstance:
        """Create the optimizer for a network's named parameters."""
        ...

    def clip(self, values: Tensor) -> Tensor:
        """Return the update (d,), clipped if necessary. NaNs must be preserved."""
        ...


class DecaysWeights(Protocol):
    """An optimizer plug-in that may shrink parameters even where their gradient is zero."""

    @property
    def weight_decay(self) -> float: ...


class FollowsSteps(Protocol):
    """An `OptimizerInstance` with a schedule of its own."""

    def at(self, step: int) -> None:
        """Prepare the update of a training step."""
        ...


class EvaluableModel(Protocol):
    """Optional `Model` methods that `billow evaluate` uses; arrays are as in `losses`.

    A model needs at least one of `draw`, `predict` and `reconstruct`. Billow looks for each through
    its protocol in `workflow.data.abilities.model_abilities`.
    """

    @property
    def cloud(self) -> str:
        """Name of the cloud array (default "particles"); columns 0 to 2 are momentum x, y, z."""
        ...

    def encode(self, network: torch.nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Encode the clouds into latents (samples, latent)."""
        ...

    def reconstruct(self, network: torch.nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Encode and decode the clouds, returning (samples, points, features)."""
        ...

    def predict(
        self, network: torch.nn.Module, arrays: Mapping[str, Tensor]
    ) -> Mapping[str, Tensor]:
        """Predict the other arrays (samples, ...), by name, from the clouds alone.

        If the model has `inputs` that do not name its `cloud`, predict the clouds from those.
        """
        ...

    def draw(
        self,
        network: torch.nn.Module,
        arrays: Mapping[str, Tensor],
        *,
        clouds: int,
        generator: torch.Generator,
    ) -> Tensor:
        """Sample clouds (samples, clouds, points, features) conditioned on the other arrays."""
        ...


# ---------------------------------------------------------------- replay policies


class ReservoirView:
    """Reservoir metadata by SAMPLE column: `held["time_s"]` has shape (n,), for example."""

    def __init__(self, table: Array, slots: Array) -> None:
        self._table, self._slots = table, slots
        self._regimes: RegimeIndex | None = None

    def __len__(self) -> int:
        return len(self._slots)

    def __getitem__(self, column: str) -> Array:
        found: Array = self._table[column][self._slots]
        return found

    def regimes(self) -> RegimeIndex:
        """Return the index of `RegimeBalanced`, which lasts as long as this view."""
        if self._regimes is None or self._regimes.is_worn:
            self._regimes = RegimeIndex(self["number"], self["pace"], self["spread"])
        return self._regimes

    def replace(self, place: int, slot: int) -> int:
        """Put a slot into a place of the reservoir, and return the one that was there."""
        gone = int(self._slots[place])
        self._slots[place] = slot
        if self._regimes is not None:
            self._regimes.replace(place, self._table[slot])
        return gone


class AdmissionPolicy(Protocol):
    """Decides which samples enter the reservoir. All replay policies are frozen dataclasses."""

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        """Return whether to admit a sample to a full reservoir.

        Args:
            new: SAMPLE record of the candidate, which has just left the recent buffer.
            held: The reservoir's contents.
            lot: Uniform draw from range(n), where n counts all candidates including this one.
        """
        ...


class SetsFraction(Protocol):
    """An admission policy that changes `replay.replay_fraction` as the stream goes on."""

    def replay_fraction(self, configured: float, kept: float) -> float:
        """Return the fraction to use while the reservoir has this share of its candidates."""
        ...


class EvictionPolicy(Protocol):
    """Decides which sample leaves a full reservoir."""

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        """Return the index in `held` to replace; `new` and `lot` are those passed to `keeps`."""
        ...


class SamplingPolicy(Protocol):
    """Decides which reservoir samples are replayed.

    A loss-based policy can define a `lag` attribute. Each step's losses are then reported to the
    shard with the batch request `lag` steps later.
    """

    def draws(self, held: ReservoirView, count: int, rng: np.random.Generator) -> Array:
        """Return `count` distinct indices into `held`, where count <= len(held)."""
        ...
