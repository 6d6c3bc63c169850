"""Call a model on one rank's part of a domain, with the values of the whole grid."""

from __future__ import annotations

import copy
import functools
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

import numpy as np

from learners.components.folding import first_half
from learners.gated_net import GatedNet
from learners.inference.constrained import constrained, keeps_in_units
from learners.inference.fill_values import as_tensor
from learners.inference.function import PhysicalFunction
from learners.inference.parameters import Named
from learners.inference.trained import TrainedModel
from learners.supervised import Supervised
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.types import Array
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import INPUT, TARGET
from workflow.errors import DataError
from workflow.scoring.domain import weights_along_axes

WHOLE_DOMAIN = "conserved", "cell_sizes", "repeated"  # the settings that are about it


class CallableModel(TrainedModel, Protocol):
    """What a `Part` needs of a `Surrogate`."""

    @property
    def halo(self) -> int | None: ...

    @property
    def function(self) -> PhysicalFunction: ...

    def __call__(self, *inputs: Any, parameters: Named = None, time_s: Any = None) -> Any: ...

    def results(self, method: str, arrays: Any) -> dict[str, Array]: ...


def halo_of(traits: NetworkTraits) -> int | None:
    """Return the cells that a part needs beyond each cut, if the network declares its reach."""
    if traits.reach is None or math.isinf(traits.reach):
        return None
    return math.ceil(traits.reach / traits.stride) * traits.stride + traits.stride - 1


def is_coupled(model: Supervised) -> bool:
    """Return whether a model keeps its integrals by more than one shift of each channel."""
    return bool(model.conserved) and keeps_in_units(model)


def _without_domain(model: CallableModel, is_divided: Sequence[bool]) -> CallableModel:
    """Return the model without what takes its input for the whole domain along divided axes."""
    whole = model.model
    repeated = [0 if cut else n for n, cut in zip(whole.repeated, is_divided, strict=False)]
    own = whole.unconstrained() if is_coupled(whole) else whole
    own = replace(own, conserved=(), cell_sizes=(), repeated=tuple(repeated))
    if "onnx" in model.about and (whole.conserved or own.repeated != whole.repeated):
        raise DataError("part: this graph is for the whole domain. Export it with --part.")
    changed = copy.copy(model)
    vars(changed).pop("function", None)  # which is cached for the other model
    vars(changed).update(model=own, about={**model.about, "part": True})
    return changed


def mean_change(sums: Array) -> Array:
    """Return what to subtract from the conserved channels, given all parts' `change_sums`."""
    total, cells = sums
    return np.asarray(total / np.where(cells > 0, cells, 1))


class _Window(NamedTuple):
    """The cells of the input along one axis for one call, and those of its output that count."""

    computed: slice
    kept: slice


