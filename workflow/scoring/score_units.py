"""What validation tells a learner about the arrays that it is to score.

A network works in the units of its own statistics, which move with the training data. Its
validation loss is taken in units that follow from the validation samples alone; see
`workflow.training.validation.score_scale`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from workflow.data.types import Array

EVALUATION_SAMPLES = 32  # that a learner gathers at once, which bounds its memory


class Conversion(NamedTuple):
    """Takes the normalised values of one model step to `values * factor + shift`.

    Attributes:
        factor: It broadcasts against (samples, ...), as does `shift`.
        frames: The number of frames at the start of the input that are in the same units.
    """

    factor: Array
    shift: Array
    frames: int = 0


Units = Mapping[str, Conversion]  # by array; any other keeps its units


@dataclass(kw_only=True)
class Scoring:
    """How to score some samples.

    Attributes:
        batch_size: The most samples that the network gets at once.
        draw: Numbers the predictions that must not share their random numbers.
        units: Those of the loss.
        window_units: Those of the samples' own window, if it is one of several.
        window_loss: The learner sets this to the total loss in `window_units`, or else in `units`.
            It stays None if the model cannot convert its loss.
        as_trained: If it is a dict, the learner adds the loss terms in the units of training.
    """

    batch_size: int = EVALUATION_SAMPLES
    draw: int = 0
    units: Units = field(default_factory=dict)
    window_units: Units | None = None
    window_loss: float | None = None
    as_trained: dict[str, float] | None = None


class ValidationArrays(dict[str, Array]):
    """Normalised arrays (samples, ...) with their `scoring`, which a learner plug-in may ignore."""

    def __init__(self, arrays: Mapping[str, Array], scoring: Scoring) -> None:
        super().__init__(arrays)
        self.scoring = scoring


def scoring_of(arrays: Mapping[str, Array]) -> Scoring:
    """Return how to score any arrays."""
    return arrays.scoring if isinstance(arrays, ValidationArrays) else Scoring()
