"""Compact forms of a weight: integers with step sizes, or the cores of a tensor train.

A weight counts as a matrix (outputs, inputs), with all axes after the first flattened. Encodings
belong to parameters, not to layer classes, so they also apply inside attention and recurrent
layers.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.state.snapshots import WEIGHTS
from workflow.data.types import Array
from workflow.errors import ConfigError

ENCODED = "encoded/"  # key prefix in a file: "encoded/<parameter>/<part>"
# x86 CPUs without VNNI add two uint8 x int8 products in 16 bits, which larger weights overflow.
LEVELS = {"int8": (-64, 64), "int4": (-8, 7)}
BLOCK, MIN_INPUTS = 64, 16  # int4 weights per step size, in long and in short rows
FLOAT_SHARE = 0.02  # the smallest layers stay float32, up to this share of all parameters
FACTORS = 3  # cores per side of a matrix
TRAIN_LAYERS = (nn.Linear, nn.RNNBase, nn.RNNCellBase, nn.MultiheadAttention)


@dataclass(frozen=True)
class Encoded:
    """A stored weight.

    Attributes:
        kind: "int8", "int4" or "tensor-train".
        shape: Shape of the weight.
        parts: "codes" (outputs, blocks, bytes) and "steps" (outputs, blocks), or the cores "0" to
            "5", each (rank, factor, rank). An int4 byte holds two codes plus 8, the first one low.
    """

    kind: str
    shape: tuple[int, ...]
    parts: Mapping[str, Array]

    def decode(self) -> Array:
        """Return the float32 weight."""
        if self.kind == "tensor-train":
            cores = [torch.tensor(self.parts[str(i)]) for i in range(2 * FACTORS)]
            return contract(cores).reshape(self.shape).numpy()
        codes = self.parts["codes"]
        if self.kind == "int4":
            pairs = np.stack([codes & 15, codes >> 4], axis=-1).astype(np.int8) - 8
            codes = pairs.reshape(*codes.shape[:2], -1)
        elif self.kind != "int8":
            raise ValueError(f"unknown encoding '{self.kind}'")
        matrix: Array = (codes * self.parts["steps"][..., None]).reshape(len(codes), -1)
        return matrix[:, : math.prod(self.shape[1:])].reshape(self.shape)


def with_encoded(arrays: Mapping[str, Array], encoded: Mapping[str, Encoded]) -> dict[str, Array]:
    """Return the arrays of a file, with the given parameters replaced by their parts."""
    replaced = {WEIGHTS + name for name in encoded}
    return {key: array for key, array in arrays.items() if key not in replaced} | {
        f"{ENCODED}{name}/{part}": array
        for name, weight in encoded.items()
        for part, array in weight.parts.items()
    }


def decode_weights(arrays: Mapping[str, Array], listed: Mapping[str, Any]) -> dict[str, Array]:
    """Return the weights that a header lists as {parameter: {"kind", "shape"}}, by state key."""
    weights = {}
    for name, entry in listed.items():
        prefix = f"{ENCODED}{name}/"
        parts = {k.removeprefix(prefix): a for k, a in arrays.items() if k.startswith(prefix)}
        weights[WEIGHTS + name] = Encoded(entry["kind"], tuple(entry["shape"]), parts).decode()
    return weights


# ---------------------------------------------------------------- integers


class Quantized(nn.Module):
    """A weight on an integer grid, with trainable offsets and step sizes.

    It starts as plain rounding, with the largest magnitude of each block on the last level.
    """

    def __init__(self, weight: Tensor, kind: str) -> None:
        super().__init__()
        self.kind, self.shape = kind, tuple(weight.shape)
        matrix = weight.detach().flatten(1)
        self.inputs = inputs = matrix.shape[1]
        block = inputs if kind == "int8" else BLOCK if inputs >= BLOCK else MIN_INPUTS
        blocks = functional.pad(matrix, (0, -inputs % block)).reshape(len(matrix), -1, block)
        self.step: Tensor = (
            blocks.abs().amax(dim=2, keepdim=True).clamp(min=1e-30) / LEVELS[kind][1]
        )
        self.levels = nn.Parameter(blocks / self.step)
        self.gain = nn.Parameter(torch.zeros_like(self.step))

    def rates(self) -> list[dict[str, Any]]:
        """Return Adam's parameter groups. Both rates are in units of one step."""
        return [{"params": [self.levels], "lr": 0.01}, {"params": [self.gain], "lr": 0.005}]

    def forward(self) -> Tensor:
        codes = self.levels.clone()
        codes.detach().round_().clamp_(*LEVELS[self.kind])  # the gradient passes straight through
        return (codes * self._steps()).flatten(1)[:, : self.inputs].reshape(self.shape)

    def encoded(self) -> Encoded:
        codes = self.levels.detach().round().clamp(*LEVELS[self.kind]).to(torch.int8).numpy()
        if self.kind == "int4":
            shifted = (codes + 8).astype(np.uint8)
            codes = shifted[..., ::2] | shifted[..., 1::2] << 4
        steps = self._steps().detach()[..., 0].numpy()
        return Encoded(self.kind, self.shape, {"codes": codes, "steps": steps})

    def _steps(self) -> Tensor:
        return self.step * (self.gain / LEVELS[self.kind][1]).exp()


# ---------------------------------------------------------------- tensor trains


