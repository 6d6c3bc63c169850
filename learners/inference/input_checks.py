"""Compare the arrays of a call with as much of the model's contract as they show."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from learners.data.inputs import Shape, fits
from learners.inference.boundaries import Boundaries
from learners.inference.novelty import TOPIC, NoveltyCheck
from learners.inference.parameters import ParameterInputs
from learners.inference.swapped_axes import swapped_grids
from learners.inference.trained import TrainedModel
from learners.runtime.tracing import is_traced
from workflow.data.abilities.context_arrays import without_context
from workflow.data.contract import DataContract, Difference
from workflow.data.contract.comparison import describe_mesh, mesh_differences
from workflow.data.windows.steps import EDGES, INPUT, POSITIONS
from workflow.errors import DataError

log = logging.getLogger(__name__)

SAME_CELLS = "Check that the cell size is the same."
CLOSED = "`conserved` takes these cells for the whole domain. For a part of one, use `model.part`."


class InputCheck:
    """Refuses what the model cannot take, and warns once of each doubt."""

    def __init__(
        self,
        trained: TrainedModel,
        needs: Mapping[str, Shape],
        parameters: ParameterInputs,
        boundaries: Boundaries,
    ) -> None:
        self._contract = trained.contract
        self._samples = {name: array.shape[1:] for name, array in trained.examples.items()}
        self._takes_parts = bool(trained.about.get("part"))
        self._conserves = bool(trained.about.get("model", {}).get("conserved"))  # needs no code
        self._needs = needs
        self._parameters = parameters
        self._boundaries = boundaries
        self._novelty = NoveltyCheck(trained)
        self._warned: set[str] = set()
        self._grids: set[tuple[int, ...]] = set()  # that were compared elsewhere
        self._last_shapes: list[torch.Size] = []

    def require_names(self, arrays: Any) -> None:
        """Raise DataError unless these are arrays of the model, by name."""
        if not hasattr(arrays, "keys"):
            raise DataError(
                f"The surrogate takes a dict of the arrays {sorted(self._needs)}, got "
                f"{type(arrays).__name__}."
            )
        if unknown := sorted(without_context(arrays).keys() - self._needs.keys()):
            raise DataError(
                f"The surrogate accepts the arrays {sorted(self._needs)}, got '{unknown[0]}'."
                f"{self._parameters.advice()} `examples` has samples of them."
            )

    def require_shapes(self, tensors: Mapping[str, Tensor]) -> None:
        """Raise DataError unless the model can take tensors of these shapes and types."""
        for name, tensor in tensors.items():
            if problem := self._problem(name, tensor):
                raise DataError(f"surrogate: '{name}' {problem}")
            self._parameters.require_channels(name, tensor.shape[1:], self._samples.get(name))
        counts = [tensor.shape[0] for tensor in tensors.values()]
        if any(count != counts[0] for count in counts):
            raise DataError(f"surrogate: arrays have different numbers of samples: {counts}.")

    def _problem(self, name: str, tensor: Tensor) -> str:
        shape, wanted, sample = tuple(tensor.shape), self._needs[name], self._samples.get(name)
        if tensor.is_complex():
            return "is complex. Pass its real and imaginary parts as channels."
        if wanted is None and sample is not None and len(shape) != 1 + len(sample):
            return f"must have a leading axis of samples, as in {(1, *sample)}, got {shape}."
        if not (shape and fits(shape[1:], wanted)):
            return f"must have samples, each of shape {wanted} (None: any), got {shape}."
        if shape[0] == 0:
            return "must have one or more samples. An export has no `examples` if they are large."
        return ""

    def note_compared(self, arrays: Mapping[str, Any]) -> None:
        """Record the grid of a file, which shows more of it than its arrays."""
        self._grids.update(array.shape[2:] for array in arrays.values())

    def compare(self, tensors: Mapping[str, Tensor]) -> None:
        """Look at the values. That waits for a GPU, so there it happens only if a shape is new."""
        if is_traced(tensors.values()):
            return
        shapes = [tensor.shape for tensor in tensors.values()]
        if shapes == self._last_shapes and not all(x.is_cpu for x in tensors.values()):
            return
        if shapes != self._last_shapes:
            self._refuse_swapped_axes(tensors)
        with suppress(RuntimeError):  # under `torch.func`, a tensor has no values
            self._parameters.check_ranges(tensors)
            if INPUT in tensors:
                self._boundaries.check(tensors[INPUT])
            self._warn([*self._of_grid(tensors), *self._of_meshes(tensors)])
            if INPUT in tensors:
                self._warn(self._of_state(tensors[INPUT]))
        self._last_shapes = shapes

    def _refuse_swapped_axes(self, tensors: Mapping[str, Tensor]) -> None:
        for name in () if self._takes_parts else tensors.keys() & self._samples.keys():
            known, found = self._samples[name][1:], tuple(tensors[name].shape[2:])
            if found in swapped_grids(known, self._contract) and found not in self._grids:
                raise DataError(
                    f"surrogate: '{name}' has {found} cells, which is the grid of the training "
                    "with its axes swapped. Transpose it: the axes are (z, y, x)."
                )

    def _warn(self, differences: Iterable[Difference]) -> None:
        for topic, text, doubt in differences:
            if topic not in self._warned:
                self._warned.add(topic)
                log.warning("%s. %s", text, doubt)

    def _of_state(self, inputs: Tensor) -> Iterator[Difference]:
        if TOPIC in self._warned or inputs.ndim < 3 or not self._novelty.is_possible:
            return
        cells = inputs.detach()[self._novelty.thinned(tuple(inputs.shape))]
        cells = self._boundaries.hidden(cells if cells.dtype == torch.float32 else cells.double())
        with suppress(DataError):  # the call itself reports what is wrong with its input
            if difference := self._novelty.difference(cells.numpy(force=True)):
                yield difference

    def _of_grid(self, tensors: Mapping[str, Tensor]) -> Iterator[Difference]:
        if INPUT in tensors and INPUT in self._samples and not self._takes_parts:
            known, found = self._samples[INPUT][1:], tuple(tensors[INPUT].shape[2:])
            if found != known and found not in self._grids and _is_whole(known, self._contract):
                text = f"The grid has {found} cells, but the model uses {known}"
                doubt = f"{SAME_CELLS} {CLOSED}" if self._conserves else SAME_CELLS
                yield Difference("grid", text, doubt)

    def _of_meshes(self, tensors: Mapping[str, Tensor]) -> Iterator[Difference]:
        if POSITIONS not in tensors or not (self._contract.edge_length or self._contract.region):
            return
        for i, positions in enumerate(tensors[POSITIONS].numpy(force=True)):
            edges = tensors[EDGES][i].numpy(force=True) if EDGES in tensors else None
            with suppress(IndexError, ValueError):  # the network reports what is wrong with it
                yield from mesh_differences(self._contract, describe_mesh(positions, edges))


def _is_whole(grid: tuple[int, ...], contract: DataContract) -> bool:
    """Return whether a sample has the whole grid. Patches, tiles and meshes may have any size."""
    sizes = ([axis.size for axis in axes if axis.size] for axes in contract.dimensions.values())
    return sorted(grid) in map(sorted, sizes)
