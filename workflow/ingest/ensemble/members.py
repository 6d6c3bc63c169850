"""Apply a member's parameters to the producer or command in the config."""

from __future__ import annotations

import copy
import re
from collections.abc import Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from workflow.config.loader import Config
from workflow.data import plugins
from workflow.data.abilities.source_abilities import close_iterations
from workflow.data.protocols import Producer
from workflow.data.types import Frame, Hosting, Series
from workflow.errors import ConfigError
from workflow.ingest.ensemble.arguments import Arguments
from workflow.ingest.ensemble.design import MemberSpec
from workflow.streams.generator import build_producer

BUILT_IN = ("member", "seed", "attempt", "output")  # placeholders besides the parameters
PLACEHOLDER = re.compile(r"\{(\{[\w.]+\})\}|(?<!\$)\{([^\W\d][\w.]*)\}")


def fill_in(arguments: Sequence[str], values: Mapping[str, Any]) -> list[str]:
    """Replace {name} by its value and {{name}} by {name}; leave other braces and ${name} alone."""

    def value(match: re.Match[str]) -> str:
        if match[1] is None and match[2] not in values:
            raise ConfigError(
                f"source.ensemble: {match[0]} is not a parameter."
                f"{plugins.suggest_name(match[2], values)} For literal braces write {{{match[0]}}}."
            )
        return match[1] or str(values[match[2]])

    return [PLACEHOLDER.sub(value, argument) for argument in arguments]


def producer_spec(template: Mapping[str, Any], member: MemberSpec) -> dict[str, Any]:
    """Set the fields that the parameters name. Dots lead into nested fields and lists."""
    spec = copy.deepcopy(dict(template))
    for name, value in member.parameters.items():
        *parents, last = name.split(".")
        place: Any = spec
        try:
            for key in parents:
                place = place[int(key)] if isinstance(place, list) else place.setdefault(key, {})
            place[int(last) if isinstance(place, list) else last] = value
        except (AttributeError, IndexError, TypeError, ValueError) as e:
            raise ConfigError(f"source.ensemble: source.producer has no field '{name}'.") from e
    return spec


@dataclass(frozen=True)
class MemberProducer:
    """One simulation as an ordinary `Producer`, whose frames carry its parameters."""

    producer: Producer
    parameters: Mapping[str, float]
    arguments: Arguments | None = None

    @classmethod
    def of(cls, template: Mapping[str, Any], member: MemberSpec) -> MemberProducer:
        """Build a member's producer, or raise ConfigError."""
        return cls(build_producer(producer_spec(template, member)), member.numbers)

    def offers(self) -> tuple[str, ...]:
        return self.producer.offers()

    def series(self) -> Series:
        return self.producer.series()

    def boxes(self) -> int:
        return self.producer.boxes()

    def iterations(self, seed: int, *, hosting: Hosting) -> Generator[tuple[Frame, ...]]:
        outputs: Iterator[Sequence[Frame]] = self.producer.iterations(seed, hosting=hosting)
        complete = copy.deepcopy(self.arguments).added_to if self.arguments else dict[str, float]
        try:
            for frames in outputs:
                yield tuple(
                    replace(f, parameters={**complete(f.parameters), **self.parameters})
                    for f in frames
                )
        finally:
            close_iterations(outputs)


def single_producer(config: Config) -> Producer:
    """Build the producer of a config without an ensemble, or raise ConfigError."""
    producer = build_producer(config.source.producer or {})
    arguments = Arguments.of(config)
    return MemberProducer(producer, {}, arguments) if arguments.values else producer
