"""Say where a network failed, and on what. An `nn.Sequential` leaves no line of the user's code."""

from __future__ import annotations

import inspect
import re
import traceback
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torch import Tensor, nn

from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.ragged import collates
from workflow.data.plugins import Call, shorten
from workflow.errors import add_context
from workflow.system.tracebacks import is_users_file

CHANNELS_FIRST = (
    "The input has one more grid axis than this layer takes. If a field's first axis holds its "
    "channels, as in (channels, y, x), yield or write it as tuple(u)."
)


def explain_failure(error: Exception, model: object, network: nn.Module, arrays: object) -> None:
    """Add the batch's shapes, the failed layer and the network's definition to an error."""
    batch: Mapping[str, Any] = arrays if isinstance(arrays, Mapping) else {}
    shapes = {
        name: tuple(array.shape)
        for name, array in without_context(batch).items()
        if isinstance(array, Tensor)
    }
    lines = []
    if shapes:
        lines.append(f"The batch has the shapes {_listed(shapes, first_axis=0)}.")
    if shapes and not collates(model):
        lines.append(f"One sample has {_listed(shapes, first_axis=1)}.")
    if found := _failed_layer(error, network):
        name, layer = found
        where = f"layer '{name}'" if name else "network"
        lines.append(f"The {where} failed: {type(layer).__name__}({shorten(layer.extra_repr())}).")
        if _has_extra_axis(layer, shapes.get("input", ())):
            lines.append(CHANNELS_FIRST)
    if isinstance(call := getattr(model, "network", None), Call):
        lines.append(f"learners.model.network is '{call.use}'{_definition(call.target)}.")
    if lines:
        add_context(error, "\n".join(lines))


def _listed(shapes: Mapping[str, tuple[int, ...]], *, first_axis: int) -> str:
    return ", ".join(f"{name} {shape[first_axis:]}" for name, shape in shapes.items())


def _failed_layer(error: Exception, network: nn.Module) -> tuple[str, nn.Module] | None:
    """Return the innermost module of the network that was running, with its name."""
    layers = {id(module): (name, module) for name, module in network.named_modules()}
    owners = [id(frame.f_locals.get("self")) for frame, _ in traceback.walk_tb(error.__traceback__)]
    return next((layers[owner] for owner in reversed(owners) if owner in layers), None)


def _has_extra_axis(layer: nn.Module, shape: tuple[int, ...]) -> bool:
    """Return whether a layer such as Conv2d has one axis fewer than the grid of a batch."""
    grid_axes = len(shape) - 2
    return any(re.search(rf"{grid_axes - 1}d$", kind.__name__) for kind in type(layer).__mro__)


def _definition(target: Any) -> str:
    with suppress(OSError, TypeError):  # it has no source
        if is_users_file(file := inspect.getfile(target)):
            return f': File "{file}", line {inspect.getsourcelines(target)[1]}'
    return ""
