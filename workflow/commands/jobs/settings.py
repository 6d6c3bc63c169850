"""The settings of a Slurm job, from a site profile and the command line."""

from __future__ import annotations

import math
import os
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import (
    AfterValidator,
    Field,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)

from workflow.commands.jobs import slurm_options
from workflow.config.loader import Config
from workflow.config.section import ConfigSection, Count, CountOrZero, Text
from workflow.config.yaml import load_yaml, read_text
from workflow.data.plugins import explain, show, suggest_name
from workflow.errors import ConfigError
from workflow.runtime.placement import SHARED, SIMULATION

WARNING_S = 120
TIME = re.compile(r"(?:(\d+)-)?(\d+(?::\d+){0,2})")
RESERVED = ("--nodes", "--time", "--output", "--error", "--signal", "--array", "--wrap", "--wait")
RESERVED_IN_STEPS = ("--relative", "--het-group")
COUNTS = ("--nodes", "--ntasks", "--ntasks-per-node", "--ntasks-per-gpu", "--threads-per-core")


def _one_line(text: str) -> str:
    if not text.strip() or not text.isprintable():
        raise ValueError(f"must be one line of text (got {show(text)})")
    return text


def _long_option(text: str) -> str:
    option = text if text.startswith("-") else f"--{text}"
    if not re.fullmatch(r"--[a-z][a-z0-9-]*(=.+)?", option):
        raise ValueError(
            f"must have the form NAME or NAME=VALUE, as in qos=high (got {show(text)})"
        )
    return option


Line = Annotated[Text, AfterValidator(_one_line)]
Option = Annotated[Line, AfterValidator(_long_option)]


def time_limit_s(text: str) -> int:
    """Return the seconds of a Slurm time: M, M:S, H:M:S, D-H, D-H:M or D-H:M:S."""
    found = TIME.fullmatch(text)
    if not found:
        raise ValueError(f"time must be minutes, H:M:S or D-H:M:S (got {show(text)})")
    parts = [int(part) for part in found[2].split(":")]
    units = (3600, 60, 1) if found[1] or len(parts) == 3 else (60, 1)
    return int(found[1] or 0) * 86400 + sum(n * s for n, s in zip(parts, units, strict=False))


