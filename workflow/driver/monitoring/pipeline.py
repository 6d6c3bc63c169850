"""The summary's `pipeline`: the parts that a run's data has passed through."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from pathlib import Path

from workflow.config.loader import Config
from workflow.config.member_hosting import actors_compute
from workflow.config.source import SourceConfig
from workflow.system.plural import counted

VERSION = 1
IN_MEMORY = "memory"
SST = "ADIOS2 SST"


@dataclass(frozen=True, kw_only=True)
class Pipeline:
    """A run's source, transport, actors and rule. Without learners, a user's loop has trained."""

    source: str
    transport: str
    transform_actors: int
    learners: int
    rule: str
    inline: bool

    @classmethod
    def of(cls, config: Config, *, transform_actors: int, learners: int, inline: bool) -> Pipeline:
        rule = config.reducer.rule
        name = _short_name(rule if isinstance(rule, str) else rule.get("use"))
        return cls(
            source=_describe_source(config.source),
            transport=_transport(config.source, inline=inline),
            transform_actors=transform_actors,
            learners=learners,
            rule=name if config.reducer.redundancy == 1 else f"{name} of votes",
            inline=inline,
        )

    @classmethod
    def from_stored(cls, stored: object) -> Pipeline | None:
        if not isinstance(stored, Mapping) or stored.get("version") != VERSION:
            return None
        return cls(**{field.name: stored[field.name] for field in fields(cls)})

    def to_stored(self) -> dict[str, object]:
        return {"version": VERSION, **asdict(self)}

    def describe(self) -> str:
        parts = [self.source, self.transport, counted(self.transform_actors, "transform actor")]
        if self.learners:
            parts += [counted(self.learners, "learner"), f"rule {self.rule}"]
        return f"{' -> '.join(parts)}; {'all in one thread' if self.inline else 'on Ray'}"


def _short_name(use: object) -> str:
    return str(use).rpartition(":")[2]


def _describe_source(source: SourceConfig) -> str:
    if source.producer is not None:
        name = _short_name(source.producer.get("use"))
    elif source.contact is not None:
        name = Path(source.contact).name
    else:
        name = "files" if source.ensemble and source.ensemble.files else "a command"
    return name if source.ensemble is None else f"an ensemble of {name}"


def _transport(source: SourceConfig, *, inline: bool) -> str:
    if source.ensemble is None:
        if inline and source.producer is not None:
            return IN_MEMORY
        return SST if source.stream.engine == "sst" else f"{source.stream.engine} files"
    if actors_compute(source, inline=inline):
        return IN_MEMORY
    is_live = not source.ensemble.files and (source.ensemble.output or ".sst").endswith(".sst")
    return SST if is_live else "files"
