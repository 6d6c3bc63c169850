"""The SOAP optimizer (Vyas et al. 2024, arXiv 2409.11321), with a bound on its memory.

A parameter is taken as a matrix, with a row for each output and a column for each input, such as
every channel and offset of a convolution. Each of the two sides has a running covariance of the
gradient. Adam runs in their eigenbases, in which the entries of the gradient are less correlated.

Matrices of one shape are stacked, so that the number of kernels depends on the number of shapes.
Each parameter's state is a slice of these stacks. All that changes with the step number is computed
on the host, and reaches the arithmetic in a tensor, so that this can be captured.
"""

from __future__ import annotations

import inspect
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from learners.components.complex_values import as_real
from learners.runtime.capture import captured, keep_in_place
from learners.runtime.environment import gpu_products, owns_switches
from workflow.errors import ConfigError

SIDES = ("rows", "columns")  # of a matrix, by axis
MAX_SIDE = 1024  # a longer one has no eigenbasis, whose cost is cubic in it
VALUES_PER_WEIGHT = 4  # in all covariances and eigenbases; Adam's moments are two more
LEAST_VALUES = 2**22  # that they may have in any network
FEW_INPUTS = 16  # up to which a layer has the full learning rate
REFRESH_EVERY = 40  # steps between two eigendecompositions
EARLY_REFRESHES = (2, 4, 8, 16)  # steps
LATE = 4000  # the step from which they are rarer
LATE_REFRESH_EVERY = 200
BATCH_VALUES = 2**24  # in one stack of several matrices, which limits the temporary memory

State = dict[str, Any]
Stacks = dict[str, Tensor]  # the entries of several states


class _Batch(NamedTuple):
    """Parameters of one kind. The stacks have them along their first axis."""

    group: dict[str, Any]
    parameters: list[Tensor]
    states: list[State]
    stacks: Stacks
    weights: list[Tensor]  # the real values of the parameters


class _Operands(NamedTuple):
    """What the arithmetic of one batch needs, apart from its `_Rates`."""

    weights: list[Tensor]
    gradients: list[Any]
    stacks: Stacks
    betas: tuple[float, float]
    decays: bool


class _Rates(NamedTuple):
    """The numbers of one step of a batch."""

    eps: float
    shrink: float  # by weight decay
    lr: float


class _Plan(NamedTuple):
    """An optimizer's batches, and what they were made from."""

    key: list[int]  # the IDs of `objects`, and the addresses of the parameters
    objects: list[Any]  # which are kept, so that no others get their IDs
    batches: list[_Batch]


# No attribute holds them, because those of an optimizer count as its state.
_PLANS: WeakKeyDictionary[Soap, _Plan] = WeakKeyDictionary()


