"""Find out whether a network treats some cells by their place in the grid.

No comparison on a smaller grid shows an obstacle at fixed indices. So the network is called without
samples, which takes no memory, on the whole grid and on a tile, and its operations are compared. An
axis whose length differs between the two calls is one that the tiles divide.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

MOST_PADDING = 64  # cells that may round a grid up to a stride; more may place a pattern in it


class Operation(NamedTuple):
    """What is kept of one.

    Attributes:
        constants: The shapes of its tensors that do not come from the samples.
        shape: That of its first argument.
        cuts: The axes along which it selects cells, each with the places at which it cuts. These
            count from the nearer end, and are infinite for a list of indices.
        padding: The most cells that it adds to a side.
    """

    name: str
    constants: Sequence[torch.Size]
    shape: Sequence[int]
    cuts: Mapping[int, Sequence[float]]
    padding: int


def operations_of(call: Callable[[], object]) -> list[Operation]:
    """Return those of a call whose fields have no samples."""
    recorder = _Recorder()
    with recorder:
        call()
    return recorder.operations


def depends_on_place(whole: Sequence[Operation], tile: Sequence[Operation], halo: float) -> bool:
    """Return whether the operations single out cells that lie further than `halo` from the edges.

    A tile has the edges of the grid, or discards its own, so boundary conditions do no harm.
    """
    if [(one.name, one.constants) for one in whole] != [(one.name, one.constants) for one in tile]:
        return True
    for large, small in zip(whole, tile, strict=True):
        if large.padding > max(halo, MOST_PADDING):
            return True
        for axis, cuts in large.cuts.items():
            is_divided = large.shape[axis] != small.shape[axis]
            if is_divided and (cuts != small.cuts.get(axis) or max(cuts) > halo):
                return True
    return False


class _Recorder(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.operations: list[Operation] = []

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """That would import the compiler, which takes seconds."""
        return False

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **kwargs or {})
        tensors = [one for one in tree_leaves([args, kwargs, result]) if isinstance(one, Tensor)]
        is_imported = func is torch.ops.aten.lift_fresh.default  # from NumPy, which may do anything
        constants = [one.shape for one in tensors if one.numel() or is_imported]
        shape = args[0].shape if args and isinstance(args[0], Tensor) else ()
        names = (argument.name for argument in func._schema.arguments)
        arguments = dict(zip(names, args, strict=False)) | dict(kwargs or {})
        cuts = dict(_cuts(arguments, shape))
        if func is torch.ops.aten.cumsum.default:  # it can count the cells
            cuts = {arguments["dim"]: [math.inf]}
        padding = max(map(abs, arguments.get("pad", [0])))
        self.operations.append(Operation(str(func), constants, shape, cuts, padding))
        return result


def _cuts(arguments: Mapping[str, Any], shape: Sequence[int]) -> Iterator[tuple[int, list[float]]]:
    if isinstance(arguments.get("indices"), Sequence):
        for axis, index in enumerate(arguments["indices"]):
            if index is not None and index.numel():  # an empty one comes from the samples
                yield axis, [math.inf]
    elif shape and isinstance(axis := arguments.get("dim", 0), int):
        ends = [arguments[name] for name in ("start", "end", "index") if name in arguments]
        if arguments.keys() & {"split_size", "split_sizes"}:
            yield axis, [math.inf]
        elif ends:
            yield axis, [_from_edge(end, shape[axis]) for end in ends]


def _from_edge(place: int | Tensor | None, length: int) -> float:
    if isinstance(place, Tensor):
        return math.inf
    cell = len(range(length)[:place])
    return min(cell, length - cell)
