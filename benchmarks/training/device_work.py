"""Count what PyTorch code asks of its device, for a model of a GPU."""

from __future__ import annotations

import math
import time
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

FREE = {"empty", "new_empty", "empty_like", "lift_fresh", "_unsafe_view", "scalar_tensor"}
OPTIMIZER = "_fused_adamw_"  # which a model of DDP has too
LARGE_BYTES = 2**20  # from which an operation takes a CPU far longer than its call
WRITE_FIRST = {"copy_", "zero_", "fill_", "_foreach_copy_"}  # they do not read their first argument
ONLY_SHAPE = {"zeros_like", "new_zeros", "new_full"}
PRODUCTS = {"mm", "bmm", "addmm_", "baddbmm_"}
TILE = 32  # a shorter side of a product costs as much as this


class DeviceWork(TorchDispatchMode):
    """Counts the operations within its context, also on tensors without values.

    Attributes:
        kernels: Operations that are not views. One on a list of tensors counts once.
        memory_bytes: Read and written, if no operation finds its operands in a cache.
        flops: Of the matrix products in float32 and float64.
        tf32_flops: Of those that may use TF32.
        decomposed: The side of each matrix whose eigenvectors were computed.
        large_s: The time that this CPU spent in large operations, which a GPU would take over.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.kernels = self.memory_bytes = self.flops = self.tf32_flops = 0
        self.large_s = 0.0
        self.decomposed: list[int] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        began = time.perf_counter()
        result = func(*args, **(kwargs or {}))
        took_s = time.perf_counter() - began
        name = func.overloadpacket.__name__
        if func.namespace == "aten" and not (func.is_view or name in FREE):
            touched = sum(map(_bytes, _touched(name, args, result)))
            self.kernels += 1
            self.memory_bytes += 0 if name == OPTIMIZER else touched
            self.large_s += took_s if touched >= LARGE_BYTES else 0.0
        if name in PRODUCTS:
            self._add_product(*args[-2:])
        if name == "_linalg_eigh":
            self.decomposed += [args[0].shape[-1]] * args[0].shape[:-2].numel()
        return result

    def _add_product(self, left: Tensor, right: Tensor) -> None:
        *batch, rows, inner = left.shape
        flops = 2 * math.prod(batch) * max(rows, TILE) * inner * max(right.shape[-1], TILE)
        if left.dtype == torch.float32 and torch.backends.cuda.matmul.fp32_precision == "tf32":
            self.tf32_flops += flops
        else:
            self.flops += flops


def _touched(name: str, args: Any, result: Any) -> list[Tensor]:
    """Return the tensors that an operation reads, followed by those that it writes."""
    read = args[1:] if name in WRITE_FIRST | ONLY_SHAPE else args
    written = args[0] if name.startswith("_foreach") and name.endswith("_") else result
    if name == "scatter_":  # only the indexed values
        read, written = args[2:], args[-1]
    if name in PRODUCTS | {"dot"} and _is_same(*args[-2:]):
        read = args[:-1]
    return [leaf for leaf in tree_leaves([read, written]) if isinstance(leaf, Tensor)]


def _is_same(left: Tensor, right: Tensor) -> bool:
    """A product of values with themselves reads them once."""
    same_memory = left.untyped_storage() is right.untyped_storage()
    return same_memory and (left.storage_offset(), left.numel()) == (
        right.storage_offset(),
        right.numel(),
    )


def _bytes(tensor: Tensor) -> int:
    """A broadcast operand counts once."""
    lengths = (n for n, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride)
    return tensor.element_size() * math.prod(lengths)
