"""Module-wise reconstruction error minimisation (MREM, arXiv 2109.15082).

The network is cut into modules. The encoded weights of each module f are trained to minimise

    || f(x) - f_encoded(l * x + (1 - l) * x_encoded) ||^2

where x is its input in the original network and x_encoded that in the encoded one. The teacher
forcing l falls from 1 to 0, so a module learns to correct the errors of those before it. Modules
train independently and exchange weights only between rounds, so the result depends neither on
timing nor on the number of workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from learners.inference.encodings import Encoded, Encoding
from learners.inference.loading import assemble
from learners.inference.methods import call_methods, declared_methods
from learners.inference.surrogate import Surrogate
from learners.networks import infer, seeded_rng
from learners.state.snapshots import WEIGHTS
from workflow.data.types import Array

ROUNDS = 4
MEMORY_BYTES = 2**30  # for the activations that all parts keep
FORCED_SHARE = 0.4  # of the steps, after which teacher forcing has ended
Batch = Mapping[str, Array]
Call = tuple[tuple[Any, ...], dict[str, Any]]  # the arguments of one call of a module


@dataclass(frozen=True)
class Part:
    """A submodule, or the layers `span` of an `nn.Sequential`, and the parameters fitted in it."""

    path: str
    weights: tuple[str, ...]
    span: tuple[int, int] | None = None


def teacher_forcing(step: int, steps: int) -> float:
    """Return the share of the original network's activations in a module's input."""
    return max(1 - step / (FORCED_SHARE * steps), 0.0)


@contextmanager
def one_thread() -> Iterator[None]:
    """Run torch on one thread, which makes sums reproducible and timings comparable."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def partition(surrogate: Surrogate, batch: Batch, names: Sequence[str], count: int) -> list[Part]:
    """Cut the network along its submodules into parts of about 1 / `count` of the weights.

    Parameters that inference never uses inside a module call belong to no part.
    """
    network = surrogate.network
    paths = {m: path for path, m in network.named_modules()}
    hookable = [path for m, path in paths.items() if not isinstance(m, torch.jit.ScriptModule)]
    calls = _record(surrogate, [{name: array[:2] for name, array in batch.items()}], hookable)
    left = {network.get_parameter(name): name for name in names}
    limit, parts = 1.25 * sum(weight.numel() for weight in left) / count, []

    def size(module: nn.Module, recurse: bool = True) -> int:
        return sum(weight.numel() for weight in module.parameters(recurse) if weight in left)

    def repeatable(module: nn.Module) -> bool:
        made = calls.get(paths[module])
        return bool(made) and not any(isinstance(x, torch.Generator) for x in tree_leaves(made))

    def whole(module: nn.Module) -> bool:
        leaf = size(module, recurse=False) or hasattr(module, "parametrizations")
        return repeatable(module) and bool(size(module) <= limit or leaf)

    def add(path: str, module: nn.Module, span: tuple[int, int] | None = None) -> None:
        if weights := tuple(left.pop(w) for w in module.parameters() if w in left):
            parts.append(Part(path, weights, span))

    def visit(module: nn.Module) -> None:
        if whole(module):
            add(paths[module], module)
        elif type(module).forward is nn.Sequential.forward and repeatable(module):
            layers, start = _layers(module), 0
            for i, layer in enumerate(layers):
                if size(layer) and size(layers[start : i + 1]) > limit:
                    add(paths[module], layers[start:i], (start, i))
                    start = i
                    if not whole(layer):
                        visit(layer)
                        start = i + 1
            add(paths[module], layers[start:], (start, len(layers)))
        else:
            for child in module.children():
                visit(child)

    visit(network)
    return parts


