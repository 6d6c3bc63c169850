"""The messages between the driver and the learner that runs a config's `callbacks`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from workflow.data.protocols import Normaliser
from workflow.data.types import Array
from workflow.scoring.score_units import EVALUATION_SAMPLES

METHOD = "on_validation"
STOP = "stop"  # the key with which a callback ends the run


@dataclass(frozen=True, kw_only=True)
class CallbackRequest:
    """The first argument of a learner's `run_callbacks`.

    Attributes:
        specs: The config's `callbacks`.
        step: The training step of the weights.
        samples: The arrays of each validation sample, not normalised. They may be stored.
        normaliser: That of the run.
        moments: Its statistics for these weights.
        facts: What a checkpoint's metadata says about the model and its source.
        batch_size: The most samples that the network gets at once.
    """

    specs: Sequence[Mapping[str, Any]]
    step: int
    samples: Sequence[Mapping[str, Array]]
    normaliser: Normaliser | None
    moments: Mapping[str, Array]
    facts: Mapping[str, Any]
    batch_size: int = EVALUATION_SAMPLES


@dataclass
class CallbackResults:
    """What all callbacks have returned.

    Attributes:
        numbers: By name.
        images: PNG files by name.
        errors: Why a callback, or one of its values, failed, by its `use`.
        stop: Why the run should end, or "".
    """

    numbers: dict[str, float] = field(default_factory=dict)
    images: dict[str, bytes] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)
    stop: str = ""
