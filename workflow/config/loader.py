"""Load and validate the config of a run.

Loading parses the YAML, applies overrides such as `learners.count=4`, resolves paths and validates
the result. Plug-ins remain plain mappings until `workflow.driver.planning.plan` builds them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, ValidationError, model_validator

from workflow.config import filled_in
from workflow.config.examples import example_names
from workflow.config.key_hints import key_hint
from workflow.config.paths import path_fields, resolve_path
from workflow.config.schema import (
    ClusterConfig,
    DiagnosisConfig,
    FaultConfig,
    LearnersConfig,
    LimitsConfig,
    ReducerConfig,
    ReplayConfig,
    TransformsConfig,
    ValidationConfig,
)
from workflow.config.section import ConfigSection, Kind, Name, PlugIn
from workflow.config.source import SourceConfig
from workflow.config.yaml import (
    MAX_DEPTH,
    MAX_KEY_LENGTH,
    dump_yaml,
    load_yaml,
    plain_copy,
    read_text,
)
from workflow.data.habits import form_hint
from workflow.data.plugins import explain, shorten, show
from workflow.errors import ConfigError
from workflow.migrations.configs import current_config
from workflow.system.commands import billow_command

MAX_PROBLEMS = 10  # listed in one error message
_UNION_LABEL = re.compile(r"str|constrained-\w+|.*\[.*\]")  # in pydantic's error locations

_PART = rf"[\w-]{{1,{MAX_KEY_LENGTH}}}"
_KEY = re.compile(rf"{_PART}(\.{_PART}){{0,{MAX_DEPTH - 1}}}")
DATA_SUFFIXES = (".bp", ".bp4", ".bp5", ".h5", ".hdf5", ".nc", ".npy", ".npz", ".zarr", ".pvd")


class Config(ConfigSection):
    """The validated settings of one run."""

    name: Name = Field(
        "run",
        description="Name of the run, used in the default run folder. Letters of any script, "
        "digits, `_`, `.` and `-`.",
    )
    seed: Annotated[int, Field(ge=0, lt=2**64)] = Field(
        0, description="Seed from which all random numbers of the run are derived."
    )
    source: SourceConfig = Field(description="The simulation or recording to learn from.")
    transforms: TransformsConfig = Field(description="How frames are turned into training samples.")
    validation: ValidationConfig = Field(
        ValidationConfig(), description="Outputs that are held out to measure the loss."
    )
    replay: ReplayConfig = Field(ReplayConfig(), description="Replay buffer and batch composition.")
    learners: LearnersConfig = Field(description="Model, optimizer and checkpoints.")
    reducer: ReducerConfig = Field(ReducerConfig(), description="Gradient aggregation and voting.")
    limits: LimitsConfig = Field(LimitsConfig(), description="Stopping conditions.")
    cluster: ClusterConfig = Field(ClusterConfig(), description="Ray cluster and resources.")
    diagnosis: DiagnosisConfig = Field(DiagnosisConfig(), description="Telemetry and diagnosis.")
    callbacks: list[PlugIn] = Field(
        [], description="[Code](pytorch.md#callbacks) that sees the model at each validation."
    )
    loggers: list[PlugIn] = Field([], description="[Trackers](monitoring.md#loggers) of metrics.")
    faults: list[FaultConfig] = Field([], description="Faults to inject, for testing.")

    @property
    def parts(self) -> int:
        return self.replay.micro_batches or self.learners.count

    @property
    def patience_s(self) -> float:
        """The timeout for a quorum, or for a shard or reducer to respond."""
        return self.reducer.timeout_s + self.learners.timeout_s

    @property
    def gradients(self) -> int:
        """Gradients per step: one per learner, or one per micro-batch with voting or stages."""
        return self.parts if self.reducer.votes or self.learners.stages else self.learners.count

    @property
    def spare_learners(self) -> int:
        """How many more learners there are than a step has work for."""
        copies = self.reducer.redundancy
        return max(0, self.learners.count - self.parts * copies) if isinstance(copies, int) else 0

    def learners_on(self, gpus: float) -> int:
        """Return how many learners start on so many GPUs. The updates do not depend on it."""
        own = self.learners.model_dump(exclude_defaults=True).keys() & {"use", "stages", "attacks"}
        own |= self.reducer.model_dump(exclude_defaults=True).keys() - {"timeout_s", "max_skipped"}
        is_fixed = own or self.faults or "count" in self.learners.model_fields_set
        return 1 if gpus == 1 and not (is_fixed or self.stays_on_cpu) else self.nodes["learner"]

    @property
    def stays_on_cpu(self) -> bool:
        """Whether the learners leave any GPUs alone."""
        return self.learners.model.get("device") == "cpu" or self.cluster.gpus.get("learner") == 0

    @property
    def nodes(self) -> dict[Kind, int]:
        """The number of actors of each kind."""
        stages = self.learners.stages
        return {
            "transform": self.transforms.count,
            "partner": len(self.source.joined_streams),
            "shard": self.parts,
            "learner": self.learners.count * (stages.count if stages else 1),
            "reducer": self.reducer.count * self.reducer.replicas,
        }

    @model_validator(mode="after")
    def _agree(self) -> Config:
        wrong = [i for i in self.learners.attacks if not 0 <= i < self.learners.count]
        if wrong:
            raise ValueError(
                f"learners.attacks names learner {wrong[0]}, but there are only "
                f"{self.learners.count}, numbered from 0"
            )
        if self.reducer.quorum > self.gradients:
            by_part = self.reducer.votes or self.learners.stages
            of = "replay.micro_batches" if by_part else "learners.count"
            raise ValueError(
                f"reducer.quorum {self.reducer.quorum:g} is more than {of} {self.gradients}: "
                "no step could ever be taken"
            )
        most = (self.learners.count - 1) // 2
        if self.reducer.max_byzantine is not None and self.reducer.max_byzantine > max(1, most):
            raise ValueError(
                f"reducer.max_byzantine is {self.reducer.max_byzantine}, but {self.learners.count} "
                f"learners tolerate at most {most}"
            )
        self._check_faults()
        each = self.reducer.redundancy
        if isinstance(each, int) and each > self.learners.count:
            raise ValueError(
                f"reducer.redundancy {each} is more than learners.count {self.learners.count}"
            )
        return self

    def _check_faults(self) -> None:
        """Check that every fault targets a process that the run will have."""
        there = self.nodes
        numbers = {str(kind): there[kind] for kind in ("learner", "transform", "shard", "reducer")}
        single = {"producer", "recorder"}
        if numbers["reducer"] == 1:
            single.add("reducer")
            del numbers["reducer"]
        for fault in self.faults:
            kind, _, number = fault.actor.partition("-")
            known = fault.actor in single or kind in ("rank", "partner")
            if not known and not (number.isdecimal() and int(number) < numbers.get(kind, 0)):
                last = [f"{name}-{count - 1}" for name, count in numbers.items()]
                last += ["reducer"] * ("reducer" in single)
                raise ValueError(
                    f"faults: there is no actor '{fault.actor}'; the highest-numbered are "
                    f"{', '.join(last)}"
                )


# ---------------------------------------------------------------- reading


def load_config(
    config: str | os.PathLike[str] | Mapping[str, Any] | Config, *overrides: str
) -> Config:
    """Load and validate a config, without importing its plug-ins.

    Args:
        config: Path of a YAML file, a mapping with the same keys, or a `Config`. It is not
            modified. Relative paths in a mapping refer to the current folder.
        *overrides: Strings such as "learners.count=4", applied in order.

    Returns:
        The validated config. Its attributes are the documented keys.

    Raises:
        ConfigError: The config cannot be read or is invalid.
    """
    if isinstance(config, str | os.PathLike):
        return read_config(Path(config), overrides)
    if isinstance(config, Config):
        if not overrides:
            return config
        draft = _Draft(config.model_dump(exclude_unset=True), "config", {})
        draft.keep_paths()
    elif isinstance(config, Mapping):
        draft = _Draft(config, "config", {})
    else:
        raise ConfigError(f"A config must be a path, a mapping or a Config (got {show(config)}).")
    return draft.finish(overrides)


def read_run_config(folder: Path, overrides: Sequence[str] = ()) -> Config:
    """Load a run's config with the values that the run has derived, as to continue it."""
    return read_config(folder / "config.yaml", overrides, derived=True)


