"""The learners' inner seams. (The seams of the whole: workflow/protocols.py.)"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from workflow.types import Array

if TYPE_CHECKING:  # replay's processes do without it
    import torch
    from torch import Tensor

SAMPLE = np.dtype(
    [
        ("number", "i8"),  # the so-manyth that came
        ("time_s", "f8"),  # of the simulation [s]
        ("drawn", "i8"),  # rows of batches that were made of it
        ("loss", "f8"),  # estimate of its loss, NaN: not known; see learners.replay_policies:ByLoss
        ("tag", "f8"),  # drawn evenly from [0, 1) when it was offered
    ]
)  # what a replay shard knows of each sample, besides its data


class Model(Protocol):
    """A plug-in that describes a network and what it is trained on; a frozen dataclass.

    The arrays it is given are the normalised, stacked arrays of a Batch, as tensors by name.
    """

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        """Arrays that it is trained on, with the shape of one row (None: any)."""
        ...

    def build(self) -> torch.nn.Module:
        """The network on its device, weights drawn from torch's current CPU generator.

        It keeps no running statistics (batch norm): learners see different data, so these would
        differ between them. Constants are buffers that are not persistent: they may be drawn, too,
        since the network is always built with the seed of the run. Weights are real numbers, each
        with one name; frozen ones (requires_grad=False) stay as they are.
        """
        ...

    def losses(
        self,
        network: torch.nn.Module,
        arrays: Mapping[str, Tensor],
        generator: torch.Generator | None,
    ) -> dict[str, Tensor]:
        """Loss terms by name; "total" is what is differentiated. No generator: no random draws
        (the latent is its mean), as in evaluation; a term that cannot be without is left out, and
        the others are means over rows."""
        ...


class OptimizerInstance(Protocol):
    """Changes parameters by their gradients; any `torch.optim.Optimizer` is one.

    Optional: `at(step)`, called before each `step()` with the number of the training step. A
    learning rate that changes has to be a function of it: who comes back, or resumes, counts on.
    """

    @property
    def state(self) -> MutableMapping[Tensor, Any]:
        """Tensors by name for each parameter; none before the first step."""
        ...

    def step(self) -> Any: ...


class Optimizer(Protocol):
    """A plug-in that describes an optimizer; a frozen dataclass."""

    def for_rows(self, rows: int) -> Optimizer:
        """The same, its learning rate scaled to the rows that all learners' batches have."""
        ...

    def build(self, parameters: Mapping[str, torch.nn.Parameter]) -> OptimizerInstance:
        """For the parameters of a network, by their names in it."""
        ...

    def clip(self, values: Tensor) -> Tensor:
        """The update (d,) that the optimizer is given: shortened, or as it is. Keeps NaN NaN."""
        ...


class EvaluableModel(Protocol):
    """What `billow evaluate` asks of a Model, as far as it has it; arrays as for `losses`."""

    @property
    def cloud(self) -> str:
        """Which array is the cloud; its first columns are momentum x, y, z. Default: particles."""
        ...

    def encode(self, network: torch.nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Latents (rows, latent) of clouds."""
        ...

    def reconstruct(self, network: torch.nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Clouds (rows, points, features) decoded from their own latents."""
        ...

    def predict(
        self, network: torch.nn.Module, arrays: Mapping[str, Tensor]
    ) -> Mapping[str, Tensor]:
        """By name, all other arrays (rows, ...) from the clouds alone."""
        ...

    def draw(
        self,
        network: torch.nn.Module,
        arrays: Mapping[str, Tensor],
        *,
        clouds: int,
        generator: torch.Generator,
    ) -> Tensor:
        """Clouds (rows, clouds, points, features) that fit the other arrays."""
        ...


# ---------------------------------------------------------------- replay:
# learners/replay_policies.py


class ReservoirView:
    """The samples of a reservoir by place: `held["time_s"]` (n,), and so on; see SAMPLE."""

    def __init__(self, table: Array, slots: Array) -> None:
        self._table, self._slots = table, slots

    def __len__(self) -> int:
        return len(self._slots)

    def __getitem__(self, column: str) -> Array:
        found: Array = self._table[column][self._slots]
        return found


class AdmissionPolicy(Protocol):
    """Who gets into the reservoir; a frozen dataclass, like the other choices of replay."""

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        """Whether a sample that the now-buffer pushed out takes a place; asked when all are taken.

        `new` is its SAMPLE. `lot` was drawn evenly from range(n), n being how many were offered
        so far, this one included.
        """
        ...


class EvictionPolicy(Protocol):
    """Who leaves the reservoir."""

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        """The place that a new sample takes over. `lot`: the one that `keeps` was asked with."""
        ...


class SamplingPolicy(Protocol):
    """Who is replayed.

    Optional: `lag`, for a choice by loss. The losses of a training step then come back with the
    batch of the step that is so many later.
    """

    def draws(self, held: ReservoirView, count: int, rng: np.random.Generator) -> Array:
        """So many different places, count <= len(held)."""
        ...
