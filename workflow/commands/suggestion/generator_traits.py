"""What the first outputs of a generator show: whether it has a grid, and what its arguments do."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from workflow.data.types import Array

SHORTEST_FIELD = 4  # cells
CONTRAST, CONTRAST_SHARE = 10.0, 0.25  # between neighbouring entries of a state, in so many pairs
UNIFORM = 1e-6  # the relative variation of a shift or a factor that is the same in all cells
EQUAL = 1e-3  # the relative difference between an argument and the number that it sets

Arrays = Mapping[str, Array]
LATER = ast.For | ast.While | ast.FunctionDef | ast.Lambda  # code that may run after the start


def is_state_vector(peaks: Array) -> bool:
    """Return whether an array lists quantities, and not cells, given its largest magnitudes."""
    if peaks.ndim != 1:
        return False
    if len(peaks) < SHORTEST_FIELD:
        return True
    with np.errstate(all="ignore"):
        steps = np.diff(np.log(np.maximum(peaks, np.finfo(float).tiny)))
    rises, falls = (np.mean(sign * steps > np.log(CONTRAST)) for sign in (1, -1))
    turns = np.count_nonzero(np.diff(np.sign(steps[abs(steps) > np.log(CONTRAST)])))
    return bool(rises + falls >= CONTRAST_SHARE and turns > 1)  # a narrow pulse has one turn


def is_read_later(function: Callable[..., Any], name: str) -> bool:
    """Return whether a function may read an argument in a loop, or in a function of its own."""
    try:
        (definition,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    except OSError, SyntaxError, TypeError, ValueError:
        return True
    blocks = (node for node in ast.walk(definition) if isinstance(node, LATER))
    bodies = (node.body for node in blocks if node is not definition)
    statements = (one for body in bodies for one in (body if isinstance(body, list) else [body]))
    nodes = (node for statement in statements for node in ast.walk(statement))
    return any(isinstance(node, ast.Name) and node.id == name for node in nodes)


def sets_start(first: Arrays, changed: Arrays, value: float, *, is_table: bool) -> bool:
    """Return whether another `value` of an argument has set the first output directly.

    A coefficient also changes that output, if the simulation has run before it. It does not shift
    or scale all cells alike, however, and does not appear as a number of the state.
    """
    if any(name not in changed or changed[name].shape != one.shape for name, one in first.items()):
        return False
    pairs = [(one, changed[name]) for name, one in first.items()]
    pairs = [(a, b) for a, b in pairs if not np.array_equal(a, b, equal_nan=True)]
    if is_table or not pairs:
        return bool(pairs)
    if all(a.size == 1 for a, _ in pairs):
        return any(np.isclose(b.item(), value, rtol=EQUAL, atol=0) for _, b in pairs)
    return all(_is_shifted_or_scaled(a.astype(float), b.astype(float)) for a, b in pairs)


def _is_shifted_or_scaled(first: Array, changed: Array) -> bool:
    first, changed = (np.nan_to_num(values) for values in (first, changed))
    factor = np.vdot(first, changed) / np.maximum(np.vdot(first, first), np.finfo(float).tiny)
    residual = np.minimum(np.ptp(changed - first), abs(changed - factor * first).max())
    return bool(
        residual <= UNIFORM * abs(changed).max() and residual < abs(changed - first).max() / 100
    )