def read_config(path: Path, overrides: Sequence[str] = (), *, derived: bool = False) -> Config:
    """Load a YAML file and apply `key=value` overrides; see `load_config`.

    Only with `derived` does it keep what an earlier run has filled in.
    """
    if not os.path.exists(path):
        path = Path(os.path.expanduser(os.path.expandvars(path)))
    _refuse_other_file(path)
    if not os.path.exists(path) and path.stem in example_names():
        command = f"{billow_command('init', '--example', path.stem)} > {path.stem}.yaml"
        raise ConfigError(f"{path} does not exist. To get the example of that name: {command}")
    values, lines = parse(read_text(path), str(path))
    if derived:
        values.pop(filled_in.KEY, None)
    if path.name == "config.yaml":  # also a copy without its run folder
        values = current_config(values)
    draft = _Draft(values, str(path), lines)
    if path.name == "config.yaml" and path.with_name("manifest.json").exists():  # a run folder
        draft.keep_paths()
    return draft.finish(overrides, path.absolute().parent)


def _refuse_other_file(path: Path) -> None:
    """Explain what to do with code or data that was given in place of a config."""
    if not os.path.exists(path):
        return
    suffix = path.suffix.lower()
    if suffix in (".py", ".ipynb"):
        raise ConfigError(
            f"{path} is Python code, but a YAML config is needed. If it calls billow.run, start it "
            "with Python. If it defines a simulation or a network, name that in a config, as in "
            f'{{use: "{path.stem}:NAME"}}. `billow init` prints an example.'
        )
    if suffix in DATA_SUFFIXES:
        raise ConfigError(
            f"{path} is data, but a YAML config is needed. To write one for it: "
            f"{billow_command('init', '--from', path)} > my.yaml"
        )


