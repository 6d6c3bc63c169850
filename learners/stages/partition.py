"""Choose where to cut a trace, and find the tensors that cross each cut.

A weight belongs to the first stage that uses it. If a later stage uses it too, it travels there
like an activation, and its gradient returns. Every stage receives the batch itself.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from learners.stages.trace import Trace, Value
from workflow.data.types import Array
from workflow.errors import ConfigError

TENSOR_COST = 0.03  # imbalance that is accepted in order to send one tensor fewer


def crossing(trace: Trace, cut: int) -> list[Value]:
    """Return the values that must be sent if a stage begins with call number `cut`."""
    return [
        value
        for value in trace.values
        if value.calls and value.calls[0] < cut <= value.calls[-1]
        if value.kind != "input" or value.storage in trace.modified
    ]


def bounds(trace: Trace, layers: Sequence[str]) -> list[int]:
    """Return each stage's first call, and the end; raise ConfigError if a cut is impossible."""
    cuts = [0]
    for layer in layers:
        cut = trace.starts.get(layer)
        why = "the forward pass does not use it" if cut is None else _obstacle(trace, cuts[-1], cut)
        if cut is None or why:
            raise ConfigError(f"learners.stages: no stage can begin at layer '{layer}': {why}.")
        cuts.append(cut)
    return [*cuts, len(trace.calls)]


def owners(trace: Trace, layers: Sequence[str]) -> dict[str, int]:
    """Return the stage of each parameter and buffer. The last stage keeps the unused ones."""
    cuts = bounds(trace, layers)[1:-1]
    return {
        value.name: bisect_right(cuts, value.calls[0]) if value.calls else len(cuts)
        for value in trace.values
        if value.kind in ("parameter", "buffer")
    }


def balance(trace: Trace, stages: int) -> list[str]:
    """Return the first layers of all stages but the first, with about equal weights and work."""
    names = {cut: name for name, cut in reversed(trace.starts.items())}  # the outermost
    shares, inside = _shares(trace), {value.name for value in _parameters(trace)}
    penalty = {
        cut: TENSOR_COST * (len(crossing(trace, cut)) + (names[cut] in inside))
        for cut in names
        if not _obstacle(trace, 0, cut)
    }
    # Cuts between the same two layers with parameters are alternatives.
    edges = sorted({value.calls[0] for value in _parameters(trace)})
    gaps = [cuts for a, b in pairwise(edges) if (cuts := [c for c in penalty if a < c <= b])]
    if len(gaps) < stages - 1:
        layers = dict.fromkeys(v.name.rpartition(".")[0] or v.name for v in _parameters(trace))
        raise ConfigError(
            f"learners.stages.count is {stages}, but the model can be split into at most "
            f"{len(gaps) + 1}. Its layers with parameters: {', '.join(map(repr, layers))}."
        )
    chosen = []
    for stage in range(1, stages):
        *_, cut, gap = min(
            (
                max(abs(share[cut] - stage / stages) for share in shares) + penalty[cut],
                -cut,
                cut,
                gap,
            )
            for gap in range(len(gaps) - (stages - 1 - stage))
            for cut in gaps[gap]
        )
        chosen.append(names[cut])
        gaps = gaps[gap + 1 :]
    return chosen


def _parameters(trace: Trace) -> list[Value]:
    return [value for value in trace.values if value.kind == "parameter" and value.calls]


def _shares(trace: Trace) -> list[Array]:
    """Return the fractions of the parameters, and of the multiplications, before each call."""
    sizes, work = np.zeros((2, len(trace.calls) + 1))
    for value in _parameters(trace):
        sizes[value.calls[0]] += math.prod(value.shape)
    for i, call in enumerate(trace.calls):
        fan_in = sum(math.prod(v.shape[1:]) for v in call.reads if v.kind == "parameter")
        work[i] = fan_in * sum(math.prod(v.shape) for v in call.results if v.from_input)
    return [(cost.cumsum() - cost) / cost.sum() for cost in (sizes, work) if cost.any()]


def _obstacle(trace: Trace, previous: int, cut: int) -> str:
    firsts = [value.calls[0] for value in _parameters(trace)]
    if cut < previous:
        return "it runs before the previous layer of split_at"
    if not (any(previous <= i < cut for i in firsts) and any(cut <= i for i in firsts)):
        return "a stage would have no parameters"
    sent = Counter(value.storage for value in crossing(trace, cut))
    for value in trace.values:
        if sent[value.storage] and trace.modified.get(value.storage, -1) >= cut:
            if value.kind == "buffer":
                return f"the buffer '{value.name}' is used before it and updated after it"
            if sent[value.storage] > 1:
                return "two views of one tensor cross the cut, and one is then changed in place"
    return ""