class SlurmSettings(ConfigSection):
    """Each field is a key of a site profile and a flag of `billow submit`."""

    nodes: Count = Field(1, description="number of nodes (default: 1)")
    time: Line | None = Field(None, description="time limit of each allocation, such as 2:00:00")
    partition: Line | None = Field(None, description="Slurm partition")
    account: Line | None = Field(None, description="account to charge")
    cpus: Count | None = Field(None, description="CPUs per node (default: whole nodes)")
    gpus: Line | None = Field(None, description="GPUs per node, such as 4 or a100:4")
    memory: Line | None = Field(None, description="memory per node, such as 64G")
    setup: list[str] = Field([], description="a shell line to run first; repeatable")
    option: list[Option] = Field([], description="an sbatch option such as qos=high; repeatable")
    container: Line | None = Field(
        None, description="a command that wraps Billow's steps, such as apptainer exec billow.sif"
    )
    python: Line | None = Field(
        None, description="Python on the nodes (default: this one, or a container's python3)"
    )
    interface: Line | None = Field(None, description="network interface (default: automatic)")
    warning: Annotated[int, Field(ge=1, le=65535)] | None = Field(
        None, description="seconds before the time limit to checkpoint and requeue (default: 120)"
    )
    simulation: Line | None = Field(None, description="a command that writes source.contact")
    simulation_nodes: CountOrZero = Field(
        0, description="nodes dedicated to the simulation (default: 0, which shares nodes)"
    )
    simulation_tasks: Count | None = Field(
        None, description="MPI ranks of --simulation (default: one per dedicated node, or 1)"
    )
    simulation_option: list[Option] = Field(
        [], description="an srun option of the simulation, such as mpi=pmix; repeatable"
    )
    stop_simulation: bool = Field(
        False, description="stop --simulation when the training is over (default: let it finish)"
    )

    @field_validator("option", "simulation_option")
    @classmethod
    def _usable(cls, options: list[str], info: ValidationInfo) -> list[str]:
        reserved = RESERVED if info.field_name == "option" else RESERVED_IN_STEPS
        for name in slurm_options.values(options):
            if name in reserved:
                raise ValueError(f"{name} would conflict with the job that Billow sets up")
            if name in COUNTS:
                slurm_options.number(options, name)
        return options

    @model_validator(mode="after")
    def _consistent(self) -> SlurmSettings:
        if self.simulation_nodes >= self.nodes:
            raise ValueError("--simulation-nodes must be less than --nodes, to leave one to train")
        if 0 < time_limit_s(self.time or "0") <= (self.warning or 0):
            raise ValueError("--warning must be shorter than --time")
        if self.simulation_tasks and not self.simulation:
            raise ValueError("--simulation-tasks needs --simulation")
        if self.stop_simulation and not self.simulation:
            raise ValueError("--stop-simulation needs --simulation")
        if self.simulation:
            self._check_ranks()
        for name in ("simulation", "container"):
            try:
                shlex.split(getattr(self, name) or "")
            except ValueError as e:
                raise ValueError(f"{flag(name)} cannot be split into words: {e}") from e
        return self

    def _check_ranks(self) -> None:
        """Raise ValueError unless the flags and the srun options describe one layout."""
        for name, option in (("simulation_tasks", "--ntasks"), ("simulation_nodes", "--nodes")):
            ours, theirs = getattr(self, name), self._asked(option)
            if ours and theirs and ours != theirs:
                raise ValueError(f"{flag(name)} is {ours}, but srun's {option} is {theirs}")
        nodes = self._rank_nodes
        if self.tasks < nodes:
            raise ValueError("--simulation-tasks must be at least --simulation-nodes")
        if nodes > self.nodes:
            raise ValueError(f"the simulation needs {nodes} nodes, but --nodes is {self.nodes}")
        per_node = self._asked("--ntasks-per-node")
        if per_node and self.tasks > per_node * nodes:
            raise ValueError(
                f"{self.tasks} ranks do not fit on {nodes} node(s) with ntasks-per-node={per_node}"
            )
        if self._asked("--ntasks-per-gpu") and not self._stated_tasks:
            raise ValueError("the srun option ntasks-per-gpu needs --simulation-tasks")

    def _asked(self, name: str) -> int | None:
        """Return a count among the simulation's srun options."""
        return slurm_options.number(self.simulation_option, name)

    @property
    def _stated_tasks(self) -> int | None:
        return self.simulation_tasks or self._asked("--ntasks")

    @property
    def _rank_nodes(self) -> int:
        """The number of nodes of an external simulation."""
        if stated := self.simulation_nodes or self._asked("--nodes"):
            return stated
        tasks, per_node = self._stated_tasks, self._asked("--ntasks-per-node")
        if per_node is None:
            return min(tasks or 1, self.nodes)
        return math.ceil(tasks / per_node) if tasks else self.nodes

    @property
    def container_words(self) -> list[str]:
        """What precedes each command that runs Billow on a node."""
        return shlex.split(self.container or "")

    @property
    def interpreter(self) -> str:
        """The job's Python, which is inside any container."""
        default = "python3" if self.container else sys.executable
        return os.path.expanduser(self.python or default)

    @property
    def writer_role(self) -> str:
        """The role of the nodes on which the simulation runs."""
        return SIMULATION if self.simulation_nodes else SHARED

    @property
    def tasks(self) -> int:
        """The number of processes of an external simulation."""
        return self._stated_tasks or self._rank_nodes * (self._asked("--ntasks-per-node") or 1)

    @property
    def member_tasks(self) -> int:
        """The number of processes of each member of an ensemble."""
        return self._asked("--ntasks") or self._asked("--ntasks-per-node") or 1

    @property
    def warning_s(self) -> int:
        """Seconds from the warning to the time limit; by default at most a quarter of the limit."""
        return self.warning or min(WARNING_S, time_limit_s(self.time or "0") // 4 or WARNING_S)

    def writer_nodes(self, config: Config) -> int:
        """Return on how many nodes the simulation runs; ConfigError if it does not fit the job."""
        source = config.source
        if self.simulation:
            if source.contact is None:
                raise ConfigError("--simulation needs a config whose source.contact is its output.")
            if source.stream.engine != "sst" and not source.follow:
                raise ConfigError("--simulation writes files here, so set source.follow=true.")
            return self._rank_nodes
        if source.contact is not None or (source.ensemble and source.ensemble.files):
            if self.simulation_nodes:
                raise ConfigError("--simulation-nodes needs --simulation, as the config has none.")
            return 0
        if source.producer is not None and self.member_tasks > 1:
            raise ConfigError("source.producer has no MPI ranks. Remove srun's option for tasks.")
        if source.ensemble is not None or source.producer is None:
            if self._asked("--nodes") not in (None, 1):
                raise ConfigError(
                    "Billow puts each member on one node. For larger members, remove the srun "
                    "option `nodes`, and set source.ensemble.launcher."
                )
            return self.simulation_nodes or self.nodes
        hosts = int(source.producer.get("hosts", 1))
        if hosts > self.nodes or self.simulation_nodes not in (0, hosts):
            raise ConfigError(
                f"The producer runs on {hosts} host(s) (source.producer.hosts), but the job gives "
                f"it {self.simulation_nodes or self.nodes}. Make the two equal."
            )
        return hosts


LISTS = tuple(name for name, field in SlurmSettings.model_fields.items() if field.default == [])


def flag(name: str) -> str:
    """Return the command-line flag of a setting."""
    return f"--{name.replace('_', '-')}"


def flag_action(name: str) -> str:
    """Return the argparse action of a setting's flag."""
    if SlurmSettings.model_fields[name].annotation is bool:
        return "store_true"
    return "append" if name in LISTS else "store"


def load_settings(profile: Path | None, flags: Mapping[str, Any]) -> SlurmSettings:
    """Combine a profile with flags, which replace its values and extend its lists.

    Raises:
        ConfigError: The profile cannot be read, or a setting is invalid.
    """
    values = {} if profile is None else load_yaml(read_text(profile), str(profile))[0] or {}
    if not isinstance(values, dict):
        raise ConfigError(f"{profile}: a profile must be a mapping, such as `partition: gpu`.")
    known = list(SlurmSettings.model_fields)
    for key in values.keys() - set(known):
        raise ConfigError(f"{profile}: unknown key {show(key)}.{suggest_name(str(key), known)}")
    merged = {**values, **flags}
    for name in LISTS:
        listed = values.get(name) or []
        merged[name] = [*(listed if isinstance(listed, list) else [listed]), *flags.get(name, ())]
    try:
        return SlurmSettings.model_validate(merged)
    except ValidationError as e:
        error = e.errors()[0]
        where = [flag(str(k)) if k in flags else f"{profile}: {k}" for k in error["loc"][:1]]
        raise ConfigError(": ".join([*where, explain(error)])) from e