def dump_config(config: Config, given: Config | None = None) -> str:
    """Return a run folder's config.yaml: the keys with their defaults, and absolute source paths.

    It omits the defaults that adapt to the machine. If `config` was derived from a `given` one,
    the file also says how to get that back.
    """
    omitted = LearnersConfig.ADAPTIVE - config.learners.model_fields_set
    values = _stored_values(config, exclude={"learners": omitted})
    if given is None:
        return dump_yaml(values)
    section = filled_in.describe(given, _stored_values(given), values)
    return dump_yaml(values) + filled_in.COMMENT + dump_yaml({filled_in.KEY: section})


def dump_given(config: Config) -> str:
    """Return the keys that were set, for a config that has yet to be planned.

    A default that is written out counts as the user's choice. The plan could then not replace it
    with that of the transforms, such as their normaliser.
    """
    return dump_yaml(_stored_values(config, exclude_unset=True))


def _stored_values(config: Config, **options: Any) -> dict[str, Any]:
    values = config.model_dump(mode="json", **options)
    for field in path_fields(values):
        if field.is_source and not os.path.isabs(field.value):
            field.set(str(Path(field.value).absolute()))
    return values


def parse(text: str, source: str) -> tuple[dict[str, Any], dict[str, int]]:
    """Return the plain values of a YAML config and the line number of every dotted key."""
    values, lines = load_yaml(text, source)
    if not isinstance(values, dict):
        found = "the file is empty" if values is None else f"got {show(values)}"
        raise ConfigError(
            f"{source}: a config must be a mapping of sections ({found}). "
            "`billow init` prints an example."
        )
    return values, lines


def validate(values: Mapping[str, Any], *, source: str, lines: Mapping[str, int]) -> Config:
    """Validate plain values; `source` and `lines` locate the problems in a ConfigError."""
    return _Draft(values, source, lines).finish(())


def describe_location(key: str, lines: Mapping[str, int]) -> str:
    """Return "line N: " for a key or its closest parent, or "" if the line is unknown."""
    while key:
        if key in lines:
            return f"line {lines[key]}: "
        key = key.rpartition(".")[0]
    return ""


