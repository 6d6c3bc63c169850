"""The recommended training settings, and the values of `lr: auto` and `threads: auto`."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any

from workflow.config.loader import Config, read_run_config
from workflow.data import plugins
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.abilities.transform_abilities import TakesOwnOutput, supports
from workflow.driver.planning.load import busy_cores
from workflow.errors import ConfigError
from workflow.state.checkpoint import list_checkpoints
from workflow.system.process.control_groups import usable_cores

log = logging.getLogger(__name__)

UNROLL = 4
RELATIVE_NOISE = 4
AUTO = "auto"
KEY = "learners.optimizer.lr"
SOAP = "learners.components.soap:Soap"
OTHER_RATE = 0.01  # a transformer collapses at the rate of the U-Net
PRETRAINED_RATE = 0.002
FULL_BATCH = 8  # with smaller batches, the full rate spoils the rollouts of a U-Net
MOST_THREADS = 4  # that a small network can use


def with_threads(config: Config) -> Config:
    """Return the config with a number for `learners.threads: auto`.

    Busy cores are left out: threads that share a core with another program wait for each other
    after every operation, and are many times slower than one thread.
    """
    if config.learners.threads != AUTO:
        return config
    source = config.source
    is_generated = source.producer is not None or source.follow or source.simulation_can_wait
    if is_generated or config.cluster.address is not None:
        return _with_thread_count(config, 1)
    idle = len(os.sched_getaffinity(0)) - busy_cores()
    share = min(idle, usable_cores()) // config.learners.count
    return _with_thread_count(config, max(1, min(share, MOST_THREADS)))


def with_earlier_threads(config: Config, folder: Path) -> Config:
    """Give `auto` the threads that it has in the run of a folder, if there is one."""
    if config.learners.threads != AUTO or not list_checkpoints(folder):
        return config
    return _with_thread_count(config, read_run_config(folder).learners.thread_count)


def _with_thread_count(config: Config, threads: int) -> Config:
    learners = config.learners.model_copy(update={"threads": threads})
    return config.model_copy(update={"learners": learners})


def with_learning_rate(config: Config, model: Any, *, has_other_step: bool = False) -> Config:
    """Return the config with a number for `auto`. Warn of a rate that erases pretrained weights.

    Weights for another time step need the rate of new ones.

    Raises:
        ConfigError: `auto` is given for another optimizer.
    """
    optimizer = config.learners.optimizer
    rate = optimizer.get("lr")
    is_pretrained = bool(ModelAttributes(model).init_from) and not has_other_step
    if rate != AUTO:
        is_high = isinstance(rate, int | float) and rate > OTHER_RATE
        if is_pretrained and is_high and _uses_soap(config):
            log.warning(
                "%s=%g can erase what the weights of init_from have learned. Set it to auto, "
                "which gives %g.",
                *(KEY, rate, _recommended_rate(config, model, is_pretrained=True)),
            )
        return config
    if not _uses_soap(config):
        raise ConfigError(f"{KEY} can be auto only for learners.optimizers:Soap. Give a number.")
    rate = _recommended_rate(config, model, is_pretrained=is_pretrained)
    learners = config.learners.model_copy(update={"optimizer": {**optimizer, "lr": rate}})
    return config.model_copy(update={"learners": learners})


def _recommended_rate(config: Config, model: Any, *, is_pretrained: bool) -> float:
    attributes = ModelAttributes(model)
    if is_pretrained:
        return PRETRAINED_RATE if attributes.init_strict else OTHER_RATE  # some layers may be new
    traits = attributes.traits
    rate = traits.learning_rate or OTHER_RATE
    if traits.rate_follows_batch and supports(model, TakesOwnOutput) and model.input_frames:
        return rate * min(1, config.replay.batch_size / FULL_BATCH)
    return rate


def _uses_soap(config: Config) -> bool:
    use = config.learners.optimizer.get("use")
    return isinstance(use, str) and plugins.path_of(plugins.load(use, "learners.optimizer")) == SOAP
