"""How far a sample is from the training data: the root mean square of its normalised values."""

from __future__ import annotations

import math

import numpy as np

from learners.inference.fill_values import without_fills
from learners.inference.rollout import input_frames
from learners.inference.trained import TrainedModel
from workflow.data.arrays import scratch
from workflow.data.contract import Difference, extremes
from workflow.data.types import Array
from workflow.data.windows.steps import INPUT, TARGET
from workflow.errors import CheckpointError

USUAL_NOVELTY = 2.0  # standard deviations of the training data that are no anomaly
FAR_NOVELTY = 4.0  # from which a call warns
MARGIN = 0.25  # of the range of the training data, by which a value may exceed it
MAX_CELLS = 1024  # of a sample, that a call examines
TOPIC = "novelty"


def standardised(trained: TrainedModel, name: str, batch: Array, *, is_cloud: bool) -> Array:
    """Scale an array (samples, ...) by the normaliser, or else by the model's examples."""
    if trained.normaliser is not None:
        return trained.normalised(name, batch)
    return _scaled_by_examples(trained, name, batch, is_cloud=is_cloud)


def _scaled_by_examples(trained: TrainedModel, name: str, batch: Array, *, is_cloud: bool) -> Array:
    examples = trained.examples.get(name)
    if examples is None or not len(examples):
        return batch
    axes = (0, 1) if is_cloud else None
    mean, std = np.nanmean(examples, axes, np.float64), np.nanstd(examples, axes, np.float64)
    return np.asarray((batch - mean) / np.where(std > 0, std, 1), np.float32)


def root_mean_square(array: Array, *, masks: bool) -> float:
    """Return that of all values. With `masks`, NaN is left out."""
    squares, count = 0.0, 0
    for values in (array[block] for block in scratch.blocks(array)):
        cells = values[~np.isnan(values)] if masks else values.reshape(-1)
        squares += np.einsum("i,i->", cells, cells, dtype=np.float64)
        count += cells.size
    return math.sqrt(squares / count) if count else math.nan


class NoveltyCheck:
    """Recognises input fields that are far outside the training data.

    A rare phase of the training data can have a high score itself. So a state also needs values
    beyond those of the training, where these are known.
    """

    def __init__(self, trained: TrainedModel) -> None:
        self._trained = trained
        contract = trained.contract
        known = extremes.from_header(trained.about)
        self._frames = input_frames(trained.about)
        self._extremes = extremes.by_channel(known, contract, TARGET if self._frames else INPUT)
        if self._extremes is not None and self._frames:
            self._extremes = np.tile(self._extremes, self._frames)
        # Parameters have a check of their own, and given fields would dilute the score of a state.
        example = trained.examples.get(TARGET)
        self._state = slice(None)
        if self._frames:
            channels = len(contract.channels([TARGET])) if example is None else example.shape[1]
            self._state = slice(self._frames * channels)
        self._by_channel = f"{INPUT}/axes" in trained.moments
        has_examples = len(trained.examples.get(INPUT, ())) > 0
        try:
            has_normaliser = trained.normaliser is not None
        except CheckpointError:  # an ONNX file also predicts without the code of its normaliser
            has_normaliser = False
        self._scale = standardised if has_normaliser else _scaled_by_examples
        self.is_possible = has_normaliser or has_examples

    def thinned(self, shape: tuple[int, ...]) -> tuple[slice, ...]:
        """Return the index of the cells to examine, in inputs (samples, channels, *grid)."""
        grid = shape[2:]
        if not self._by_channel or math.prod(grid) <= MAX_CELLS:
            return (slice(None),)
        stride = math.ceil((math.prod(grid) / MAX_CELLS) ** (1 / len(grid))) | 1
        return slice(None), slice(None), *[slice(None, None, stride)] * len(grid)

    @np.errstate(all="ignore")
    def difference(self, inputs: Array) -> Difference | None:
        """Describe the most novel of some inputs, if it is far outside."""
        trained = self._trained
        if self._is_within_extremes(inputs[:, self._state]):
            return None
        fills = trained.contract.fill_values
        inputs = without_fills(inputs, fills, trained.about, fields=self._state.stop or 0)
        scaled = self._scale(trained, INPUT, inputs.copy(), is_cloud=False)
        scores = [
            root_mean_square(normal[self._state], masks=True)
            for state, normal in zip(inputs[:, self._state], scaled, strict=True)
            if not self._is_within_extremes(state[None])
        ]
        novelty = np.fmax.reduce(scores, initial=0)
        if novelty < FAR_NOVELTY:
            return None
        return Difference(
            TOPIC,
            f"The state is far outside the training data: its novelty is {novelty:.3g}, and "
            "theirs about 1",
            "Check its units and the order of its channels. In a rollout, the model may have "
            "diverged.",
        )

    def _is_within_extremes(self, states: Array) -> bool:
        if self._extremes is None or self._extremes.shape[1] != states.shape[1]:
            return False
        low, high = self._extremes[..., None]
        rows = states.reshape(*states.shape[:2], -1)
        margin = MARGIN * (high - low)
        return not ((rows < low - margin) | (rows > high + margin)).any()
