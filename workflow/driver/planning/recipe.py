"""The recommended training settings, and the rate of `Soap` for `lr: auto`."""

from __future__ import annotations

import logging
from typing import Any

from workflow import plugins
from workflow.abilities.model_abilities import ModelAttributes
from workflow.abilities.transform_abilities import TakesOwnOutput, supports
from workflow.config.loader import Config
from workflow.errors import ConfigError

log = logging.getLogger(__name__)

UNROLL = 4
RELATIVE_NOISE = 4
AUTO = "auto"
KEY = "learners.optimizer.lr"
SOAP = "learners.components.soap:Soap"
OTHER_RATE = 0.01  # a transformer collapses at the rate of the U-Net
PRETRAINED_RATE = 0.002
FULL_BATCH = 8  # with smaller batches, the full rate spoils the rollouts of a U-Net


def with_learning_rate(config: Config, model: Any) -> Config:
    """Return the config with a number for `auto`. Warn of a rate that erases pretrained weights.

    Raises:
        ConfigError: `auto` is given for another optimizer.
    """
    optimizer = config.learners.optimizer
    rate = optimizer.get("lr")
    if rate != AUTO:
        is_high = isinstance(rate, int | float) and rate > OTHER_RATE
        if ModelAttributes(model).init_from and is_high and _uses_soap(config):
            log.warning(
                "%s=%g can erase what the weights of init_from have learned. Set it to auto, "
                "which gives %g.",
                *(KEY, rate, _recommended_rate(config, model)),
            )
        return config
    if not _uses_soap(config):
        raise ConfigError(f"{KEY} can be auto only for learners.optimizers:Soap. Give a number.")
    rate = _recommended_rate(config, model)
    learners = config.learners.model_copy(update={"optimizer": {**optimizer, "lr": rate}})
    return config.model_copy(update={"learners": learners})


def _recommended_rate(config: Config, model: Any) -> float:
    attributes = ModelAttributes(model)
    if attributes.init_from:
        return PRETRAINED_RATE if attributes.init_strict else OTHER_RATE  # some layers may be new
    traits = attributes.traits
    rate = traits.learning_rate or OTHER_RATE
    if traits.rate_follows_batch and supports(model, TakesOwnOutput) and model.input_frames:
        return rate * min(1, config.replay.batch_size / FULL_BATCH)
    return rate


def _uses_soap(config: Config) -> bool:
    use = config.learners.optimizer.get("use")
    return isinstance(use, str) and plugins.path_of(plugins.load(use, "learners.optimizer")) == SOAP
