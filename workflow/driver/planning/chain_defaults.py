"""Adapt the config and the model to the transforms, as by a default normaliser for fields."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from transforms.augmentation import Augmenter
from transforms.fields import autoregressive_stage
from transforms.tables import has_table, input_frames
from workflow.config.loader import Config
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.abilities.model_abilities import HasTraits, ModelAttributes
from workflow.data.abilities.transform_abilities import (
    HasDefaults,
    Sampler,
    SamplesBatches,
    SharesScale,
    TakesOwnOutput,
    supports,
)
from workflow.data.arrays.stored import LARGE_BYTES
from workflow.data.protocols import Normaliser, Transform
from workflow.data.windows import TimeWindows
from workflow.driver.planning.adapters import build_augmentation
from workflow.driver.planning.pretrained import with_fields, with_scaling
from workflow.driver.planning.source_schema import SourceSchema
from workflow.errors import ConfigError
from workflow.ingest import chain as chains

SMALL_PREFETCH = 32  # iterations
OF_TABLES = "noise", "relative_noise", "bounds", "sums", "predict_change"


def with_chain_defaults(config: Config, chain: Sequence[Transform]) -> Config:
    """Return the config with the stages' `defaults` for the keys that the user left out.

    Raises:
        ConfigError: Every time window would contain a validation frame.
    """
    validation = config.validation
    layout = config.source.layout
    has_members = config.source.ensemble or (layout and layout.has_trajectories)
    holds_out_frames = not has_members and not validation.data
    if validation.data:
        config = _with_default(config, "validation", "evaluate_samples", validation.max_samples)
    for stage in chain:
        if not supports(stage, HasDefaults):
            continue
        for key, value in stage.defaults(chain).items():
            section, field = key.split(".")
            if section != "validation" or holds_out_frames:
                config = _with_default(config, section, field, value)
    if config.source.tile_count == 1 and not chains.history_length(chain):  # the readers take turns
        config = _with_default(config, "transforms", "assignment", "RoundRobin")
    windows = chains.time_windows(chain)
    if windows is not None and holds_out_frames:
        _check_validation_period(windows, config.validation.every)
    return config


def with_source_defaults(config: Config, schema: SourceSchema) -> Config:
    """Let one actor read files whose iterations are one small box, many of them in each call.

    Several actors would each need a call for every iteration, which costs more than its transforms.
    """
    is_small = schema.file_bytes is not None and schema.file_bytes < LARGE_BYTES
    if not is_small or schema.boxes != 1 or config.source.secondary_streams or config.faults:
        return config
    config = _with_default(config, "transforms", "count", 1)
    return _with_default(config, "transforms", "prefetch", SMALL_PREFETCH)


def _with_default(config: Config, section_name: str, field: str, value: Any) -> Config:
    section = getattr(config, section_name)
    given = getattr(section, field)
    if field == "normaliser" and given and "use" not in given:  # settings of the default one
        value = value | given
    elif field in section.model_fields_set and given != {}:
        return config
    return config.model_copy(update={section_name: section.model_copy(update={field: value})})


def _check_validation_period(windows: TimeWindows, every: int) -> None:
    phases = {i * windows.stride % every for i in range(windows.length)}  # of a window's frames
    if len(phases) == every:
        raise ConfigError(
            f"validation.every is {every}, so each time window of {windows.length} frames would "
            f"contain a validation frame and none could be trained on. Set it above "
            f"{windows.length}, or remove it."
        )


def build_model(config: Config, chain: Sequence[Transform]) -> Any:
    """Build the model, and pass it the number of input frames if it takes its own output.

    Raises:
        ConfigError: Its options need another chain.
    """
    model = _with_frames(plugins.build(config.learners.model, "learners.model"), chain)
    return with_scaling(model, (config.transforms.normaliser or {}).get("scaling"))


def _with_frames(model: Any, chain: Sequence[Transform]) -> Any:
    if not dataclasses.is_dataclass(model) or isinstance(model, type):
        return model
    fields: dict[str, Any] = {
        f.name: getattr(model, f.name) for f in dataclasses.fields(model) if f.init
    }
    if "model" in fields:  # it wraps another
        inner = _with_frames(fields["model"], chain)
        return model if inner is fields["model"] else dataclasses.replace(model, model=inner)
    if "input_frames" not in fields:
        return model
    window = autoregressive_stage(chain)
    options = (
        "noise",
        "relative_noise",
        "free_rollout",
        "damping",
        "conserved",
        "bounds",
        "sums",
        "predict_change",
        "pushforward",
        "segment",
        "memory",
    )
    used = [name for name in options if fields.get(name)]
    if has_table(chain):
        for name in (name for name in used if name not in OF_TABLES):
            raise ConfigError(f"learners.model.{name} needs outputs in time, and not a Table.")
    elif used and window is None:
        raise ConfigError(
            f"learners.model.{used[0]} needs the frames of transforms.fields:NextStep, and no "
            "later transform that changes what they mean."
        )
    if window and fields.get("pushforward") and window.unroll < 2:
        raise ConfigError("learners.model.pushforward needs NextStep with an unroll of 2 or more.")
    if window and fields.get("segment") and fields["segment"] > window.unroll:
        raise ConfigError(f"learners.model.segment exceeds NextStep's unroll of {window.unroll}.")
    if window and fields.get("memory") and fields["memory"] + 1 >= window.history:
        raise ConfigError(
            f"learners.model.memory of {fields['memory']} needs NextStep with a history of at "
            f"least {fields['memory'] + 2}. A shorter one is better passed as it is."
        )
    frames = input_frames(chain) if used or (window and window.unrolls) else 0
    if fields.get("predict_change"):
        traits = ModelAttributes(model).traits
        may_be_wrapped = traits.adds_input and traits.reach is None
        model = with_fields(model, inner_changes=True) if may_be_wrapped else model
    return dataclasses.replace(model, input_frames=frames)


def check_rollouts(
    config: Config, model: Any, normaliser: Normaliser | None, chain: Sequence[Transform]
) -> None:
    """Raise ConfigError if a model that takes its own output cannot be trained with this config."""
    windows = chains.time_windows(chain)
    if windows is None:
        return
    unrolls = max(windows.length, windows.validation_length) > windows.history + 1
    takes_own_output = supports(model, TakesOwnOutput) and model.input_frames
    if not (unrolls or takes_own_output):
        return
    what = "unroll, memory, noise and predict_change"
    history = normaliser.history if supports(normaliser, SharesScale) else 0
    frames = windows.history or input_frames(chain)
    if normaliser is not None and history != frames:
        raise ConfigError(
            f"transforms.normaliser: {what} need one scale for input and target. Remove the key, "
            f"or use ChannelNormaliser with history: {frames}."
        )
    if ModelAttributes(model).conserved and chains.has_mesh(chain):
        raise ConfigError("learners.model.conserved needs a grid, whose cells have one size.")
    if config.learners.stages is not None:
        raise ConfigError(f"learners.stages cannot be combined with {what}.")


def build_sampler(
    config: Config, model: Any, normaliser: Normaliser | None, chain: Sequence[Transform]
) -> Sampler | None:
    """Return what replay builds batches with, if not whole samples. Raises ConfigError."""
    stages = (stage for stage in chain if supports(stage, SamplesBatches))
    sampler = next(filter(None, (stage.batch_sampler(model, normaliser) for stage in stages)), None)
    what = "Graph.seeds"
    if sampler is not None and config.learners.stages is not None:
        raise ConfigError("learners.stages cannot be combined with Graph.seeds.")
    if config.replay.augment:
        if sampler is not None or ragged.collates(model):
            raise ConfigError("replay.augment cannot be combined with Graph.seeds or collate.")
        what = "replay.augment"
        windows = chains.time_windows(chain)
        skips_rims = supports(model, HasTraits) and config.learners.stages is None
        sampler = Augmenter(
            build_augmentation(config, chain),
            normaliser=normaliser,
            history=windows.history if windows else 0,
            meshes=chains.has_mesh(chain),
            traits=model.traits() if skips_rims else None,
            repeated=ModelAttributes(model).repeated or (),
            has_states=autoregressive_stage(chain) is not None,
        )
    shard = plugins.load(config.replay.use, "replay.use") if sampler else None
    if shard and "sampler" not in (plugins.parameters_of(shard) or ()):
        raise ConfigError(f"{what} needs a replay.use that has the argument 'sampler'.")
    return sampler