class Part:
    """A model for some cells of a grid; see `Surrogate.part`.

    Attributes:
        halo: For each axis, the cells that a call needs before and after the part's own. There are
            none beyond a wall, and none along an axis that is not divided.
        cells: For each axis, the indices in the whole grid of the cells that a call takes.
        conserved: The channels whose integral the model keeps.
        is_coupled: Whether it keeps them together with other constraints, or under a power law.
    """

    def __init__(self, model: CallableModel, grid: Sequence[int], cells: Sequence[slice]) -> None:
        if not isinstance(model.model, Supervised) or model.halo is None:
            raise DataError(
                "part: the model's network must declare a finite reach; see billow.NetworkTraits."
            )
        own = [range(length)[cut] for length, cut in zip(grid, cells, strict=False)]
        if len(cells) != len(grid) or not all(one and one.step == 1 for one in own):
            raise DataError(
                f"part: give one slice of consecutive cells for each axis of {tuple(grid)}, got "
                f"{tuple(cells)}."
            )
        self._whole, self._traits = model.model, model.model.traits()
        self._width = model.halo
        self.conserved = [*model.about.get("conserved", self._whole.conserved)]
        self.is_coupled = is_coupled(self._whole)
        self._is_gated = self._whole.network.target is GatedNet
        is_divided = [len(one) < length for one, length in zip(own, grid, strict=True)]
        self._model = _without_domain(model, is_divided)
        self.halo: list[tuple[int, int]] = []
        self.cells: list[Array] = []
        self._windows: list[list[_Window]] = []
        repeated = self._whole.repeated or [0] * len(grid)
        for axis in zip(own, grid, self._traits.periodic_axes(len(grid)), repeated, strict=True):
            self._add_axis(*axis)
        sizes = model.about.get("cell_sizes", self._whole.cell_sizes)
        weights = weights_along_axes(sizes, self._whole.repeated, grid)
        self._weights = [vector[cut] for vector, cut in zip(weights, cells, strict=True)]

    def _add_axis(self, own: range, length: int, wraps: bool, repeated: int) -> None:
        if len(own) == length:
            self.halo.append((0, 0))
            self.cells.append(np.arange(length))
            self._windows.append([_Window(slice(None), slice(None))])
            return
        distinct = length - repeated
        first, stop = own.start - self._width, own.stop + self._width
        if not wraps:
            first, stop = max(0, first), min(length, stop)
        self.halo.append((own.start - first, stop - own.stop))
        self.cells.append(np.arange(first, stop) % distinct)
        windows = []
        stride = self._traits.stride
        for shift, run in itertools.groupby(own, lambda cell: self._shift(cell, distinct)):
            cells = [*run]
            low = first + (shift - first) % stride
            high = stop - (stop - shift) % stride
            kept = slice(cells[0] - low, cells[-1] + 1 - low)
            windows.append(_Window(slice(low - first, high - first), kept))
        self._windows.append(windows)

    def _shift(self, cell: int, length: int) -> int:
        """Return where the network's blocks begin around a cell, modulo their size."""
        stride = self._traits.stride
        if length % stride and not self._is_gated:
            raise DataError(
                f"part: a divided axis needs a multiple of {stride} cells, got {length}."
            )
        turns, place = divmod(cell, length)
        return (turns + (place >= first_half(length, stride))) * length % stride

    def __call__(
        self,
        state: Array,
        *,
        all_reduce: Callable[[Array], Array] | None = None,
        parameters: Named = None,
        time_s: Any = None,
    ) -> Array:
        """Predict one step of the part's own cells.

        Args:
            state: The input in the `cells`, (samples, channels, *cells).
            all_reduce: Returns the sum of an array over all parts, such as `comm.allreduce` of
                mpi4py. A model with `conserved` needs it.
            parameters, time_s: See `Surrogate.predict`.

        Raises:
            DataError: `state` does not have those cells, or `all_reduce` is missing.
        """
        state = np.asarray(state)
        if state.shape[2:] != (wanted := tuple(map(len, self.cells))):
            raise DataError(
                f"part: the input must have {wanted} cells, which includes the halo {self.halo}, "
                f"after its samples and channels. Got the shape {state.shape}."
            )
        if self.conserved and all_reduce is None:
            raise DataError(
                "part: the model has `conserved` channels, whose sums span all parts. Pass "
                "all_reduce, such as comm.allreduce."
            )
        call = functools.partial(self._model, parameters=parameters, time_s=time_s)
        output = self._joined(call, state, ())
        if self.is_coupled and all_reduce is not None:
            return self._constrained(output, state, all_reduce)
        if self.conserved and all_reduce is not None:
            output[:, self.conserved] -= mean_change(all_reduce(self.change_sums(output, state)))
        return output

    def _constrained(
        self, output: Array, state: Array, all_reduce: Callable[[Array], Array]
    ) -> Array:
        model = self._model
        own = state[..., *(slice(low, -high or None) for low, high in self.halo)]
        sizes = functools.reduce(np.multiply.outer, self._weights)
        kept = constrained(
            self._whole,
            as_tensor(output).nan_to_num() if model.masks else as_tensor(output),
            model.function.without_fills(INPUT, as_tensor(own)),
            masks=model.masks,
            with_numpy=True,
            weights=as_tensor(sizes[None, None]),
            all_reduce=all_reduce,
        )
        return np.where(np.isnan(output), np.nan, kept.numpy())

    def unconstrained(self, state: Array, others: Mapping[str, Array]) -> Array:
        """Like a call, for a sample's arrays, but leave the conserved integrals to the caller."""

        def call(cells: Array) -> Array:
            return self._model.results("predict", {**others, INPUT: cells})[TARGET]

        return self._joined(call, state, ())

    def _joined(self, call: Callable[[Array], Array], state: Array, at: Sequence[_Window]) -> Array:
        """Return the outputs of all windows that begin with these."""
        if len(at) < len(self._windows):
            outputs = [self._joined(call, state, (*at, one)) for one in self._windows[len(at)]]
            return np.concatenate(outputs, axis=2 + len(at))
        computed, kept = ((..., *cells) for cells in zip(*at, strict=True))
        return call(state[computed])[kept]

    def change_sums(self, output: Array, state: Array) -> Array:
        """Return the integrals of the conserved channels' change, and those of the cells' sizes."""
        own = [slice(low, -high or None) for low, high in self.halo]
        latest = latest_frame(state[..., *own], self._whole.input_frames, output.shape[1])
        sizes = functools.reduce(np.multiply.outer, self._weights)
        sums = np.zeros((2, len(output), len(self.conserved), *(1 for _ in own)))
        for sample, place in np.ndindex(sums.shape[1:3]):  # one field at a time saves memory
            at = sample, self.conserved[place]
            change = np.subtract(output[at], latest[at], dtype=np.float64)
            change *= sizes
            is_valid = ~np.isnan(change)
            sums[0, sample, place] = change.sum(where=is_valid)
            sums[1, sample, place] = sizes.sum(where=is_valid)
        return sums