class TensorTrain(nn.Module):
    """A matrix as a trainable matrix product state (arXiv 2006.05442), started by TT-SVD.

    The cores of the output index come first, so the matrix is a product of two thin ones.
    """

    def __init__(self, weight: Tensor, rank: int) -> None:
        super().__init__()
        self.shape = tuple(weight.shape)
        cores, _ = tt_svd(weight.detach().double().reshape(modes(self.shape)), rank)
        self.cores = nn.ParameterList(core.float().contiguous() for core in cores)

    def rates(self) -> list[dict[str, Any]]:
        """Return Adam's parameter groups, with rates relative to the size of each core."""
        sizes = [float(core.detach().square().mean().sqrt()) for core in self.cores]
        return [{"params": [c], "lr": 0.03 * s} for c, s in zip(self.cores, sizes, strict=True)]

    def forward(self) -> Tensor:
        return contract(list(self.cores))

    def encoded(self) -> Encoded:
        parts = {str(i): core.detach().numpy().copy() for i, core in enumerate(self.cores)}
        return Encoded("tensor-train", self.shape, parts)


def modes(shape: Sequence[int]) -> list[int]:
    """Split each size into three factors that are as equal as possible."""
    found = []
    for size in shape:
        for left in range(FACTORS, 0, -1):
            root = size ** (1 / left)
            factor = min((abs(d - root), d) for d in range(1, size + 1) if size % d == 0)[1]
            found.append(factor)
            size //= factor
        small, middle, large = sorted(found[-FACTORS:])
        found[-FACTORS:] = [large, small, middle]
    return found


def train_size(shape: Sequence[int], rank: int) -> int:
    """Return the number of values in the cores of a matrix."""
    sizes = modes(shape)
    ranks = [min(rank, math.prod(sizes[:i]), math.prod(sizes[i:])) for i in range(len(sizes) + 1)]
    return sum(ranks[i] * size * ranks[i + 1] for i, size in enumerate(sizes))


def tt_svd(tensor: Tensor, rank: int) -> tuple[list[Tensor], float]:
    """Return one core per axis, and the root of the sum of discarded squared singular values."""
    cores, discarded, rest = [], 0.0, tensor.reshape(1, -1)
    for size in tensor.shape[:-1]:
        u, s, vh = torch.linalg.svd(rest.reshape(len(rest) * size, -1), full_matrices=False)
        cores.append(u[:, :rank].reshape(len(rest), size, -1))
        discarded += float(s[rank:].square().sum())
        rest = s[:rank, None] * vh[:rank]
    return [*cores, rest[..., None]], math.sqrt(discarded)


def contract(cores: Sequence[Tensor]) -> Tensor:
    """Return the matrix (outputs, inputs) of six cores."""
    left = torch.einsum("aib,bjc,ckd->aijkd", *cores[:FACTORS]).flatten(0, 3)
    right = torch.einsum("ckd,bjc,aib->aijkd", *cores[: FACTORS - 1 : -1]).flatten(1)
    return left @ right


# ---------------------------------------------------------------- choosing layers


@dataclass(frozen=True)
class Encoding:
    """A kind of encoding, with its rank if it is "tensor-train"."""

    kind: str
    rank: int = 0

    def start(self, weight: Tensor) -> Quantized | TensorTrain:
        """Return the trainable form of a weight, before any calibration."""
        return TensorTrain(weight, self.rank) if self.rank else Quantized(weight, self.kind)

    def choose(self, network: nn.Module) -> list[str]:
        """Return the parameters to encode, leaving out the smallest, which save almost nothing.

        Raises:
            ConfigError: No parameter can be encoded, or a weight is not finite.
        """
        weights = sorted(network.named_parameters(), key=lambda item: item[1].numel())
        spare = FLOAT_SHARE * sum(weight.numel() for _, weight in weights)
        chosen = []
        for name, weight in weights:
            spare -= weight.numel()
            if spare < 0 and not self.obstacle(network, name):
                if not weight.isfinite().all():
                    raise ConfigError(f"Cannot compress '{name}': it has non-finite values.")
                chosen.append(name)
        if not chosen:
            obstacle = self.obstacle(network, weights[-1][0])
            raise ConfigError(f"No layer can be stored as {self.kind}. The largest, {obstacle}.")
        return chosen

    def obstacle(self, network: nn.Module, name: str) -> str:
        """Return why a parameter cannot be encoded, naming its layer, or ""."""
        weight, path = network.get_parameter(name), name.rpartition(".")[0]
        layer, shape = describe_layer(network, path), tuple(weight.shape)
        if weight.dtype != torch.float32:
            return f"{layer}, has {weight.dtype} weights, not float32"
        if not self.rank:
            narrow = math.prod(shape[1:]) < MIN_INPUTS
            return f"{layer}, has fewer than {MIN_INPUTS} inputs per output" if narrow else ""
        if not isinstance(network.get_submodule(path), TRAIN_LAYERS) or weight.ndim != 2:
            return f"{layer}, is not a linear, attention or recurrent layer"
        if train_size(shape, self.rank) >= weight.numel():
            return f"{layer}, of shape {shape}, would not shrink at rank {self.rank}"
        return ""


def describe_layer(network: nn.Module, path: str) -> str:
    """Name a submodule and its class for a message."""
    kind = type(network.get_submodule(path)).__name__
    return f"layer '{path}' ({kind})" if path else f"the top-level module ({kind})"
