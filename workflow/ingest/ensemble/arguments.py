"""Make parameters of the numeric arguments of `source.producer`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from workflow.config.ensemble import EnsembleConfig, as_number
from workflow.config.loader import Config
from workflow.config.source import SourceConfig
from workflow.data import plugins
from workflow.ingest.ensemble.design import MemberSpec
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
        self._spelled: set[str] = set()
        if source.ensemble is not None:
            self._spelled = _spelled_numbers(source.ensemble, names)
            names -= source.ensemble.axes.keys()  # no member gets their defaults
        elif spec and None not in wanted and is_generator(spec):
            names |= {key for key in spec if key != "seed" and not isinstance(spec[key], str)}
        values = {name: as_number(_argument(spec, name)) for name in sorted(names)} if spec else {}
        self.values = {name: float(value) for name, value in values.items() if value is not None}

    @classmethod
    def of(cls, config: Config) -> Arguments:
        """Return those of a run, without building its transforms."""
        specs = (spec for spec in config.transforms.chain if spec.get("use") == PARAMETERS)
        wanted = (spec.get("names") for spec in specs)
        return cls(config.source, [names if isinstance(names, list) else None for names in wanted])

    def of_member(self, member: MemberSpec) -> dict[str, float]:
        """Return the parameters of a member, with the numbers that it got as text."""
        numbers = member.numbers
        for name in sorted(self._spelled):
            if (value := as_number(member.parameters.get(name))) is not None:
                numbers[name] = float(value)
        return numbers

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
    except LookupError, TypeError, ValueError:
        return None
    return value


def _spelled_numbers(ensemble: EnsembleConfig, named: set[str]) -> set[str]:
    """Return the parameters whose texts stand for numbers.

    Beside real numbers, a text such as "007" was quoted on purpose, and counts only if it is named.
    """
    lists = {name: axis for name, axis in ensemble.axes.items() if isinstance(axis, list)}
    numeric = ensemble.ranges.keys()
    spelled = {name for name in numeric & lists.keys() if isinstance(lists[name][0], str)}
    return spelled if spelled == numeric else spelled & named
