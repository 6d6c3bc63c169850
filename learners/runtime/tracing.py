"""Tell whether operations are being computed, or recorded as a graph."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.overrides import _get_current_function_mode_stack
from torch.utils._device import DeviceContext


def is_traced(values: Iterable[object]) -> bool:
    """Return whether operations on these tensors are recorded, or intercepted in another way.

    `torch.set_default_device` intercepts them too, but only to place new tensors.
    """
    if torch.compiler.is_compiling() or torch._C._is_tracing():
        return True
    modes = _get_current_function_mode_stack()  # type: ignore[no-untyped-call]
    if not all(isinstance(mode, DeviceContext) for mode in modes):
        return True
    return any(isinstance(x, Tensor) and type(x) not in (Tensor, nn.Parameter) for x in values)