def within_memory(
    surrogate: Surrogate, batches: Sequence[Batch], parts: Sequence[Part]
) -> Sequence[Batch]:
    """Return the batches whose two inputs and target per part fit MEMORY_BYTES, or the first."""
    leaves = tree_leaves(list(_inputs(surrogate, batches[:1], parts).values()))
    batch_bytes = 3 * sum(leaf.nbytes for leaf in leaves if isinstance(leaf, Tensor))
    return batches[: max(1, MEMORY_BYTES // max(1, batch_bytes))]


class Reconstructor:
    """An actor that fits some parts of a network.

    Args:
        arrays: The arrays of an export, from which the network is rebuilt.
        about: Its header.
        batches: Calibration samples.
        parts: The parts to fit.
        encoding: The form of the weights.
        steps: Optimizer steps per part, over all rounds.
    """

    def __init__(
        self,
        *,
        arrays: Mapping[str, Array],
        about: Mapping[str, Any],
        batches: Sequence[Batch],
        parts: Sequence[Part],
        encoding: Encoding,
        steps: int,
    ) -> None:
        self._arrays, self._about, self._batches, self._steps = arrays, about, batches, steps
        with one_thread():
            original = assemble(arrays, about, cpu=True)
            original.network.requires_grad_(False)
            inputs = _inputs(original, batches, parts)
            self._fits = {p: _Fit(original.network, p, encoding, inputs[p]) for p in parts}

    def fit(self, index: int, encoded: Mapping[str, Encoded]) -> dict[str, Encoded]:
        """Train round `index`, given all encoded weights so far; return those of the own parts."""
        steps = range(index * self._steps // ROUNDS, (index + 1) * self._steps // ROUNDS)
        found: dict[str, Encoded] = {}
        with one_thread():
            weights = {WEIGHTS + name: weight.decode() for name, weight in encoded.items()}
            current = assemble({**self._arrays, **weights}, self._about, cpu=True)
            for part, inputs in _inputs(current, self._batches, list(self._fits)).items():
                with seeded_rng(index, torch.device("cpu")):
                    found |= self._fits[part].train(inputs, steps, self._steps)
        return found


class _Fit:
    """The optimisation of one part."""

    def __init__(
        self, network: nn.Module, part: Part, encoding: Encoding, inputs: Sequence[Call]
    ) -> None:
        module = network.get_submodule(part.path)
        self._module = _layers(module)[slice(*part.span)] if part.span else module
        local = {weight: name for name, weight in self._module.named_parameters()}
        self._local = {name: local[network.get_parameter(name)] for name in part.weights}
        self._forms = {name: encoding.start(network.get_parameter(name)) for name in part.weights}
        self._initial = {name: form.encoded() for name, form in self._forms.items()}
        self._inputs = inputs
        self._targets = [infer(partial(self._output, {}, call)).detach() for call in inputs]
        groups = [group for form in self._forms.values() for group in form.rates()]
        self._rates = [group["lr"] for group in groups]
        self._optimizer = torch.optim.Adam(groups, eps=1e-12, fused=True)
        self._unit = self._error(self._initial, inputs)  # keeps gradients far above Adam's eps

    def train(self, inputs: Sequence[Call], steps: range, total: int) -> dict[str, Encoded]:
        """Take some of `total` steps; return the fitted weights, or the initial ones if better."""
        if _shapes(inputs) != _shapes(self._inputs):  # the encoded network took other branches
            inputs = self._inputs
        for step in steps if self._unit > 0 else ():
            i = int(torch.randint(len(inputs), ()))
            call = tree_map(partial(_mix, teacher_forcing(step, total)), self._inputs[i], inputs[i])
            with torch.enable_grad():
                output = self._output({name: form() for name, form in self._forms.items()}, call)
                loss = (output - self._targets[i]).square().mean() / self._unit
            if not (loss.requires_grad and loss.isfinite()):
                continue
            torch.autograd.backward(loss)
            for group, rate in zip(self._optimizer.param_groups, self._rates, strict=True):
                group["lr"] = rate * (1 - step / total)
            self._optimizer.step()
            self._optimizer.zero_grad()
        fitted = {name: form.encoded() for name, form in self._forms.items()}
        better = self._error(fitted, inputs) < self._error(self._initial, inputs)
        return fitted if better else self._initial

    def _error(self, encoded: Mapping[str, Encoded], inputs: Sequence[Call]) -> float:
        weights = {name: torch.tensor(weight.decode()) for name, weight in encoded.items()}
        return sum(
            (infer(partial(self._output, weights, call)) - target).square().mean().item()
            for call, target in zip(inputs, self._targets, strict=True)
        ) / len(inputs)

    def _output(self, weights: Mapping[str, Tensor], call: Call) -> Tensor:
        local = {self._local[name]: weight for name, weight in weights.items()}
        results = tree_leaves(torch.func.functional_call(self._module, local, *_copy(call)))
        flat = [result.flatten().float() for result in results if _is_float(result)]
        return torch.cat(flat) if flat else torch.zeros(1)


def _record(
    surrogate: Surrogate, batches: Sequence[Batch], paths: Sequence[str]
) -> dict[str, list[Call]]:
    """Run every inference method, or else the loss, and return the calls of some submodules."""
    model, network = surrogate.model, surrogate.network
    calls: dict[str, list[Call]] = {path: [] for path in paths}

    def note(made: list[Call], _: nn.Module, args: Any, kwargs: Any) -> None:
        made.append(_copy((args, kwargs)))

    methods = declared_methods(model)
    with ExitStack() as stack, seeded_rng(0, torch.device("cpu")):
        for path, made in calls.items():
            register = network.get_submodule(path).register_forward_pre_hook
            stack.enter_context(register(partial(note, made), with_kwargs=True))
        # The fused path of Transformer layers is taken or not depending on where hooks are.
        attention = torch.backends.mha
        stack.callback(attention.set_fastpath_enabled, attention.get_fastpath_enabled())
        attention.set_fastpath_enabled(False)
        for batch in batches:
            if methods:
                infer(partial(call_methods, model, network, surrogate.tensors(batch), methods))
            else:
                surrogate.losses(batch)
    return calls


def _inputs(
    surrogate: Surrogate, batches: Sequence[Batch], parts: Sequence[Part]
) -> dict[Part, list[Call]]:
    calls = _record(surrogate, batches, [part.path for part in parts])
    inputs = {part: calls[part.path] for part in parts}
    for part in parts:
        if part.span:
            before = _layers(surrogate.network.get_submodule(part.path))[: part.span[0]]
            copies = map(_copy, calls[part.path])
            inputs[part] = [((infer(partial(before, *a, **k)),), {}) for a, k in copies]
    return inputs


def _layers(sequential: Any) -> Any:
    """Return a plain `nn.Sequential`, because a subclass cannot always be sliced."""
    return nn.Sequential(*sequential)


def _is_float(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point()


def _mix(share: float, original: Any, encoded: Any) -> Any:
    if not _is_float(original):
        return original
    return torch.where(original.isfinite(), encoded.lerp(original, share), original)  # masks


def _copy(call: Call) -> Call:
    copied: Call = tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), call)
    return copied


def _shapes(calls: Sequence[Call]) -> list[Any]:
    return [getattr(leaf, "shape", None) for leaf in tree_leaves(calls)]
