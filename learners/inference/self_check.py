"""A small input and its output, by which a loaded model shows that it is the trained one.

Both are computed on the CPU, on a copy of the network. A large field is cut to a corner, and a
large array is rebuilt from a few of its values, so that the check takes a few kilobytes. A network
that is too slow for a CPU is checked only up to the layer that a budget of work allows. Where
the check is partial or missing, the definitions of the user's code are compared as well.
"""

from __future__ import annotations

import base64
import logging
import math
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from learners.networks import (
    build_network,
    for_inference,
    infer,
    loss_terms,
    model_tensors,
    on_cpu,
    without_autocast,
)
from learners.state.snapshots import with_weights
from learners.supervised import Supervised
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.model_abilities import Predicts, supports
from workflow.data.module_copy import copy_network
from workflow.data.protocols import SELF_CHECK
from workflow.data.types import Array
from workflow.errors import ChangedCode, CheckpointError
from workflow.state import plugin_code
from workflow.system.global_state import GlobalState
from workflow.system.tracebacks import describe_error

log = logging.getLogger(__name__)

VERSION = 2  # is computed without autocast, and may end at a layer
LAYER = "layer:"  # begins the name of such an output
FINAL_WORK, PERIODIC_WORK = 2**37, 2**31  # multiplications; some seconds, and a tenth of one
KEPT_VALUES = 251  # of an array; a prime, so that the repetition follows no axis
LARGE_VALUES, CORNER = 2**15, 32  # a larger field is cut to so many cells along each axis
MAX_VALUES = 2**24  # of an input that cannot be cut
TOLERANCE, HALF_TOLERANCE = 1e-4, 3e-2  # of the output's RMS, in float32 and with autocast

Encoded = dict[str, dict[str, Any]]  # "shape", "dtype" and base64 "values" of each array


class _NetworkReturned(BaseException):
    """Ends a computation at the network's first output. No handler of a model's catches it."""


def condense(batch: Mapping[str, Array]) -> list[Encoded]:
    """Return the inputs to try for a normalised batch, the smallest first."""
    if ragged.is_ragged(batch):
        return [_encoded(ragged.join(ragged.split(batch)[:1]))]
    first = {name: array[:1] for name, array in batch.items()}
    grids = [a.shape[2:] for a in without_context(first).values() if a.size > LARGE_VALUES]
    grid = min(grids, key=len, default=())
    if len(grid) < 2:  # the nodes of a mesh cannot be cut
        return [_encoded(first)]
    corner: Any = (..., *[slice(CORNER)] * len(grid))
    cut = {name: a[corner] if a.shape[-len(grid) :] == grid else a for name, a in first.items()}
    return [_encoded(cut), _encoded(first)]


def is_large(given: Encoded) -> bool:
    """Return whether an input has a whole large field."""
    shapes = (array["shape"] for array in given.values())
    return any(math.prod(s) > LARGE_VALUES and max(s[2:] or s) > CORNER for s in shapes)


def record(
    model: Any,
    make_copy: Callable[[], nn.Module],
    inputs: list[Encoded],
    work: float = FINAL_WORK,
) -> dict[str, Any]:
    """Return the entry of a checkpoint for copies of a network, or {} if no input can be used."""
    model = without_autocast(model)  # bfloat16 can take eight times as long on a CPU
    for given in inputs:
        try:
            outputs = _outputs(model, make_copy(), given, lambda _, done: done > work)
        except Exception as e:  # such as a network for one grid, or with kernels only for GPUs
            log.info("The model cannot check itself on an input: %s", describe_error(e))
        else:
            return {SELF_CHECK: {"version": VERSION, "input": given, "output": _encoded(outputs)}}
    return {}


def verify(model: Any, network: nn.Module | None, facts: Mapping[str, Any], where: object) -> None:
    """Raise ChangedCode unless a model and its transforms are those of a checkpoint or export."""
    verify_model(model, network, facts, where)
    plugin_code.verify_definitions(facts, plugin_code.TRANSFORMS)


def verify_model(
    model: Any, network: nn.Module | None, facts: Mapping[str, Any], where: object
) -> None:
    """Raise ChangedCode if a model has changed. Without a network, only its code is compared."""
    what = None if network is None else difference(model, network, facts)
    if what:
        changed = ", ".join(map(str, plugin_code.changed_files(facts)))
        cause = (
            f"{changed} has changed. {plugin_code.RESTORE}"
            if changed
            else "Its constructor may draw constants that no seed fixes, which belong in buffers, "
            "or a library has changed."
        )
        raise ChangedCode(f"{where}: the model {what}, so its results are wrong. {cause}")
    if what is None:
        plugin_code.verify_definitions(facts, plugin_code.MODEL)


