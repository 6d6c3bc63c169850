"""Let a model with `Graph.prescribed` take a state that has values at the prescribed nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from learners.inference.rollout import NEXT_STEP, input_frames
from workflow.data.contract import DataContract
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import INPUT, PRESCRIBED, TARGET
from workflow.errors import DataError


class _Condition(NamedTuple):
    """The channels of the input for one channel of the target."""

    markers: list[int]
    value: int


class Boundaries:
    """Works on inputs (samples, channels, nodes), in operations that can be traced."""

    def __init__(self, about: Mapping[str, Any], contract: DataContract) -> None:
        specs = about.get("transforms", ())
        rules: Any = next((spec[PRESCRIBED] for spec in specs if spec.get(PRESCRIBED)), {})
        labels, targets = ([one.label for one in contract.channels([n])] for n in (INPUT, TARGET))
        self._history = input_frames(about)
        self._channels = len(targets)
        # The state of a memory has fewer frames than the input that the contract describes.
        trained = next((s.get("history", 1) for s in specs if s["use"] == NEXT_STEP), 0)
        surplus = (trained - self._history) * self._channels
        places = {label: i - surplus for i, label in enumerate(labels)}
        self._conditions: dict[int, _Condition] = {}  # by the target's channel
        self._unmarked: dict[int, str] = {}  # likewise, why the caller must mark the nodes
        for channel, label in enumerate(targets if self._history else ()):
            markers = rules.get(label) or rules.get(label.rpartition("/")[0], ())
            marks = [one.label for one in contract.channels(markers)]
            if marks and places.keys() >= {*marks}:
                value = places[f"{PRESCRIBED} {label}"]
                self._conditions[channel] = _Condition([places[mark] for mark in marks], value)
            elif marks:
                why = f"The model does not get {marks}, so '{label}' must be NaN there."
                self._unmarked[channel] = why

    @property
    def hides_values(self) -> bool:
        """Whether a sample differs from its simulation's state."""
        return bool(self._conditions)

    def check(self, inputs: Tensor) -> None:
        """Raise DataError if nothing shows which nodes are prescribed."""
        for channel, why in self._unmarked.items():
            if not self._latest(inputs)[:, channel].isnan().any():
                raise DataError(why)

    def hidden(self, inputs: Tensor) -> Tensor:
        """Return the input with NaN at the prescribed nodes of its frames, as in training."""
        if not self._conditions:
            return inputs
        is_known, values = self._prescribed(inputs)
        return self._with_frames(inputs, is_known, torch.full_like(values, math.nan))

    def revealed(self, inputs: Tensor) -> Tensor:
        """Return a sample's input with numbers at those nodes, as its simulation had."""
        return self._with_frames(inputs, *self._prescribed(inputs))

    def restored(self, output: Tensor, inputs: Tensor) -> Tensor:
        """Return a prediction with the prescribed values, wherever the input has numbers."""
        for channel in self._unmarked:  # an export cannot raise the error of `check`
            is_valid = ~self._latest(inputs)[:, channel : channel + 1].isnan()
            output = output.masked_fill(is_valid.all(dim=2, keepdim=True), math.nan)
        if not self._conditions:
            return output
        is_known, values = self._prescribed(inputs)
        return torch.where(is_known & ~self._latest(inputs).isnan(), values.type_as(output), output)

    def _latest(self, inputs: Tensor) -> Tensor:
        return latest_frame(inputs, self._history, self._channels)

    def _prescribed(self, inputs: Tensor) -> tuple[Tensor, Tensor]:
        """Return which values of a frame are prescribed, and a frame that has them."""
        known, values = [], []
        for channel in range(self._channels):
            markers, value = self._conditions.get(channel, _Condition([], channel))
            is_known = torch.zeros_like(inputs[:, 0], dtype=torch.bool)
            for marker in markers:
                is_known = is_known | (inputs[:, marker].abs() > 0)
            known.append(is_known)
            values.append(inputs[:, value])
        return torch.stack(known, dim=1), torch.stack(values, dim=1)

    def _with_frames(self, inputs: Tensor, where: Tensor, values: Tensor) -> Tensor:
        frames = [latest_frame(inputs, n + 1, self._channels) for n in range(self._history)]
        given = inputs[:, self._history * self._channels :]
        return torch.cat([*(torch.where(where, values, frame) for frame in frames), given], dim=1)
