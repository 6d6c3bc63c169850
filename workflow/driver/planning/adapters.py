"""Wrap the plain functions and torch classes that a config names as plug-ins."""

from __future__ import annotations

import dataclasses
import inspect
import json
from collections.abc import Callable, Sequence
from typing import Any

from transforms.context import AddContext
from workflow.config.loader import Config
from workflow.config.schema import LearnersConfig
from workflow.config.section import PlugIn
from workflow.data import plugins, saved_objects
from workflow.data.abilities import ragged
from workflow.data.abilities.model_abilities import wants_context
from workflow.data.abilities.transform_abilities import AdaptsToRanges, augments, supports
from workflow.data.protocols import Transform
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.system.commands import FROM_PYTHON

TORCH_OPTIM = "learners.torch_optim"
FUNCTION = "transforms.function:Function"


def refuse_bare_network(spec: PlugIn) -> None:
    """Raise ConfigError if `learners.model` names a module or a function instead of a model."""
    target = _target(spec, "learners.model")
    is_network = inspect.isfunction(target) or hasattr(target, "forward")
    if is_network and not hasattr(target, "needs"):
        network = ", ".join(f"{key}: {json.dumps(value)}" for key, value in spec.items())
        example = f'model: {{use: "learners.supervised:Supervised", network: {{{network}}}}}'
        name = spec["use"]
        if saved_objects.is_saved(name) or FROM_PYTHON.get():
            name = name.partition(":")[2]
            example = '"model": {"use": "learners.supervised:Supervised", "network": network}'
        raise ConfigError(
            f"learners.model: '{name}' is a network, but a model also has a loss. Give it to "
            f"Supervised as learners.model.network:\n  {example}"
        )


def build_optimizer(config: LearnersConfig) -> Any:
    """Build the optimizer plug-in, including the learning-rate schedule."""
    where = "learners.optimizer"
    target = _target(config.optimizer, where)
    if inspect.isfunction(target) or (
        hasattr(target, "step") and not dataclasses.is_dataclass(target)
    ):
        from learners.torch_optim import from_config

        optimizer = from_config(config.optimizer, where)
    else:
        optimizer = plugins.build(config.optimizer, where)
    if not hasattr(optimizer, "for_batch_size") or not hasattr(optimizer, "build"):
        raise ConfigError(
            f"{where}: {type(optimizer).__name__} does not implement Optimizer. See "
            "learners/protocols.py."
        )
    if config.schedule is None:
        return optimizer
    from learners.torch_optim import Scheduled

    schedule = plugins.Call.of(config.schedule, "learners.schedule")
    return Scheduled(optimizer=optimizer, schedule=schedule)


def unwrap_optimizer(optimizer: Any) -> Any:
    """Return the optimizer that the config named, without the wrappers of `build_optimizer`."""
    while type(optimizer).__module__ == TORCH_OPTIM:
        optimizer = optimizer.optimizer
    return optimizer


def learner_options(config: Config, receiver: Any) -> dict[str, Any]:
    """Return the optional arguments that a learner class, or its `check`, accepts."""
    options: dict[str, Any] = {
        "deterministic": config.learners.deterministic or config.reducer.votes,
        "alone": config.learners.count == 1,
    }
    if config.reducer.sends == "weights":
        options["gradients_only"] = "reducer.sends: weights"
    elif config.reducer.compression:
        options["gradients_only"] = "reducer.compression"
    device_open = config.learners.model.get("device", "auto") == "auto"
    if device_open and config.cluster.gpus.get("learner") == 0:
        options["device"] = "cpu"
    accepted = plugins.parameters_of(receiver) or ()
    return {name: value for name, value in options.items() if name in accepted}


def build_chain(
    config: Config, offers: Callable[[], tuple[str, ...] | None]
) -> tuple[Transform, ...]:
    """Build the transforms; `offers` returns the source's records, if they are known.

    By default, a function at the start reads all records, and the last function produces the model
    inputs that no other stage does.
    """
    refuse_bare_network(config.learners.model)
    specs = {f"transforms.chain.{i}": spec for i, spec in enumerate(config.transforms.chain)}
    functions = [key for key, spec in specs.items() if inspect.isfunction(_target(spec, key))]
    chain = {}
    for where, spec in specs.items():
        chain[where] = (_function if where in functions else plugins.build)(spec, where)
        plugins.check_protocol(chain[where], Transform, where)
    if (first := "transforms.chain.0") in functions and "records" not in specs[first]:
        records = offers() or ()
        if not records and not any(stage.needs() for stage in chain.values()):
            raise ConfigError(
                f"{first}: the records of a live source are not known in advance. List those "
                "that the function reads, as in records: [u]."
            )
        chain[first] = dataclasses.replace(chain[first], records=records, all_required=False)
    if functions and "outputs" not in specs[last := functions[-1]]:
        needs: Any = getattr(
            plugins.build(config.learners.model, "learners.model"), "needs", dict
        )()
        made = {name for stage in chain.values() for name in stage.makes()}
        outputs = {name: shape for name, shape in needs.items() if name not in made}
        chain[last] = dataclasses.replace(chain[last], outputs=outputs)
    return _with_context(config, [_for_ensemble(config, stage) for stage in chain.values()])


def build_augmentation(config: Config, chain: Sequence[Transform]) -> list[Transform]:
    """Build the transforms of `replay.augment`, which follow those of the chain."""
    stages = []
    for i, spec in enumerate(config.replay.augment):
        where = f"replay.augment.{i}"
        is_function = inspect.isfunction(_target(spec, where))
        stage = (_function if is_function else plugins.build)(spec, where)
        plugins.check_protocol(stage, Transform, where)
        if stage.needs() or stage.makes() or augments(stage) is False:
            raise ConfigError(
                f"{where}: '{spec['use']}' must only change the arrays of a sample at random. Put "
                "any other transform into transforms.chain."
            )
        stages.append(stage)
    if stages:
        chains.check([*chain, *stages], None)
    return stages


def _for_ensemble(config: Config, stage: Transform) -> Transform:
    ensemble = config.source.ensemble
    if ensemble is None or not supports(stage, AdaptsToRanges):
        return stage
    return stage.for_ranges(ensemble.ranges)


def _with_context(config: Config, chain: list[Transform]) -> tuple[Transform, ...]:
    """Append the stage that a model with a context needs."""
    model = plugins.build(config.learners.model, "learners.model")
    if not wants_context(model):
        return tuple(chain)
    if ragged.collates(model) or config.learners.stages is not None:
        raise ConfigError(
            "learners.model: a loss with a context cannot be combined with collate or "
            "learners.stages."
        )
    return (*chain, AddContext.after(chain))


def _function(spec: PlugIn, where: str) -> Any:
    own: PlugIn = {key: spec[key] for key in ("records", "outputs") if key in spec}
    if isinstance(own.get("outputs"), list):
        own["outputs"] = dict.fromkeys(map(str, own["outputs"]))
    call = plugins.Call.of({key: value for key, value in spec.items() if key not in own}, where)
    return plugins.build({"use": FUNCTION, "function": call, **own}, where)


def _target(spec: PlugIn, where: str) -> Any:
    use = spec.get("use")
    return plugins.load(use, f"{where}.use") if isinstance(use, str) else None