class _Draft:
    """Config values before validation, with what is needed to say where each came from."""

    def __init__(self, values: Mapping[str, Any], source: str, lines: Mapping[str, int]) -> None:
        self._source = source
        self._lines = lines
        self._overridden: list[str] = []
        self._resolved: set[str] = set()
        try:
            self.values: dict[str, Any] = plain_copy(values)
            if filled_in.KEY in self.values:
                filled_in.undo(self.values, self.values.pop(filled_in.KEY), Config)
        except ConfigError as e:
            raise ConfigError(f"{source}: {e}") from None

    def keep_paths(self) -> None:
        """Mark the current paths as resolved, so that a `$` in them is not expanded again."""
        self._resolved = {field.value for field in path_fields(self.values)}

    def finish(self, overrides: Sequence[str], folder: Path | None = None) -> Config:
        """Apply overrides, resolve paths (also against `folder`) and validate."""
        for given in overrides:
            self._overridden.append(apply_override(self.values, given))
        problems = []
        for field in path_fields(self.values):
            try:
                if field.value not in self._resolved:
                    field.set(resolve_path(field, folder))
            except ConfigError as e:
                problems.append(self._located(field.key, str(e)))
                field.set("unresolved")  # go on, to report the other problems as well
        try:
            config = Config.model_validate({k: v for k, v in self.values.items() if v is not None})
        except ValidationError as e:
            problems += [self._problem(error) for error in _relevant(e.errors())]
        if len(problems) > MAX_PROBLEMS:
            problems[MAX_PROBLEMS:] = [f"... and {len(problems) - MAX_PROBLEMS} more."]
        if problems:
            raise ConfigError("\n  ".join([f"{self._source}:", *problems]))
        return config

    def _problem(self, error: Any) -> str:
        key = _key(error)
        if error["type"] == "extra_forbidden":
            hint = key_hint(Config, _location(error), value=error["input"])
            return self._located(key, f"unknown key.{hint}")
        message = shorten(explain(error), 400)
        return self._located(key, message + form_hint(key))

    def _located(self, key: str, message: str) -> str:
        if not key:
            return message
        overridden = any(f"{key}.".startswith(f"{other}.") for other in self._overridden)
        origin = "override " if overridden else describe_location(key, self._lines)
        return f"{origin}{shorten(key, 100)}: {message}"


def _key(error: Any) -> str:
    return ".".join(map(str, _location(error)))


def _location(error: Any) -> list[Any]:
    return [part for part in error["loc"] if not _UNION_LABEL.fullmatch(str(part))]


def _relevant(errors: Sequence[Any]) -> list[Any]:
    """Keep one error per key; pydantic reports one for each member of a union."""
    chosen: dict[str, Any] = {}
    for error in errors:
        key = _key(error)
        if key not in chosen or error["type"] == "value_error":
            chosen[key] = error
    parents = {key.rpartition(".")[0] for key in chosen if key}
    return [error for key, error in chosen.items() if key not in parents]


def apply_override(values: dict[str, Any], given: str) -> str:
    """Apply one override in place, and return its dotted key.

    Args:
        values: Config values.
        given: `a.b.0.c=value` or `a.b[0].c=value`, where the value is YAML.

    Raises:
        ConfigError: The override is malformed, or its key cannot be set.
    """
    where = f"override {show(given)}"
    typed, equals, text = str(given).partition("=")
    key = re.sub(r"\[(\d+)\]", r".\1", typed.strip())
    if not equals or not _KEY.fullmatch(key):
        raise ConfigError(f"{where}: expected key=value, such as learners.count=4.")
    value, _ = load_yaml(text, where, key=key)
    try:
        _assign(values, key.split("."), value)
    except ConfigError as e:
        raise ConfigError(f"{where}: {e}") from None
    return key


def _assign(parent: Any, keys: list[str], value: Any) -> None:
    index = _index(parent, keys[0])
    if len(keys) == 1:
        parent[index] = value
        return
    if isinstance(parent, dict) and parent.get(index) is None:
        parent[index] = {}
    if not isinstance(parent[index], dict | list):
        raise ConfigError(f"{show(keys[0])} is a single value and has no keys.")
    _assign(parent[index], keys[1:], value)


def _index(parent: dict[Any, Any] | list[Any], key: str) -> Any:
    if isinstance(parent, dict):
        return int(key) if key.isdecimal() and int(key) in parent else key
    if not key.isdecimal() or int(key) >= len(parent):
        raise ConfigError(f"{show(key)} is not a list index below {len(parent)}.")
    return int(key)