class Soap(torch.optim.Optimizer):
    """SOAP (Vyas et al. 2024): Adam in the eigenbases of each layer's gradient covariances.

    Unlike in the paper, a layer with n > 16 inputs has sqrt(16 / n) times the learning rate. Its
    initial weights are smaller in the same way, so one rate suits narrow and wide networks.

    Its state takes at most three times the memory of Adam's, or 16 MiB more than Adam's if that is
    larger. The shortest sides of the weight matrices get an eigenbasis first, and none that is
    longer than 1024. A bias is updated as by AdamW.

    The eigenbases are computed anew every 40 steps, and from step 4000 on every 200. On a GPU, the
    learners of a run use TF32 for the products with them. In your own loop, your setting applies.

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
        batches = self._batches()
        if not batches:
            return loss
        rates = torch.tensor([*map(_next_rates, batches)], dtype=torch.float64)
        rates = rates.to(batches[0].weights[0].device, non_blocking=True)
        operands = [*map(_operands, batches)]
        with gpu_products(tf32=True) if owns_switches() else nullcontext():
            captured(_update_all)(operands, rates)
            for batch in batches:
                if is_refreshed(batch.states[0]["step"]):
                    _refresh_bases(batch.stacks)
        return loss

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state, which stays in float32 for weights of a lower precision."""
        super().load_state_dict({**state_dict, "state": {}})
        numbers = [number for group in state_dict["param_groups"] for number in group["params"]]
        parameters = [p for group in self.param_groups for p in group["params"]]
        for number, parameter in zip(numbers, parameters, strict=True):
            for key, value in state_dict["state"].get(number, {}).items():
                if key != "step":
                    value = value.to(parameter.device, _state_type(parameter))
                self.state[parameter][key] = value

    def _batches(self) -> list[_Batch]:
        """Return the parameters that have a gradient. They are grouped anew only after a change."""
        plan = _PLANS.get(self)
        if plan is None or plan.key != self._plan([]).key:
            batches = [batch for group in self.param_groups for batch in self._grouped(group)]
            plan = _PLANS[self] = self._plan(batches)
        return plan.batches

    def _plan(self, batches: list[_Batch]) -> _Plan:
        parameters = [p for group in self.param_groups for p in group["params"]]
        used = [p for p in parameters if p.grad is not None]
        states = [*self.state.values()]
        entries = [value for state in states for key, value in state.items() if key != "step"]
        objects = [*self.param_groups, *used, *states, *entries]
        return _Plan([*map(id, objects), *map(Tensor.data_ptr, parameters)], objects, batches)

    def _grouped(self, group: dict[str, Any]) -> Iterator[_Batch]:
        """Join those parameters of a group that can share their kernels."""
        sides = cache(self.sides_with_basis)
        alike = defaultdict(list)
        for parameter in group["params"]:
            if parameter.grad is None or not parameter.numel():
                continue
            state = self.state[parameter]
            if not state:
                state.update(_new_state(parameter, sides().get(parameter, ())))
            kind = state["exp_avg"].shape, parameter.dtype, parameter.device
            alike[*kind, state["step"], frozenset(state)].append(parameter)
        for (shape, *_), members in alike.items():
            count = max(1, BATCH_VALUES // shape.numel())
            for first in range(0, len(members), count):
                parameters = members[first : first + count]
                states = [self.state[parameter] for parameter in parameters]
                stacks = {key: _stacked(states, key) for key in sorted(states[0].keys() - {"step"})}
                weights = [as_real(parameter.detach()) for parameter in parameters]
                keep_in_place([*stacks.values(), *weights])
                yield _Batch(group, parameters, states, stacks, weights)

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


def is_refreshed(step: int) -> bool:
    """Return whether the eigenbases are computed anew after this step, counted from 1."""
    every = REFRESH_EVERY if step < LATE else LATE_REFRESH_EVERY
    return step % every == 0 or step in EARLY_REFRESHES


def _next_rates(batch: _Batch) -> _Rates:
    """Count a step, and return its numbers."""
    for state in batch.states:
        state["step"] += 1
    step = batch.states[0]["step"]
    group = batch.group
    first, second = group["betas"]
    inputs = batch.stacks["exp_avg"].shape[2]
    lr = group["lr"] * math.sqrt(FEW_INPUTS / max(FEW_INPUTS, inputs))
    correction = math.sqrt(1 - second**step)
    return _Rates(
        eps=group["eps"] * correction,
        shrink=1 - lr * group["weight_decay"],
        lr=lr * correction / (1 - first**step),
    )


def _operands(batch: _Batch) -> _Operands:
    gradients = [parameter.grad for parameter in batch.parameters]
    decays = bool(batch.group["weight_decay"])
    return _Operands(batch.weights, gradients, batch.stacks, batch.group["betas"], decays)


def _update_all(operands: Sequence[_Operands], rates: Tensor) -> None:
    for own, own_rates in zip(operands, rates, strict=True):
        _update(own, own_rates)


def _update(operands: _Operands, rates: Tensor) -> None:
    """Take a step with one batch."""
    weights, of_weights, stacks, (first, second), decays = operands
    eps, shrink, lr = rates.to(weights[0].device).unbind()
    gradients = _stacked_gradients(of_weights, like=stacks["exp_avg"])
    mean = stacks["exp_avg"].lerp_(gradients, 1 - first)
    rotated = _rotated(gradients, stacks)
    squares = stacks["exp_avg_sq"].mul_(second).addcmul_(rotated, rotated, value=1 - second)
    spread = squares.sqrt().add_(eps)
    updates = _rotated(_rotated(mean, stacks) / spread, stacks, back=True).mul_(lr)

    if decays:
        torch._foreach_mul_(weights, shrink)
    shaped = [update.view(like.shape) for update, like in zip(updates, weights, strict=True)]
    torch._foreach_sub_(weights, shaped)

    for side, vectors in zip(SIDES, (gradients, gradients.mT), strict=True):
        if f"{side}_basis" in stacks:
            stacks[f"{side}_covariance"].baddbmm_(vectors, vectors.mT, beta=second)


def _matrix_shape(parameter: Tensor) -> tuple[int, int]:
    """Return the rows and columns. A complex number has two columns."""
    rows = len(parameter) if parameter.ndim else 1
    return rows, as_real(parameter).numel() // max(1, rows)


def _state_type(parameter: Tensor) -> torch.dtype:
    return torch.promote_types(as_real(parameter).dtype, torch.float32)


def _new_state(parameter: Tensor, axes: Iterable[int]) -> State:
    shape = _matrix_shape(parameter)
    zeros = torch.zeros(shape, dtype=_state_type(parameter), device=parameter.device)
    state: State = {
        "step": 0,
        "exp_avg": zeros,  # in the parameter's own basis
        "exp_avg_sq": zeros.clone(),  # in the eigenbases
    }
    for axis in axes:
        basis = torch.eye(shape[axis], dtype=zeros.dtype, device=zeros.device)
        state[f"{SIDES[axis]}_basis"] = basis
        state[f"{SIDES[axis]}_covariance"] = torch.zeros_like(basis)
    return state


def _stacked(states: Sequence[State], key: str) -> Tensor:
    """Return a tensor whose slices are an entry of the states. Later steps find it again."""
    entries = [state[key] for state in states]
    stack: Tensor | None = entries[0]._base
    if stack is not None and _are_slices(entries, stack):
        return stack
    stack = torch.stack(entries)
    for state, entry in zip(states, stack, strict=True):
        state[key] = entry
    return stack


def _are_slices(entries: Sequence[Tensor], stack: Tensor) -> bool:
    if stack.shape != (len(entries), *entries[0].shape):
        return False
    size = entries[0].numel()
    return all(e._base is stack and e.storage_offset() == i * size for i, e in enumerate(entries))


def _stacked_gradients(gradients: Sequence[Tensor], *, like: Tensor) -> Tensor:
    """Always return a copy, as the rounding of a product can depend on its alignment."""
    matrices = [as_real(gradient).reshape(like.shape[1:]) for gradient in gradients]
    return torch.stack(matrices).to(like.dtype)


def _rotated(matrices: Tensor, stacks: Stacks, *, back: bool = False) -> Tensor:
    """Return matrices in the eigenbases, or take them back from those."""
    if (rows := stacks.get("rows_basis")) is not None:
        matrices = torch.bmm(rows if back else rows.mT, matrices)
    if (columns := stacks.get("columns_basis")) is not None:
        matrices = torch.bmm(matrices, columns.mT if back else columns)
    return matrices


def _refresh_bases(stacks: Stacks) -> None:
    for side in SIDES:
        if f"{side}_basis" in stacks:
            _refresh_basis(stacks, side)


def _refresh_basis(stacks: Stacks, side: str) -> None:
    """Diagonalise the covariances anew, and carry the second moments over to the new bases."""
    covariances = stacks[f"{side}_covariance"]
    squares = stacks["exp_avg_sq"]
    old = stacks[f"{side}_basis"]
    # After an overflow, which also stops Adam, a matrix keeps its basis.
    finite = _is_finite(covariances) & _is_finite(squares)
    # In float32, the decomposition of a matrix of low rank often fails to converge.
    new = torch.linalg.eigh(covariances.where(finite, 0).double())[1].to(old.dtype)
    overlaps = torch.bmm(old.mT, new).square()  # (matrix, old, new)
    carried = overlaps.mT @ squares if side == "rows" else squares @ overlaps
    squares.copy_(carried.where(finite, squares))
    old.copy_(new.where(finite, old))


def _is_finite(matrices: Tensor) -> Tensor:
    return matrices.isfinite().all(dim=(1, 2), keepdim=True)
