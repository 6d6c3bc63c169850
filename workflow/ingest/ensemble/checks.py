"""Check an ensemble before any member starts."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from workflow.config.ensemble import EnsembleConfig, advice_on_commas, as_number
from workflow.config.loader import Config
from workflow.errors import ConfigError
from workflow.ingest.ensemble.arguments import PARAMETERS, Arguments
from workflow.ingest.ensemble.design import Design
from workflow.ingest.ensemble.members import BUILT_IN, MemberProducer, fill_in
from workflow.ingest.ensemble.steering import build_proposer
from workflow.streams.files.series import detect_engine, series_exists
from workflow.system.process.programs import why_unstartable

CHECKED = 64  # members whose producers are built in advance


def first_member(config: Config) -> MemberProducer | None:
    """Return the producer of member 0, or None if it has none. Raise ConfigError on a mistake."""
    ensemble = config.source.ensemble
    template = config.source.producer
    design = Design(config)
    assert ensemble is not None
    if ensemble.is_steered:
        build_proposer(ensemble)
    arguments = [*ensemble.launcher, *(ensemble.command or ())]
    command = fill_in(arguments, dict.fromkeys(BUILT_IN) | design.member(0).parameters)
    is_foreign = command and command[0] != sys.executable  # a job's launcher is in any container
    if is_foreign and (problem := why_unstartable(command[:1])):
        raise ConfigError(f"source.ensemble: {problem}")
    _check_files(ensemble.files)
    _check_cells(config, ensemble)
    if template is None:
        return None
    for index in range(0, design.size, 1 + design.size // CHECKED):
        member = design.member(index)
        try:
            MemberProducer.of(template, member)
        except ConfigError as e:
            raise ConfigError(f"source.ensemble: member {index}, {member.parameters}: {e}") from e
    first, given = design.member(0), Arguments.of(config)
    producer = MemberProducer.of(template, first)
    return replace(producer, parameters=given.of_member(first), arguments=given)


def _check_cells(config: Config, ensemble: EnsembleConfig) -> None:
    """Refuse a value that is no number, among the numbers of a parameter that a model takes."""
    stages = [spec for spec in config.transforms.chain if spec.get("use") == PARAMETERS]
    for name, values in ensemble.axes.items():
        is_taken = any(name in (spec.get("names") or [name]) for spec in stages)
        if not (is_taken and isinstance(values, list)):
            continue
        bad = [place for place, value in enumerate(values) if as_number(value) is None]
        is_named = any(name in (spec.get("names") or ()) for spec in stages)
        if bad and (is_named or 2 * len(bad) < len(values)):
            owner = "member" if isinstance(ensemble.members, list) else "entry"
            raise ConfigError(
                f"source.ensemble: {owner} {bad[0]} has {name}: {values[bad[0]]!r}, which is no "
                "finite number, but Parameters gives it to the model. Correct that value."
                + advice_on_commas([values[bad[0]]])
            )


def _check_files(members: Sequence[Sequence[str]]) -> None:
    for path in (Path(file) for files in members for file in files):
        engine = detect_engine(path)
        if engine == "sst" or not series_exists(path, engine):
            raise ConfigError(f"source.ensemble.files: there is no finished series at '{path}'.")


def design_settings(config: Config) -> dict[str, Any]:
    """Return the settings that define the members, and so must not change on resume."""
    if (ensemble := config.source.ensemble) is None:
        return {}
    fixed = ensemble.model_dump(mode="json", include={"parameters", "design", "members"})
    fixed |= {"last_output": True} if ensemble.last_output else {}
    if ensemble.files:  # they may move
        fixed["members"] = fixed["members"] or ensemble.size
    return {"source.ensemble": fixed, "held_out.every": config.validation.every}  # the stored key
