"""Skip residual blocks to trade accuracy for time (arXiv 2410.09454).

    blocks = find_blocks(network, lambda: network(example))
    with skipping(network, every_kth(blocks, 2)):
        network(example)

Blocks are found by recording the operations of one call, so a network needs no annotations and may
contain any control flow. Nothing inside an invertible module is skipped, because its two directions
could then disagree.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from learners.networks import eval_mode, infer
from workflow.data.plugins import signature_of
from workflow.errors import ConfigError

Kind = Literal["block", "branch"]  # a module that computes x + f(x), or only the f of such a sum
Blocks = Mapping[str, Kind]  # by module name, in the order of execution
SUMS = {"add", "iadd", "radd"}
ACTIVATIONS = {"relu", "relu6", "leaky_relu", "prelu", "elu", "gelu", "silu", "mish", "tanh"}
COPIES = {"clone", "contiguous", "dropout", "dropout1d", "dropout2d", "dropout3d"}
NORMS = {"layer_norm", "group_norm", "batch_norm", "instance_norm", "rms_norm"}
KEEP_ZERO = ACTIVATIONS | COPIES | {"mul", "rmul", "imul"}
INVERSES = ("inverse", "reverse", "invert", "inv", "rev")  # methods, or arguments of `forward`


def find_blocks(network: nn.Module, run: Callable[[], object]) -> dict[str, Kind]:
    """Return the residual blocks that keep the shape of their input, in the order of execution.

    Args:
        network: It is run in eval mode and left unchanged.
        run: Calls the network, or any of its methods, on an example.
    """
    modules = dict(network.named_modules())
    invertible = [name for name, module in modules.items() if _is_invertible(module)]
    trace = _Trace()
    with ExitStack() as stack, eval_mode(network), torch.random.fork_rng(devices=[]):
        for name, module in modules.items():
            barred = any(name == i or _inside(name, i) or _inside(i, name) for i in invertible)
            scripted = isinstance(module, torch.jit.ScriptModule)
            if name and module.state_dict() and not (barred or scripted):
                stack.enter_context(_replaced(module, partial(trace.call, name, module.forward)))
        with trace:
            infer(run)
    kinds: dict[str, Kind] = {}
    for name, calls in trace.calls.items():
        if all(call and _is_block(*call) for call in calls):
            kinds[name] = "block"
        elif all(call and _is_branch(*call) for call in calls):
            kinds[name] = "branch"
    single = [name for name in kinds if not _is_stack(name, kinds)]
    return {n: kinds[n] for n in single if not any(_inside(n, outer) for outer in single)}


def every_kth(blocks: Blocks, k: int) -> dict[str, Kind]:
    """Return blocks k, 2k, ..., counting from 1; none if k is 0.

    Raises:
        ConfigError: k is negative or 1, or there are fewer than k blocks.
    """
    if k < 0 or k == 1:
        raise ConfigError(f"Skipping every k-th block requires k >= 2, or 0 for none; got {k}.")
    if len(blocks) < k:
        raise ConfigError(
            f"Cannot skip one in {k} residual blocks: the network has {len(blocks)} "
            f"({', '.join(blocks) or 'none'}). A block is a submodule that computes x + f(x), or "
            "the f of such a sum, and is not part of an invertible layer."
        )
    return dict(list(blocks.items())[k - 1 :: k]) if k else {}


class Skipped(nn.Module):
    """Replaces a block by the identity, or a branch by zero."""

    def __init__(self, kind: Kind) -> None:
        super().__init__()
        self.kind = kind

    def forward(self, x: Tensor, /, *_: Any, **__: Any) -> Tensor:
        # Copy, because the caller may modify the output in place and still use the input.
        return x.clone() if self.kind == "block" else torch.zeros_like(x)


@contextmanager
def skipping(network: nn.Module, blocks: Blocks) -> Iterator[None]:
    """Skip the given blocks while the body runs."""
    with ExitStack() as stack:
        for name, kind in blocks.items():
            stack.enter_context(_replaced(network.get_submodule(name), Skipped(kind).forward))
        yield


def remove_blocks(network: nn.Module, blocks: Blocks) -> None:
    """Skip the given blocks permanently, which also removes their parameters."""
    kinds = {network.get_submodule(name): kind for name, kind in blocks.items()}
    for name, module in list(network.named_modules(remove_duplicate=False)):
        if module in kinds:
            network.set_submodule(name, Skipped(kinds[module]))


@dataclass(eq=False, repr=False)
class _Value:
    """A tensor between two in-place changes. Holding the tensor keeps its `id` unique."""

    tensor: Tensor
    operation: str = ""
    inputs: Sequence[_Value] = ()
    users: list[_Value] = field(default_factory=list)

    def depends_on(self, other: _Value) -> bool:
        seen, todo = {self}, [self]
        while todo and other not in seen:
            new = set(todo.pop().inputs) - seen
            seen |= new
            todo += new
        return other in seen

    def before(self, operations: set[str]) -> _Value:
        return self.inputs[0].before(operations) if self.operation in operations else self

    def shortcut(self) -> _Value | None:
        """Return x if this value is x + f(x)."""
        if self.operation in SUMS and len(self.inputs) == 2:
            for term, other in (self.inputs, self.inputs[::-1]):
                if other.depends_on(x := term.before(COPIES)):
                    return x
        return None


class _Trace(TorchFunctionMode):
    """Records the data flow, and the input and output of module calls that keep the shape."""

    def __init__(self) -> None:
        self.calls: dict[str, list[tuple[_Value, _Value] | None]] = {}
        self._values: dict[int, _Value] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        inputs = [self._value(tensor) for tensor in _tensors([args, *(kwargs or {}).values()])]
        for tensor in _tensors(result):
            value = _Value(tensor, getattr(func, "__name__", "").strip("_"), inputs)
            self._values[id(tensor)] = value
            for used in inputs:
                used.users.append(value)
        return result

    def call(self, name: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        calls = self.calls.setdefault(name, [])
        x = self._value(args[0]) if args and isinstance(args[0], Tensor) else None
        y = forward(*args, **kwargs)
        if x and isinstance(y, Tensor) and y.shape == x.tensor.shape:
            calls.append((x, self._value(y)))
        else:
            calls.append(None)
        return y

    def _value(self, tensor: Tensor) -> _Value:
        return self._values.setdefault(id(tensor), _Value(tensor))


def _tensors(value: object) -> list[Tensor]:
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in _tensors(item)]
    return [value] if isinstance(value, Tensor) else []


def _is_block(x: _Value, y: _Value) -> bool:
    """Return whether residual sums lead from x to y, each with optional activation and norm."""
    while (shortcut := y.before(ACTIVATIONS | NORMS | COPIES).shortcut()) is not None:
        if shortcut is x.before(COPIES):
            return True
        y = shortcut
    return False


def _is_branch(x: _Value, y: _Value) -> bool:
    """Return whether y is used only in a residual sum, which y = 0 reduces to its shortcut."""
    while len(y.users) == 1 and y.users[0].operation in KEEP_ZERO:
        y = y.users[0]
    shortcut = y.users[0].shortcut() if len(y.users) == 1 else None
    return shortcut is not None and x.depends_on(shortcut)


def _is_stack(name: str, kinds: Blocks) -> bool:
    """Return whether a module holds other blocks, or a numbered list of branches."""
    inner = [other for other in kinds if _inside(other, name)]
    outermost = [other for other in inner if not any(_inside(other, o) for o in inner)]
    numbered = sum(other.rpartition(".")[2].isdigit() for other in outermost)
    return numbered > 1 or any(kinds[other] == "block" for other in inner)


def _inside(name: str, outer: str) -> bool:
    return name.startswith(f"{outer}.") if outer else bool(name)


def _is_invertible(module: nn.Module) -> bool:
    forward = getattr(module, "forward", None)
    arguments = signature_of(forward).parameters if inspect.ismethod(forward) else ()
    return any(callable(getattr(module, name, None)) or name in arguments for name in INVERSES)


@contextmanager
def _replaced(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    before = vars(module).get("forward")
    vars(module)["forward"] = forward
    try:
        yield
    finally:
        del vars(module)["forward"]
        if before is not None:
            vars(module)["forward"] = before
