"""Make parameters of the numeric arguments of `source.producer`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from workflow import plugins
from workflow.config.loader import Config
from workflow.config.source import SourceConfig
from workflow.streams.generator import WHERE, is_generator

PARAMETERS = "transforms.fields:Parameters"


class Arguments:
    """The arguments that are parameters, for the outputs of one source.

    These are the ones that a `Parameters` transform names, with their defaults. A single generator
    also has all that the config gives it, unless a model would then take each of them as an input.

    Args:
        source: Has the producer.
        wanted: The `names` of each `Parameters` transform; None if it takes all.
    """

    def __init__(self, source: SourceConfig, wanted: Sequence[Collection[str] | None]) -> None:
        spec = source.producer
        names = {name for some in wanted for name in some or ()}
        if source.ensemble is not None:
            names -= source.ensemble.ranges.keys()
        elif spec and None not in wanted and is_generator(spec):
            names |= spec.keys() - {"seed"}
        values = {name: _argument(spec, name) for name in sorted(names)} if spec else {}
        self.values = {name: float(value) for name, value in values.items() if _is_number(value)}

    @classmethod
    def of(cls, config: Config) -> Arguments:
        """Return those of a run, without building its transforms."""
        specs = (spec for spec in config.transforms.chain if spec.get("use") == PARAMETERS)
        wanted = (spec.get("names") for spec in specs)
        return cls(config.source, [names if isinstance(names, list) else None for names in wanted])

    def added_to(self, parameters: Mapping[str, float]) -> dict[str, float]:
        """Complete an output's parameters. One that the simulation has written stays its own."""
        for name in parameters:
            self.values.pop(name, None)
        return {**self.values, **parameters}


def _argument(spec: Mapping[str, Any], name: str) -> Any:
    """Return an argument, or its default. Dots lead into nested fields and lists."""
    known = plugins.parameters_of(plugins.load(spec["use"], f"{WHERE}.use")) or {}
    value: Any = {key: one.default for key, one in known.items() if key != "seed"} | dict(spec)
    try:
        for key in name.split("."):
            value = value[int(key) if isinstance(value, list | tuple) else key]
    except (LookupError, TypeError, ValueError):
        return None
    return value


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)
