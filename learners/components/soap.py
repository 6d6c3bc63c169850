"""The SOAP optimizer (Vyas et al. 2024, arXiv 2409.11321), with a bound on its memory.

A parameter is taken as a matrix, with a row for each output and a column for each input, such as
every channel and offset of a convolution. Each of the two sides has a running covariance of the
gradient. Adam runs in their eigenbases, in which the entries of the gradient are less correlated.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from learners.components.complex_values import as_real
from workflow.errors import ConfigError

SIDES = ("rows", "columns")  # of a matrix, by axis
MAX_SIDE = 1024  # a longer one has no eigenbasis, whose cost is cubic in it
VALUES_PER_WEIGHT = 4  # in all covariances and eigenbases; Adam's moments are two more
LEAST_VALUES = 2**22  # that they may have in any network
FEW_INPUTS = 16  # up to which a layer has the full learning rate
REFRESH_EVERY = 40  # steps between two eigendecompositions
EARLY_REFRESHES = (2, 4, 8, 16)  # steps

State = dict[str, Any]


class Soap(torch.optim.Optimizer):
    """SOAP (Vyas et al. 2024): Adam in the eigenbases of each layer's gradient covariances.

    Unlike in the paper, a layer with n > 16 inputs has sqrt(16 / n) times the learning rate. Its
    initial weights are smaller in the same way, so one rate suits narrow and wide networks.

    Its state takes at most three times the memory of Adam's, or 16 MiB more than Adam's if that is
    larger. The shortest sides of the weight matrices get an eigenbasis first, and none that is
    longer than 1024. A bias is updated as by AdamW.

    Args:
        params: Parameters, or groups of them.
        lr: Learning rate.
        betas: Decay rates of the first moment, and of the second moment and the covariances.
        eps: Term added to the denominator.
        weight_decay: Decoupled weight decay.
    """

    # Torch wraps this method so that it imports the compiler, which costs every learner 2 s.
    add_param_group = inspect.unwrap(torch.optim.Optimizer.add_param_group)

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 0.03,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        settings = {"lr": lr, "betas": tuple(betas), "eps": eps, "weight_decay": weight_decay}
        has_two_rates = len(betas) == 2 and all(0 <= beta < 1 for beta in betas)
        if not (lr > 0 and eps > 0 and weight_decay >= 0 and has_two_rates):
            raise ConfigError(
                "Soap requires lr > 0, eps > 0, weight_decay >= 0 and two betas with "
                f"0 <= beta < 1, got {settings}."
            )
        super().__init__(params, settings)

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        """Update all parameters that have a gradient."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        sides = cache(self.sides_with_basis)
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is None or not parameter.numel():
                    continue
                gradient = _as_matrix(parameter.grad)
                state = self.state[parameter]
                if not state:
                    state.update(_new_state(gradient, sides().get(parameter, ())))
                _update(as_real(parameter), gradient, state, group)
        return loss

    def sides_with_basis(self) -> dict[Tensor, list[int]]:
        """Return the axes of each parameter's matrix whose eigenbases fit into the memory."""
        parameters = [p for group in self.param_groups for p in group["params"]]
        sides = [
            (length, place, axis)
            for place, parameter in enumerate(parameters)
            for axis, length in enumerate(_matrix_shape(parameter))
            if parameter.ndim > 1 and 1 < length <= MAX_SIDE
        ]
        room = max(LEAST_VALUES, VALUES_PER_WEIGHT * sum(as_real(p).numel() for p in parameters))
        chosen: dict[Tensor, list[int]] = {}
        for length, place, axis in sorted(sides):
            room -= 2 * length**2
            if room >= 0:
                chosen.setdefault(parameters[place], []).append(axis)
        return chosen


def _update(weights: Tensor, gradient: Tensor, state: State, group: dict[str, Any]) -> None:
    state["step"] += 1
    step = state["step"]
    first, second = group["betas"]

    mean = state["exp_avg"].lerp_(gradient, 1 - first)
    rotated = _rotated(gradient, state)
    squares = state["exp_avg_sq"].mul_(second).addcmul_(rotated, rotated, value=1 - second)
    spread = squares.sqrt().div_(math.sqrt(1 - second**step)).add_(group["eps"])
    update = _rotated(_rotated(mean, state) / spread, state, back=True)
    lr = group["lr"] * math.sqrt(FEW_INPUTS / max(FEW_INPUTS, gradient.shape[1]))
    if group["weight_decay"]:
        weights.mul_(1 - lr * group["weight_decay"])
    weights.sub_(update.view(weights.shape), alpha=lr / (1 - first**step))

    for side, vectors in zip(SIDES, (gradient, gradient.T), strict=True):
        if f"{side}_basis" in state:
            state[f"{side}_covariance"].addmm_(vectors, vectors.T, beta=second)
            if step % REFRESH_EVERY == 0 or step in EARLY_REFRESHES:
                _refresh_basis(state, side)


def _matrix_shape(parameter: Tensor) -> tuple[int, int]:
    """Return the rows and columns. A complex number has two columns."""
    rows = len(parameter) if parameter.ndim else 1
    return rows, as_real(parameter).numel() // max(1, rows)


def _as_matrix(gradient: Tensor) -> Tensor:
    """Return a copy in at least float32. The rounding of a product can depend on its alignment."""
    matrix = as_real(gradient).reshape(_matrix_shape(gradient))
    dtype = torch.promote_types(matrix.dtype, torch.float32)
    return matrix.to(dtype, copy=True).contiguous()


def _new_state(gradient: Tensor, axes: Iterable[int]) -> State:
    state: State = {
        "step": 0,
        "exp_avg": torch.zeros_like(gradient),  # in the parameter's own basis
        "exp_avg_sq": torch.zeros_like(gradient),  # in the eigenbases
    }
    for axis in axes:
        basis = torch.eye(gradient.shape[axis], dtype=gradient.dtype, device=gradient.device)
        state[f"{SIDES[axis]}_basis"] = basis
        state[f"{SIDES[axis]}_covariance"] = torch.zeros_like(basis)
    return state


def _rotated(matrix: Tensor, state: State, *, back: bool = False) -> Tensor:
    """Return a matrix in the eigenbases, or take it back from them."""
    if (rows := state.get("rows_basis")) is not None:
        matrix = (rows if back else rows.T) @ matrix
    if (columns := state.get("columns_basis")) is not None:
        matrix = matrix @ (columns.T if back else columns)
    return matrix


def _refresh_basis(state: State, side: str) -> None:
    """Diagonalise a covariance anew, and carry the second moments over to the new basis."""
    covariance = state[f"{side}_covariance"]
    squares = state["exp_avg_sq"]
    if not (covariance.isfinite().all() and squares.isfinite().all()):
        return  # after an overflow, which also stops Adam
    # In float32, the decomposition of a matrix of low rank often fails to converge.
    basis = torch.linalg.eigh(covariance.double())[1].to(covariance.dtype)
    # A restored state is contiguous, and other strides would round differently.
    basis = basis.contiguous()
    overlaps = (state[f"{side}_basis"].T @ basis).square()  # (old, new)
    state["exp_avg_sq"] = overlaps.T @ squares if side == "rows" else squares @ overlaps
    state[f"{side}_basis"] = basis
