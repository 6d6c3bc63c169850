"""Make a network that uses `torch.compile` behave like the uncompiled one, apart from its speed.

The wrapper of `torch.compile` adds `_orig_mod` to the names of weights and loses attributes when
it is copied. A compiled method is not copied at all, so a copy would use the original's weights.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

WRAPPED = "_orig_mod"


@dataclass(frozen=True, eq=False)
class CompiledForTraining:
    """Calls `compiled` while `network` is training. Evaluation and copies use `eager`.

    Evaluation has other shapes. They would make torch compile again, for dynamic shapes, so that a
    learner's rounding would depend on what it had evaluated before.
    """

    eager: Callable[..., Any]
    compiled: Callable[..., Any]
    network: nn.Module

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        training = self.network.training and torch.is_grad_enabled()
        return (self.compiled if training else self.eager)(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, Any]) -> Callable[..., Any]:
        return copy.deepcopy(self.eager, memo)


def unwrap_compiled(network: nn.Module) -> nn.Module:
    """Replace every wrapper of `torch.compile` by its module, compiled in place."""
    root = network
    while WRAPPED in root._modules:
        root = root.get_submodule(WRAPPED)
    return _unwrap(network, root)


def _unwrap(module: Any, root: nn.Module) -> nn.Module:
    if WRAPPED in module._modules:
        inner = _unwrap(module._modules[WRAPPED], root)
        eager: Callable[..., Any] = inner._call_impl

        def call(*args: Any, **kwargs: Any) -> Any:  # torch compiles no frame of its own
            return eager(*args, **kwargs)

        # The recompilation limit is per code object, and other modules need their own.
        call.__code__ = call.__code__.replace(co_name=f"call_{type(inner).__name__}")
        inner._compiled_call_impl = CompiledForTraining(eager, module.dynamo_ctx(call), root)
        return inner
    for name, child in module._modules.items():
        if child is not None and (plain := _unwrap(child, root)) is not child:
            module._modules[name] = plain
    for name, value in vars(module).items():
        if inspect.isfunction(value) and hasattr(value, "_torchdynamo_orig_callable"):
            vars(module)[name] = CompiledForTraining(value._torchdynamo_orig_callable, value, root)
    return module  # type: ignore[no-any-return]


def plain_names[T](state: Mapping[str, T]) -> dict[str, T]:
    """Remove `_orig_mod` from the names of a state that was saved with the wrappers."""
    return {name.replace(f"{WRAPPED}.", ""): value for name, value in state.items()}
