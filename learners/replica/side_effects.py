"""Handle networks that write to their own parameters, as a mask or a max-norm constraint does.

In a training step such a write stays, as in a plain loop. Any other pass must leave no trace,
because not all learners make it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress

import torch
from torch import Tensor, nn

from learners.networks import infer, seeded_rng
from learners.state.buffers import same_values
from workflow.data.abilities.context_arrays import without_context
from workflow.data.module_copy import copy_network
from workflow.data.types import Array
from workflow.errors import ConfigError

Arrays = Mapping[str, Array]

SPREAD = 10.0  # of the noise that moves weights beyond any constraint


@contextmanager
def parameters_preserved(network: nn.Module, *, attributes: bool = False) -> Iterator[None]:
    """Undo the block's changes to parameters.

    With `attributes`, such a change also resets those of the modules, which may record it.
    """
    parameters = [p for p in network.parameters() if 0 not in p.stride()]  # others are read-only
    before = [parameter.detach().clone() for parameter in parameters]
    known = [(vars(module), {**vars(module)}) for module in network.modules() if attributes]
    try:
        yield
    finally:
        if attributes and not all(map(same_values, parameters, before)):
            for present, earlier in known:
                present.update(earlier)
        torch._foreach_copy_([parameter.detach() for parameter in parameters], before)


def require_equal_writes(
    network: nn.Module,
    forward: Callable[[nn.Module, Arrays], object],
    arrays: Arrays,
    passes: Collection[int],
) -> None:
    """Raise ConfigError if `forward` would leave the learners with different parameters.

    Args:
        network: Is only copied.
        forward: Makes a training pass.
        arrays: A micro-batch.
        passes: The number of micro-batches that each learner computes in a step.
    """
    device = next(network.parameters()).device

    def after(count: int, batch: Arrays, seed: int = 0) -> dict[str, Tensor]:
        twin = copy_network(network)
        with seeded_rng(0, device), torch.no_grad():
            for parameter in filter(torch.is_floating_point, twin.parameters()):
                parameter.data = parameter + SPREAD * torch.randn_like(parameter)
        for _ in range(count):
            with seeded_rng(seed, device), suppress(Exception):  # such weights need not work
                infer(lambda: forward(twin, batch))
        return dict(twin.named_parameters())

    def differing(other: Mapping[str, Tensor]) -> str:
        return next((name for name in once if not same_values(once[name], other[name])), "")

    once = after(1, arrays)
    if not differing(after(0, arrays)):
        return
    halved = {name: a / 2 for name, a in without_context(arrays).items() if a.dtype.kind == "f"}
    name = differing(after(1, {**arrays, **halved}, seed=2))
    why = "by its data or at random. Keep such state in a buffer"
    if not name and min(passes) < max(passes):
        name = differing(after(2 if min(passes) else 0, arrays))
        why = "and the learners do not call it equally often. Give each the same micro-batch count"
    if name:
        raise ConfigError(
            f"learners.model: several learners cannot keep the parameter '{name}' equal, because "
            f"forward changes it {why}, or set learners.count=1."
        )
