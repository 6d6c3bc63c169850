"""Adapt a run's transforms to evaluation and inference: one step, no randomness."""

from __future__ import annotations

import logging
import random
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from transforms.fields import Crop, NextStep, Parameters, Patch
from transforms.tables import has_table
from workflow.data.abilities import transform_abilities as abilities
from workflow.data.abilities.model_abilities import given_fields
from workflow.data.abilities.transform_abilities import (
    SelectsBoxes,
    Unrolls,
    WrapsFunction,
    parameter_names,
    species_of,
    supports,
    taken_arrays,
)
from workflow.data.contract import DataContract
from workflow.data.plugins import Call, path_of
from workflow.data.protocols import Transform
from workflow.data.types import Dropped, Frame
from workflow.data.windows import TimeWindows
from workflow.data.windows.period import INTERVAL
from workflow.data.windows.steps import TARGET
from workflow.data.windows.trajectories import Spacing
from workflow.ingest import chain as chains

log = logging.getLogger(__name__)


def for_trained_model(chain: Sequence[Transform]) -> tuple[Transform, ...]:
    """Return those of a run's transforms that prepare a trained model's input."""
    stages: list[Any] = []
    has_fields = bool(chains.field_arrays(chain))
    for stage in chain:
        augments = abilities.augments(stage)
        if supports(stage, Unrolls):
            stages.append(stage.one_step())
        elif augments is None and has_fields and _is_custom(stage):
            stages.append(UnlessRandom(stage))
        elif not augments:
            stages.append(stage)
    return chains.with_field_check(stages)


def with_prescribed(
    chain: Sequence[Transform], kept: Sequence[Mapping[str, Any]]
) -> tuple[Transform, ...]:
    """Let a config's transforms prescribe what the `kept` ones of its checkpoint do."""
    stored = {spec["use"]: spec for spec in kept}
    stages = []
    for stage in chain:
        spec = stored.get(path_of(type(stage)), {})
        if isinstance(stage, NextStep) and spec.get("prescribed_mesh"):
            stage = replace(stage, prescribed_mesh=True)
        if isinstance(stage, Parameters) and stage.names is None and spec.get("names"):
            stage = replace(stage, names=tuple(spec["names"]))
        stages.append(stage)
    return tuple(stages)


def learns_whole_domain(chain: Sequence[Transform], augment: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a model is one of the whole domain, whichever boxes its patches came from.

    Args:
        chain: The transforms of its run.
        augment: The value of `replay.augment`.
    """
    patches = sum(str(spec.get("use")).endswith("fields:Patch") for spec in augment)
    is_of_box = any(isinstance(s, Crop | Patch) or supports(s, SelectsBoxes) for s in chain)
    return patches == 1 and not is_of_box and not chains.has_mesh(chain)


def may_augment(chain: Sequence[Transform]) -> bool:
    """Return whether two samples of one place may be cut or changed differently."""
    return any(_may_augment(stage) for stage in chains.after_window(chain))


def sample_spacing(
    chain: Sequence[Transform],
    windows: TimeWindows | None,
    source: DataContract,
    *,
    augments: bool = False,
) -> Spacing:
    """Return how a chain's samples follow each other. `augments` is for `replay.augment`."""
    if has_table(chain):
        return Spacing(history=1, apart=True, is_table=True)
    if windows is None:
        return Spacing()
    unforced = _is_unforced(chain, windows, source)
    takes_time = any(isinstance(stage, Parameters) and stage.time for stage in chain)
    is_built_in = not any(map(_is_custom, chain))  # a user's stage may compute a forcing
    return Spacing(
        step=windows.step,
        stride=windows.stride,
        history=windows.history,
        apart=augments or may_augment(chain),
        unforced=unforced,
        is_steady=unforced and is_built_in and not takes_time,
        prescribed_mesh=windows.prescribed_mesh,
    )


def _is_unforced(chain: Sequence[Transform], windows: TimeWindows, source: DataContract) -> bool:
    """Return whether the inputs between two samples are known: only the time changes, evenly."""
    used = {record for stage in chain for record in given_fields(stage)}
    for settings in (vars(stage) for stage in chain if isinstance(stage, Parameters)):
        if settings["time"] and windows.step.tolerance is None:
            return False
        names = settings["names"]
        if INTERVAL in (names or ()):
            return False
        used.update(source.parameters or ["unknown"] if names is None else names)
    return not used.intersection(source.varying) if source.components else not used


def _may_augment(stage: Transform) -> bool:
    declared = abilities.augments(stage)
    return _is_custom(stage) if declared is None else declared


def _is_custom(stage: Transform) -> bool:
    """Return whether a stage of a field chain is the user's, so that its effect is unknown."""
    return not abilities.has_fields(stage) and chains.time_windows([stage]) is None


class UnlessRandom:
    """A stage whose result is discarded if it drew random numbers, unless it makes new arrays."""

    def __init__(self, stage: Transform) -> None:
        self._stage = stage
        self._warned = False

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._stage, name)

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        before = _generator_states(rng)
        result = self._stage.apply(frame, rng)
        if _generator_states(rng) == before:
            return result
        if self._stage.makes():
            self._warn_once("but the model needs its arrays, so results depend on its draws.")
            return result
        self._warn_once("so it is left out. If the model needs it, set augments = False on it.")
        return frame

    def _warn_once(self, consequence: str) -> None:
        if self._warned:
            return
        self._warned = True
        name = type(self._stage).__name__
        if supports(self._stage, WrapsFunction) and isinstance(self._stage.function, Call):
            name = self._stage.function.use
        log.warning("The transform %s is random, %s", name, consequence)


def _generator_states(rng: np.random.Generator) -> str:
    """Return the positions of a generator and of the global ones."""
    legacy: Any = np.random.get_state()
    return repr((rng.bit_generator.state, legacy[1][:2], legacy[2:], hash(random.getstate())))


def applicable_stages(chain: Sequence[Transform], frame: Frame) -> list[Transform]:
    """Leave out the stages that make arrays, such as a target, from records that a frame lacks.

    A stage that only modifies the frame is kept, since the model's input would differ without it.
    """
    kept, present = [], _records(frame)
    for stage in chain:
        takes = set(taken_arrays(stage))
        species = species_of(stage)
        if TARGET in stage.makes() and (names := parameter_names([stage])):
            absent = not frame.parameters.keys() >= {*(names[0] or ())}
        elif stage.makes():
            mandatory = chains.missing_records([stage], available=())
            absent = not present >= {*mandatory, *takes}
        else:
            absent = bool((species and species not in present) or (takes and not takes & present))
        if not absent or chains.has_static(stage, frame):
            kept.append(stage)
            present.update(stage.makes())
    return kept


def _records(frame: Frame) -> set[str]:
    return {path.rsplit("/", depth)[0] for path in frame.arrays for depth in range(3)}
