"""Apply the config defaults that transforms ask for, such as a normaliser for fields."""

from __future__ import annotations

from collections.abc import Sequence

from workflow.config.loader import Config
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.protocols import Transform


def with_chain_defaults(config: Config, chain: Sequence[Transform]) -> Config:
    """Return the config with the stages' `defaults` for the keys that the user left out.

    Raises:
        ConfigError: Every time window would contain a validation frame.
    """
    by_member = getattr(config.source, "ensemble", None) is not None  # no frames are held out
    for stage in chain:
        for key, value in stage.defaults(chain).items() if hasattr(stage, "defaults") else ():
            name, field = key.split(".")
            if name == "held_out" and by_member:
                continue
            section = getattr(config, name)
            if field not in section.model_fields_set or getattr(section, field) == {}:
                section = section.model_copy(update={field: value})
                config = config.model_copy(update={name: section})
    windows, every = None if by_member else chains.time_windows(chain), config.held_out.every
    if windows and len({i * windows.stride % every for i in range(windows.length)}) == every:
        raise ConfigError(
            f"validation.every is {every}, so each time window of {windows.length} frames would "
            f"contain a validation frame and none could be trained on. Set it above "
            f"{windows.length}, or remove it."
        )
    return config
