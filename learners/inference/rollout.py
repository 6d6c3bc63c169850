"""Let an exported model advance a state by feeding it its own output (`Surrogate.rollout`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.components.field_memory import RecurrentMemory
from learners.inference.fill_values import as_tensor, tensor_without_fills
from learners.inference.parameters import ParameterInputs, device_of
from workflow.data.contract.description import DataContract, Interval
from workflow.data.windows.rollout import Rollout
from workflow.data.windows.steps import INPUT, MESH, POSITIONS, TARGET
from workflow.errors import DataError

NEXT_STEP = "transforms.fields:NextStep"
COMPARED_EVERY = 8  # steps, if only the model's own output is new


def input_frames(about: Mapping[str, Any]) -> int:
    """Return how many frames of its target a model's input begins with, from its header."""
    return int(about.get("history", (about.get("normaliser") or {}).get("history", 0)))


def roll_out(
    predict: Callable[[Mapping[str, Any], bool], Mapping[str, Any]],
    about: Mapping[str, Any],
    state: Any,
    steps: int,
    *,
    given: Any,
    parameters: Mapping[str, Any],
    time_s: Any,
    mesh: Mapping[str, Any] | None = None,
    channels: int | None = None,
    axes: int = 3,
    memory: RecurrentMemory | None = None,
) -> Any:
    """Return the next `steps` frames; see `Surrogate.rollout`. `channels`, `axes`: of an input.

    If any value is a tensor, so are the result and the arguments of `predict`. That also gets
    whether to compare them with the training data.
    """
    mesh = mesh or {}
    device = device_of(state, given, *parameters.values(), time_s, *mesh.values())
    state = as_tensor(state).to(device)
    history = input_frames(about)
    window = next((spec for spec in about.get("transforms", ()) if spec["use"] == NEXT_STEP), None)
    if not history or window is None:
        raise DataError("rollout needs a model whose input is its own earlier output: NextStep.")
    lacks_axis = state.ndim < axes
    if steps < 1 or lacks_axis or state.shape[1] % history:
        raise DataError(
            "rollout needs at least one step and a state (samples, "
            f"{history} x channels, *grid), got {steps} steps and shape {tuple(state.shape)}."
            + " Add the missing axes, as in state[None]."
            * lacks_axis
        )
    if (given is None) == bool(window["given"]):
        raise DataError(f"rollout: `given` must hold the fields {window['given']}, and no others.")
    shape = (len(state), steps)
    grid = tuple(state.shape[2:])
    fields = [] if given is None else [_given_fields(as_tensor(given).to(device), shape, grid)]
    contract = DataContract.from_stored(about)
    inputs = ParameterInputs(about)
    values = {n: _by_step(n, as_tensor(v), shape) for n, v in parameters.items() if inputs.takes(n)}
    times_s = _times(time_s, contract.step, window, shape) if inputs.takes_time else None
    if memory:
        _check_state(state, history, len(memory.means))
        state = tensor_without_fills(state, contract.fill_values, about, fields=state.shape[1])
    graph = _mesh_arrays(about, mesh, len(state), grid)
    rollout: Any = Rollout(state, history, memory)
    is_forced = bool(fields or values or inputs.takes_time)
    outputs = []
    for step in range(steps):
        arrays = {INPUT: rollout.next_input(*(field[:, step] for field in fields)), **graph}
        now = {name: column[:, step] for name, column in values.items()}
        time_now_s = None if times_s is None else times_s[:, step]
        arrays = inputs.complete(arrays, {**parameters, **now}, time_now_s)
        if channels not in (None, arrays[INPUT].shape[1]):
            raise DataError(
                f"rollout: the model takes {channels} channels, but gets {arrays[INPUT].shape[1]}, "
                f"of which the state has {state.shape[1]}. It needs {history} frame(s) of "
                f"{window['records']}, and the given fields {window['given']}."
            )
        taken = {n: a if device else a.numpy() for n, a in arrays.items() if n in about["arrays"]}
        is_compared = is_forced or step % COMPARED_EVERY == 0 or step == steps - 1
        output = as_tensor(predict(taken, is_compared)[TARGET])
        _check_state(state, history, output.shape[1])
        rollout.advance(output)
        outputs.append(output)
    frames = torch.stack(outputs, dim=1)
    return frames if device else frames.numpy()


def _mesh_arrays(
    about: Mapping[str, Any], mesh: Mapping[str, Any], samples: int, grid: tuple[int, ...]
) -> dict[str, Tensor]:
    """Return the positions and edges that the model takes, with an axis of samples."""
    needed = [name for name in MESH if name in about["arrays"]]
    if not set(needed) <= mesh.keys() or (mesh and not needed):
        raise DataError(f"rollout: `mesh` must have the arrays {needed}, got {sorted(mesh)}.")
    arrays = {name: as_tensor(mesh[name]) for name in needed}
    for name, array in arrays.items():
        if array.ndim < 2 or array.shape[:-2] not in ((), (1,), (samples,)):
            raise DataError(f"rollout: '{name}' cannot have the shape {tuple(array.shape)}.")
        fits = array.shape[-1:] == grid if name == POSITIONS else array.max() < grid[-1]
        if not fits:
            raise DataError(f"rollout: '{name}' does not fit a state with {grid[-1]} nodes.")
    return {name: a.expand(samples, -1, -1).contiguous() for name, a in arrays.items()}


def _check_state(state: Tensor, history: int, channels: int) -> None:
    if state.shape[1] != history * channels:
        raise DataError(
            f"rollout: the state must have {history} x {channels} channels, got {state.shape[1]}."
        )


def _given_fields(given: Tensor, shape: tuple[int, int], grid: tuple[int, ...]) -> Tensor:
    """Return the given fields as (samples, steps, channels, *grid)."""
    if given.ndim <= len(grid) or given.shape[-len(grid) :] != grid:
        raise DataError(
            f"rollout: `given` must have channels on the state's grid {grid}, got shape "
            f"{tuple(given.shape)}."
        )
    channels = given.shape[-len(grid) - 1]
    return _by_step("given", given, (*shape, channels, *grid))


def _times(
    time_s: Any, step: Interval | None, window: Mapping[str, Any], shape: tuple[int, int]
) -> Tensor:
    """Return the time at the end of each step, (samples, steps)."""
    if time_s is None:
        raise DataError("The model takes the time, so rollout needs time_s.")
    times_s = _by_step("time_s", as_tensor(time_s).double(), shape)
    if np.shape(time_s)[1:] == shape[1:]:
        return times_s
    if np.ndim(time_s) > 1 or not step or window.get("tolerance", 0) is None:
        raise DataError(
            f"rollout needs time_s at the end of each step, with shape {shape}. The initial time, "
            "a number or (samples,), is enough only for a model with a fixed time step."
        )
    step_s = window["stride"] * (window.get("interval_s") or step[1])
    return times_s + torch.from_numpy(step_s * np.arange(1.0, shape[1] + 1)).to(times_s.device)


def _by_step(name: str, values: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Broadcast a number, or values with an axis of samples and perhaps of steps, to `shape`."""
    try:
        return (values[:, None] if values.ndim == len(shape) - 1 else values).broadcast_to(shape)
    except RuntimeError:
        raise DataError(
            f"rollout: '{name}' must have shape {(shape[0], *shape[2:])}, with one entry for each "
            f"sample, or {shape}, with one for each sample and step; got {tuple(values.shape)}."
        ) from None