def difference(model: Any, network: nn.Module, facts: Mapping[str, Any]) -> str | None:
    """Say how a network fails its check. Return "" if all of it passes, and None if unknown."""
    check = facts.get(SELF_CHECK)
    if not isinstance(check, Mapping) or check.get("version") not in (1, VERSION):
        return None
    if check["version"] > 1:
        model = without_autocast(model)

    def is_last(name: str, work: int) -> bool:
        return name in check["output"]

    def distance(known: Encoded | None = None) -> float:
        outputs = (
            _outputs(model, copy_network(network), check["input"], is_last) for _ in range(2)
        )
        return _distance(known or _encoded(next(outputs)), _encoded(next(outputs)))

    tolerance = HALF_TOLERANCE if getattr(model, "autocast", None) else TOLERANCE
    try:
        off = distance(check["output"])
        if off <= tolerance:
            return None if any(name.startswith(LAYER) for name in check["output"]) else ""
        if distance() > tolerance:  # its draws cannot be seeded
            return None
    except Exception as e:  # the user's code can raise anything
        return f"fails on an input that it took in its training ({describe_error(e)})"
    return f"gives another output than in its training, by {100 * off:.3g} %"


def verify_weights(
    model: Any, state: Mapping[str, Array], facts: Mapping[str, Any], where: object
) -> None:
    """Build a model on the CPU and `verify` it. Whoever loads unsuitable weights reports them."""
    if SELF_CHECK not in facts:
        verify(model, None, facts, where)
        return
    model = on_cpu(model)
    try:
        network = with_weights(build_network(model, facts["seed"]), state)
    except CheckpointError:
        return
    verify(model, network, facts, where)


def _outputs(
    model: Any, network: nn.Module, given: Encoded, is_last: Callable[[str, int], bool]
) -> dict[str, Array]:
    """Return a network's own first output and any predictions, or else the loss terms.

    `is_last` gets the name of each layer as that first returns, and the multiplications so far. If
    it accepts them, the layer's output takes their place.
    """
    if sum(math.prod(array["shape"]) for array in given.values()) > MAX_VALUES:
        raise ValueError("it is too large")
    model, network = on_cpu(model), for_inference(network.cpu())
    arrays = {name: np.resize(_values(array), array["shape"]) for name, array in given.items()}
    tensors = model_tensors(model, arrays, where="self-check", device=torch.device("cpu"), step=0)
    outputs: dict[str, Any] = {}

    returned: set[str] = set()
    work = 0

    def keep(name: str, module: nn.Module, inputs: object, output: object) -> None:
        nonlocal work
        is_first_call = name not in returned
        returned.add(name)
        if not isinstance(output, Tensor):
            return
        if module is network:
            outputs["network"] = output
            raise _NetworkReturned
        weights = (one for one in module.parameters(recurse=False) if one.ndim > 1)
        work += output.numel() * (1 + sum(math.prod(one.shape[1:]) for one in weights))
        if is_first_call and output.is_floating_point() and is_last(name, work):
            outputs[name] = output
            raise _NetworkReturned

    with GlobalState(0).active():
        with ExitStack() as hooks, suppress(_NetworkReturned):
            for path, module in network.named_modules():
                if not isinstance(module, torch.jit.ScriptModule):  # which takes no hooks
                    hooks.enter_context(module.register_forward_hook(partial(keep, LAYER + path)))
            outputs |= infer(lambda: loss_terms(model, network, tensors))
        is_whole = returned.isdisjoint(outputs)
        if is_whole and supports(model, Predicts) and not isinstance(model, Supervised):
            with suppress(Exception):  # it need not take the arrays of several steps
                outputs |= infer(lambda: model.predict(network, tensors))
    return {name: output.detach().float().numpy() for name, output in outputs.items()}


def _encoded(arrays: Mapping[str, Array]) -> Encoded:
    encoded = {}
    for name, array in arrays.items():
        places = np.linspace(0, array.size - 1, min(array.size, KEPT_VALUES)).round().astype(int)
        values = base64.b64encode(array.flat[places].tobytes()).decode()
        encoded[name] = {"shape": [*array.shape], "dtype": array.dtype.str, "values": values}
    return encoded


def _values(array: Mapping[str, Any]) -> Array:
    return np.frombuffer(base64.b64decode(array["values"]), array["dtype"])


def _distance(known: Encoded, found: Encoded) -> float:
    """Return the largest RMS difference of an output, relative to its size."""
    largest = 0.0
    for name in known.keys() & found.keys() or known:
        if name not in found or known[name]["shape"] != found[name]["shape"]:
            return math.inf
        old, new = (np.nan_to_num(_values(each[name])).astype(float) for each in (known, found))
        size = max(np.linalg.norm(old), np.linalg.norm(new))
        largest = max(largest, float(np.linalg.norm(new - old) / size) if size else 0.0)
    return largest
