"""The sections of a config: the type, default, limits and description of every key.

Checks within one section are here; checks across sections are in `workflow.config.loader`.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shlex
import shutil
import unicodedata
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationInfo,
    field_validator,
    model_serializer,
    model_validator,
)

from workflow.config.aliases import add_to_schema
from workflow.plugins import (
    MAX_COUNT,
    MAX_REPEATS,
    MAX_SECONDS,
    MAX_SIZE,
    coerce,
    parse_number,
    show,
)
from workflow.streams.backpressure import Backpressure, OnFull, OnNoReader, check_backpressure
from workflow.streams.file_queue import existing_files
from workflow.streams.series_files import detect_contact_engine, resolve_source

log = logging.getLogger(__name__)

MAX_NAME_BYTES = 200  # leaves room for a timestamp in a file name
MAX_STEPS = 10**18  # for thresholds that are only compared with a counter
CONTACT_TIMEOUT_S = 3600.0  # a large external simulation may write this rarely
QUEUE_KEYS = ("on_full", "queue", "max_stall_s", "max_end_stall_s", "on_no_reader", "spill_mb")

MAX_REDUCERS = 256  # the size of an all-reduce schedule is quadratic in this


def _as_text(value: Any) -> Any:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return json.dumps(value) if isinstance(value, int | float) else value


def _check_name(name: str) -> str:
    """Accept a name in any script that is safe as part of a file name."""
    if not name or not all(c in "_.-" or unicodedata.category(c)[0] in "LMN" for c in name):
        raise ValueError(f"must consist of letters, digits, '_', '.' and '-' (got {show(name)})")
    if len(name.encode()) > MAX_NAME_BYTES:
        raise ValueError(f"must be at most {MAX_NAME_BYTES} bytes long")
    return name


PlugIn = dict[str, Any]  # {use: package.module:Name, field: value, ...}
MAX_TILES = 2**16

Count = Annotated[int, Field(ge=1, le=MAX_COUNT)]
CountOrZero = Annotated[int, Field(ge=0, le=MAX_COUNT)]
SmallCount = Annotated[int, Field(ge=1, le=MAX_REPEATS)]
Steps = Annotated[int, Field(ge=1, le=MAX_STEPS)]
StepsOrZero = Annotated[int, Field(ge=0, le=MAX_STEPS)]
Seconds = Annotated[float, Field(gt=0, le=MAX_SECONDS)]
Rate = Annotated[float, Field(gt=0, le=MAX_SIZE)]
Devices = Annotated[float, Field(ge=0, le=MAX_REPEATS)]
Engine = Literal["sst", "bp5", "zarr", "hdf5", "json"]
Text = Annotated[str, BeforeValidator(_as_text)]
Name = Annotated[Text, AfterValidator(_check_name)]
Location = Annotated[str, Field(min_length=1)]
Kind = Literal["transform", "partner", "shard", "learner", "reducer"]  # of an actor


def _add_aliases(schema: dict[str, Any], section: type[Any]) -> None:
    if section.KEY is not None:
        add_to_schema(schema, section.KEY)


class ConfigSection(BaseModel):
    """An immutable group of config keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, json_schema_extra=_add_aliases)

    KEY: ClassVar[str | None] = None  # the section's entry in the alias table, if it has one

    @field_validator("*", mode="before")
    @classmethod
    def _coerce(cls, value: Any, info: ValidationInfo) -> Any:
        return coerce(cls.model_fields[str(info.field_name)].annotation, value)


class StreamConfig(ConfigSection):
    """How frames are transported from the simulation."""

    KEY = "source.stream"

    engine: Engine = Field(
        "sst",
        description="Transport or file format; inferred from the path of a `contact`. `zarr` is "
        "an archive of `billow record`; `hdf5` and `json` need the `hdf5` extra.",
    )
    encoding: Literal["variable_based", "group_based"] = Field(
        "variable_based", description="openPMD iteration encoding that the producer writes."
    )
    parameters: dict[str, Text] = Field(
        {"DataTransport": "WAN"}, description="ADIOS2 engine parameters, under their ADIOS2 names."
    )
    on_full: OnFull = Field(
        "block", description="What the producer does when its queue is full (SST only)."
    )
    queue: Count = Field(2, description="Number of iterations that may wait in memory for readers.")
    max_stall_s: Seconds | None = Field(
        None,
        description="With `block` or `spill`: seconds that the simulation waits before it drops "
        "the newest iteration. Unlimited by default.",
    )
    max_end_stall_s: Seconds | None = Field(
        None,
        description="Seconds without reader progress at the end of the stream before queued "
        "iterations are lost and the producer fails. Unlimited by default.",
    )
    on_no_reader: OnNoReader = Field(
        "wait", description="What the producer does while no reader is connected."
    )
    spill_mb: Count = Field(
        1024, description="With `spill`: MiB that may be queued on disk in the run folder."
    )
    open_deadline_s: Seconds = Field(60.0, description="Seconds to keep trying to open the stream.")
    silence_s: Seconds = Field(
        10.0, description="Seconds without new data before the stream is reported as stalled."
    )
    lost_deadline_s: Seconds = Field(
        300.0,
        description="Seconds that the stream may stall before the producer counts as lost; also "
        "how long `on_lost: wait` waits. The default for a `contact` is 3600.",
    )

    @model_validator(mode="after")
    def _one_queue(self) -> StreamConfig:
        if self.engine != "sst" and (given := self.chosen()):
            raise ValueError(
                f"{', '.join(given)}: only valid with engine sst; a file is never full"
            )
        if "queue" in self.model_fields_set and "QueueLimit" in self.parameters:
            raise ValueError("set either 'queue' or the parameter QueueLimit, not both")
        if self.on_full == "latest" and "queue" in self.model_fields_set and self.queue > 1:
            raise ValueError("on_full: latest has a queue of 1. Remove 'queue', or use drop_oldest")
        check_backpressure(self.pressure(Path()), self.parameters)
        return self

    def chosen(self) -> list[str]:
        """Return the backpressure keys that were set explicitly."""
        return [key for key in QUEUE_KEYS if key in self.model_fields_set]

    @model_serializer(mode="wrap")
    def _as_given(self, dump: Any) -> dict[str, Any]:
        """Omit unset backpressure keys, which could conflict when the dump is read back."""
        return {k: v for k, v in dump(self).items() if k not in QUEUE_KEYS or k in self.chosen()}

    def pressure(self, spool: Path) -> Backpressure:
        """Return the writer's backpressure policy; `spool` is the folder for spilled data."""
        return Backpressure(
            on_full=self.on_full,
            queue=self.queue,
            max_stall_s=self.max_stall_s,
            max_end_stall_s=self.max_end_stall_s,
            on_no_reader=self.on_no_reader,
            spill_bytes=self.spill_mb * 2**20,
            spool=spool,
        )


class SecondaryStreamConfig(ConfigSection):
    """A secondary stream of the same simulation, joined with the main stream by iteration."""

    contact: Location = Field(
        description="Path of an SST contact file, or of a BP, HDF5 or JSON series."
    )
    engine: Engine | None = Field(
        None,
        description="By default `sst` if the main stream uses it, otherwise inferred from the "
        "path.",
    )
    parameters: dict[str, Text] | None = Field(
        None, description="ADIOS2 engine parameters. By default those of `source.stream`."
    )
    window: Count = Field(
        4, description="Number of iterations that one stream may be ahead of the other."
    )

    @model_validator(mode="before")
    @classmethod
    def _path_alone(cls, given: Any) -> Any:
        return {"contact": given} if isinstance(given, str) else given

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: Any, handler: Any) -> dict[str, Any]:
        return {"anyOf": [{"type": "string"}, handler(schema)]}


def _infer_engine(contact: str, follow: Any) -> str:
    engine, path = detect_contact_engine(contact), Path(contact)
    if follow is not True or Path(f"{contact}.sst").exists():
        return engine
    if not resolve_source(path).suffix and not existing_files(path, engine):
        raise ValueError(
            f"follow: '{contact}' has no output yet, so its format is unknown. Give a pattern "
            "with an extension, such as diags/openpmd_%T.bp5, or set source.stream.engine"
        )
    return engine


def _parameter_value(value: Any) -> Any:
    if not isinstance(value, str | int | float) or value in (math.inf, -math.inf) or value != value:
        raise ValueError(f"must be a finite number or text (got {show(value)})")
    return value


def _split_command(given: Any) -> Any:
    return shlex.split(given) if isinstance(given, str) else given


def _anchor_files(words: list[str]) -> list[str]:
    """Make the names of existing files absolute, because members run in their own folders."""
    anchored = [os.path.abspath(word) if os.path.isfile(word) else word for word in words]
    on_path = bool(words) and os.sep not in words[0] and shutil.which(words[0])
    return [words[0], *anchored[1:]] if on_path else anchored


ParameterValue = Annotated[bool | int | float | str, BeforeValidator(_parameter_value)]
Command = Annotated[list[Text], BeforeValidator(_split_command), AfterValidator(_anchor_files)]


class ParameterRange(ConfigSection):
    """The interval of one parameter of an ensemble."""

    min: float = Field(description="Smallest value.")
    max: float = Field(description="Largest value.")
    log: bool = Field(False, description="Spread the values evenly in their logarithm.")
    integer: bool = Field(False, description="Use only whole numbers.")
    count: Annotated[int, Field(ge=2, le=MAX_SIZE)] | None = Field(
        None, description="Use only this many evenly spaced values, including both ends."
    )

    @model_validator(mode="after")
    def _usable(self) -> ParameterRange:
        if self.min >= self.max:
            raise ValueError(f"min ({self.min:g}) must be less than max ({self.max:g})")
        if self.log and self.min <= 0:
            raise ValueError("with 'log', min must be positive")
        if self.integer and (self.min % 1 or self.max % 1):
            raise ValueError("with 'integer', min and max must be whole numbers")
        return self


def _check_axis(given: Any) -> Any:
    """Validate a parameter as a range or a list, so that errors do not list both forms."""
    if isinstance(given, dict | ParameterRange):
        return ParameterRange.model_validate(given)
    if not isinstance(given, list | tuple) or not given:
        raise ValueError("must be a list of values, or a range such as {min: 0.1, max: 1}")
    return [_parameter_value(value) for value in given]


class EnsembleConfig(ConfigSection):
    """Many simulations that feed one run; see [ensembles](ensembles.md)."""

    command: Command | None = Field(
        None, description="Program and arguments of a member. Set this or `source.producer`."
    )
    launcher: Command = Field([], description="Prefix of each member's command: `[srun, -n1]`.")
    parameters: dict[Name, Annotated[ParameterRange | list[Any], BeforeValidator(_check_axis)]] = (
        Field({}, description="By name: a list of values, or a range such as `{min: 0.1, max: 1}`.")
    )
    members: Count | list[dict[Name, ParameterValue]] | None = Field(
        None, description="Number of members to sample, or the parameters of each member."
    )
    design: Literal["grid", "list", "sobol", "latin", "adaptive"] | None = Field(
        None, description="By default `sobol` for a number of `members`, and `grid` without them."
    )
    concurrency: SmallCount = Field(4, description="Number of members that run at once.")
    order: Literal["fixed", "arrival"] = Field(
        "fixed", description="`fixed` is reproducible; `arrival` does not wait for slow members."
    )
    output: Location | None = Field(
        None, description="A member's stream or files, relative to its folder. Found by default."
    )
    keep_files: bool = Field(False, description="Keep the folders of members that have ended.")
    retries: CountOrZero = Field(2, description="Number of times to restart a failed member.")
    timeout_s: Seconds | None = Field(
        CONTACT_TIMEOUT_S,
        description="Seconds to wait for a member's next output before restarting it, or `null`.",
    )
    max_failed: Annotated[float, Field(ge=0, le=1)] = Field(
        0.1, description="Fraction of members, rounded up, that may fail all their attempts."
    )

    @property
    def size(self) -> int:
        """The number of members; 0 for a grid with a continuous range."""
        if self.members is not None:
            return self.members if isinstance(self.members, int) else len(self.members)
        axes = self.parameters.values()
        return math.prod(len(axis) if isinstance(axis, list) else axis.count or 0 for axis in axes)

    @model_validator(mode="after")
    def _one_design(self) -> EnsembleConfig:
        members, design = self.members, self.design
        if isinstance(members, list):
            if self.parameters or design not in (None, "list"):
                raise ValueError("a list of 'members' takes neither 'parameters' nor 'design'")
            if len({frozenset(member) for member in members}) != 1:
                raise ValueError("'members' must list members that set the same parameters")
        elif design == "list":
            raise ValueError("design 'list' needs 'members' such as [{a: 1}, {a: 2}]")
        elif design is not None and (design == "grid") != (members is None):
            need = "takes no" if design == "grid" else "needs a number of"
            raise ValueError(f"design '{design}' {need} 'members'")
        elif not self.parameters and (members is None or design is not None):
            raise ValueError("set 'parameters', or only 'members' to vary just the seed")
        if not self.size:
            raise ValueError("set a number of 'members', or give every range a 'count' for a grid")
        if self.size > MAX_SIZE:
            raise ValueError(f"at most {MAX_SIZE:,} members are supported, got {self.size:,}")
        output = Path(self.output or "output.sst")
        if output.is_absolute() or ".." in output.parts:
            raise ValueError("'output' must be inside the member's folder, such as diags/out.bp5")
        if not self.command and output.suffix not in (".sst", ".bp5"):
            raise ValueError("the 'output' of a producer must end in .sst or .bp5")
        return self

    def check_source(self, source: SourceConfig) -> None:
        """Raise ValueError if another key of the source conflicts with an ensemble."""
        if source.contact is not None or bool(self.command) == (source.producer is not None):
            raise ValueError(
                "an ensemble needs exactly one of 'producer' and 'ensemble.command', and no "
                "'contact'"
            )
        if source.on_lost != "stop":
            raise ValueError("'on_lost' does not apply to an ensemble; use 'ensemble.retries'")
        stream = source.stream
        usual = ("sst", "variable_based", "wait")
        if (stream.engine, stream.encoding, stream.on_no_reader) != usual or stream.pressure(
            Path()
        ).queued_by_us:
            raise ValueError(
                "an ensemble needs the default engine, encoding and backpressure of 'stream'. For "
                "members that write files, set 'ensemble.output'"
            )


class SourceConfig(ConfigSection):
    """Where frames come from: a producer that the run starts, or an external stream."""

    KEY = "source"

    name: Name = Field("simulation", description="Name of the stream in the journal and ledger.")
    producer: PlugIn | None = Field(
        None, description="Producer plug-in that the run starts. Set either this or `contact`."
    )
    contact: Location | None = Field(
        None,
        description="Path of external data: an SST contact file, an archive, a BP, HDF5 or JSON "
        "series, or a `.pmd` file or folder that stands for one.",
    )
    ensemble: EnsembleConfig | None = Field(
        None, description="Run the `producer`, or a command, many times with different parameters."
    )
    follow: bool = Field(
        False,
        description="Wait for files that the simulation has yet to write, instead of stopping at "
        "the last existing one. Also applies to secondary streams.",
    )
    idle_timeout_s: Seconds = Field(
        300.0,
        description="With `follow`: seconds without new output after which the series has ended. "
        "Must exceed the time between two outputs.",
    )
    tiles: dict[Name, Count] = Field(
        {},
        description="Number of tiles per position axis: `{x: 2, z: 4}`. Tiles replace the writer's "
        "boxes, and each yields one sample per iteration.",
    )
    record: bool = Field(False, description="Also save the stream as an archive in the run folder.")
    partners: dict[Name, SecondaryStreamConfig] = Field(
        {},
        description="Further streams of the same simulation, by name: `{radiation: PATH}`. Their "
        "records are joined with those of the `contact`.",
    )
    stream: StreamConfig = Field(
        StreamConfig(), description="Transport, backpressure and timeouts of the stream."
    )
    on_lost: Literal["stop", "restart", "wait"] = Field(
        "stop",
        description="What to do if the simulation dies: fail the run, restart the `producer`, or "
        "wait for a new writer at the same `contact`.",
    )
    max_restarts: CountOrZero = Field(
        3, description="Maximum number of restarts of the simulation."
    )

    @model_validator(mode="before")
    @classmethod
    def _of_a_contact(cls, given: Any) -> Any:
        """For a contact, infer the engine from the path and drop the backpressure keys."""
        if not isinstance(given, dict) or not isinstance(given.get("contact"), str):
            return given
        stream = given.get("stream") or {}
        if not isinstance(stream, dict):
            return given
        idle = [key for key in QUEUE_KEYS if key in stream]
        if idle and given.get("producer") is None:
            log.warning(
                "source.stream: ignoring %s, because the writer of a contact controls its queue.",
                ", ".join(idle),
            )
        engine = stream.get("engine") or _infer_engine(given["contact"], given.get("follow"))
        left = {key: value for key, value in stream.items() if key not in idle}
        return {**given, "stream": {"engine": engine, "lost_deadline_s": CONTACT_TIMEOUT_S, **left}}

    @property
    def tile_count(self) -> int:
        """The number of tiles per iteration, or 0 if the writer's boxes are used."""
        return math.prod(self.tiles.values()) if self.tiles else 0

    @model_validator(mode="after")
    def _one_source(self) -> SourceConfig:
        if self.tile_count > MAX_TILES:
            raise ValueError(f"'tiles' must give at most {MAX_TILES} tiles, got {self.tile_count}")
        if self.ensemble is not None:
            self.ensemble.check_source(self)
        elif (self.producer is None) == (self.contact is None):
            raise ValueError("set exactly one of 'producer' and 'contact'")
        if self.contact is not None and self.on_lost == "restart":
            raise ValueError(
                "'on_lost: restart' needs a 'producer': a contact cannot be restarted; use 'wait'"
            )
        if self.on_lost == "wait" and (self.contact is None or self.stream.engine != "sst"):
            raise ValueError(
                "'on_lost: wait' needs a 'contact' and 'stream.engine: sst'. For a producer, use "
                "'restart'"
            )
        if self.follow and self.contact is None:
            raise ValueError("'follow' needs a 'contact': a producer is always read to its end")
        if self.partners and self.contact is None:
            raise ValueError(
                "'secondary_streams' need a 'contact': a producer writes all records to one stream"
            )
        if self.record and self.stream.engine != "sst":
            raise ValueError(f"record: the stream is a file already ({self.stream.engine})")
        if self.producer is not None and self.stream.engine in ("zarr", "hdf5", "json"):
            raise ValueError(
                f"stream.engine '{self.stream.engine}' is for a 'contact': a producer writes to "
                "sst or bp5"
            )
        return self

    @property
    def idle_s(self) -> float | None:
        """The idle timeout of readers, or None if they do not wait for further files."""
        return self.idle_timeout_s if self.follow else None


class TransformsConfig(ConfigSection):
    """Actors that turn frames into samples in transit."""

    KEY = "transforms"

    count: SmallCount = Field(2, description="Number of transform actors.")
    chain: Annotated[list[PlugIn], Field(min_length=1)] = Field(
        description="Transform plug-ins, applied to each frame in order."
    )
    assignment: str | PlugIn = Field(
        "SameHostFirst",
        description="How boxes are assigned to actors: `SameHostFirst`, `RoundRobin`, `Balanced`, "
        "`Broadcast`, or a plug-in such as `{use: workflow.ingest.assignments:Slabs, axis: "
        "y}`.",
    )
    boxes_per_actor: Count | None = Field(
        None,
        description="Maximum number of boxes that an actor reads per iteration. Unlimited by "
        "default.",
    )
    normaliser: PlugIn | None = Field(
        None, description="Normaliser plug-in that scales samples for training."
    )
    ahead: Count = Field(
        4, description="Number of transformed iterations that may wait for the replay buffer."
    )
    silent_s: Seconds = Field(
        20.0, description="Seconds before an unresponsive transform actor is replaced."
    )
    look_at_plasma: bool = Field(
        True, description="Periodically sample fields and density for the live page."
    )


class HeldOutConfig(ConfigSection):
    """Validation data: iterations that are never used for training.

    Each iteration is a window of earlier simulation time, so the loss over all windows measures
    forgetting. The summary's `loss_first` and `loss_last` are validation losses.
    """

    KEY = "held_out"

    every: Annotated[int, Field(ge=2, le=MAX_STEPS)] = Field(
        6, description="One in this many iterations is used for validation."
    )
    windows: Annotated[int, Field(ge=2, le=MAX_SIZE)] = Field(
        16, description="Maximum number of validation iterations kept, spread evenly over the run."
    )
    keep: Count = Field(
        256, description="Maximum number of samples kept, divided equally among the windows."
    )
    evaluate_every: Steps = Field(50, description="Training steps between evaluations.")
    evaluate_rows: Count = Field(
        64, description="Samples per evaluation during training, divided equally among the windows."
    )

    @model_validator(mode="after")
    def _some_of_each(self) -> HeldOutConfig:
        if min(self.keep, self.evaluate_rows) < self.windows:
            raise ValueError(
                f"'max_samples' ({self.keep}) and 'evaluate_samples' ({self.evaluate_rows}) must "
                f"be at least 'windows' ({self.windows}), so that every window has a sample"
            )
        return self


class ReplayRatioRange(ConfigSection):
    """An adaptive number of training batches per sample.

    The sequence of batches then depends on timing; the journal records it as replay/pace.
    """

    KEY = "replay.batches_per_sample"

    least: Rate = Field(description="Batches per sample while new samples are waiting.")
    most: Rate = Field(description="Maximum batches per sample while no new samples are waiting.")

    @model_validator(mode="after")
    def _in_order(self) -> ReplayRatioRange:
        if self.least > self.most:
            raise ValueError(f"min ({self.least:g}) must not exceed max ({self.most:g})")
        return self


class ReplayConfig(ConfigSection):
    """The replay buffer: one shard per micro-batch, each with recent samples and a reservoir."""

    KEY = "replay"

    use: str = Field("learners.replay:Shard", description="Class that implements a replay shard.")
    parts: SmallCount | None = Field(
        None,
        description="Number of micro-batches, each with its own replay shard. By default one per "
        "learner.",
    )
    now: Count = Field(10, description="Number of most recent samples that each shard holds.")
    reservoir: CountOrZero = Field(
        200, description="Number of older samples that each shard holds; 0 disables replay."
    )
    rows: Annotated[int, Field(ge=1, le=MAX_SIZE)] = Field(
        8, description="Samples per micro-batch, that is, per learner and training step."
    )
    replayed: Annotated[float, Field(ge=0, le=1)] = Field(
        0.5,
        description="Fraction of a micro-batch drawn from the reservoir; the rest are recent "
        "samples.",
    )
    keep: str | PlugIn = Field(
        "Uniform",
        description="Admission policy of a full reservoir: `Uniform`, `Everyone` or "
        "`TimeBalanced`.",
    )
    draw: str | PlugIn = Field(
        "Uniform", description="Sampling policy of the reservoir: `Uniform` or `ByLoss`."
    )
    evict: str | PlugIn = Field(
        "Uniform", description="Eviction policy: `Uniform`, `Oldest`, `TimeBalanced` or `ByLoss`."
    )
    batches_per_sample: Rate | ReplayRatioRange = Field(
        4.0,
        description="Micro-batches that a shard serves per inserted sample. A range such as "
        "`{min: 1, max: 16}` adapts to the speed of the simulation.",
    )
    stall_budget: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        None,
        description="Fraction of the time for which training may hold the simulation up, such as "
        "0.05. Fewer batches per sample are then trained if necessary, which depends on timing. "
        "Ignored if `source.contact` names files.",
    )
    memory_mb: Annotated[float, Field(gt=0, le=MAX_COUNT)] | None = Field(
        None,
        description="MiB of samples that a shard holds in [memory](replay.md#memory); the rest "
        "goes to disk. By default, large samples on Ray may take 40 % of a node.",
    )
    prepare: SmallCount = Field(
        2, description="Number of training steps whose batches are prepared in advance."
    )


class StagesConfig(ConfigSection):
    """Pipeline parallelism: each learner becomes a pipeline of actors that share the model."""

    count: Annotated[int, Field(ge=2, le=MAX_REPEATS)] = Field(
        2, description="Number of stages. The run has this many actors per learner."
    )
    split_at: list[Text] = Field(
        [],
        description="Name of the first layer of each stage after the first: `[blocks.4]`. By "
        "default, parameters and work are balanced.",
    )
    schedule: Literal["sync", "stale", "hybrid", "greedy"] = Field(
        "sync",
        description="`sync` equals unsplit training; `stale` does not wait for updates; `hybrid` "
        "is `stale`, then `sync`; `greedy` trains each stage on a loss of its own.",
    )
    sync_after: Steps | None = Field(None, description="With `hybrid`: number of `stale` steps.")
    activation_density: Annotated[float, Field(gt=0, le=1)] = Field(
        1.0, description="Fraction of each sample's activations that is sent, largest first."
    )

    @model_validator(mode="after")
    def _consistent(self) -> StagesConfig:
        if self.split_at and len(self.split_at) != self.count - 1:
            raise ValueError(
                f"'split_at' gives {len(self.split_at) + 1} stages, but 'count' is {self.count}"
            )
        if self.schedule == "hybrid" and self.sync_after is None:
            raise ValueError("'schedule: hybrid' needs 'sync_after', the number of stale steps")
        if self.schedule != "hybrid" and self.sync_after is not None:
            raise ValueError("'sync_after' needs 'schedule: hybrid'")
        return self

    def schedule_at(self, step: int) -> str:
        """Return the schedule of a training step: "sync", "stale" or "greedy"."""
        if self.sync_after is None:
            return self.schedule
        return "stale" if step < self.sync_after else "sync"


class LearnersConfig(ConfigSection):
    """The actors that compute gradients."""

    KEY = "learners"

    use: str = Field(
        "learners.learner:TorchLearner", description="Class that implements a learner."
    )
    count: SmallCount = Field(2, description="Number of learner actors.")
    model: PlugIn = Field(description="Model plug-in to train.")
    optimizer: PlugIn = Field(description="Optimizer plug-in, or a `torch.optim` class.")
    schedule: PlugIn | None = Field(
        None, description="A `torch.optim.lr_scheduler` class, advanced once per training step."
    )
    stages: StagesConfig | None = Field(
        None, description="Split the model into [pipeline stages](pipeline-stages.md)."
    )
    attacks: dict[int, PlugIn] = Field(
        {}, description="Attack plug-ins by learner index, for experiments with Byzantine workers."
    )
    threads: SmallCount = Field(1, description="Number of torch threads per learner.")
    checkpoint_every: Steps = Field(200, description="Training steps between checkpoints.")
    keep_checkpoints: Count = Field(3, description="Number of most recent checkpoints to keep.")
    silent_s: Seconds = Field(
        60.0, description="Seconds before an unresponsive learner is replaced."
    )
    max_restarts: CountOrZero = Field(
        20, description="Maximum number of restarts per hour, over actors of all kinds."
    )


class FaultConfig(ConfigSection):
    """A signal sent to a process at a given training step, to test fault tolerance."""

    KEY = "faults"

    at_step: StepsOrZero = Field(description="Training step at which the signal is sent.")
    node: Name = Field(
        description="Target, such as `learner-1`, `transform-0`, `shard-0`, `reducer`, `producer` "
        "or `recorder`."
    )
    signal: Literal["KILL", "STOP"] = Field(
        "KILL", description="`KILL` terminates the process; `STOP` suspends it."
    )
    for_s: Seconds | None = Field(
        None,
        description="With `STOP`: seconds until the process continues. By default it stays "
        "suspended.",
    )

    @model_validator(mode="after")
    def _comes_back(self) -> FaultConfig:
        if self.for_s is not None and self.signal == "KILL":
            raise ValueError("duration_s requires 'signal: STOP'; a killed process cannot continue")
        return self


class ClusterConfig(ConfigSection):
    """Where Ray runs. Without an address the run starts its own on this machine."""

    address: str | None = Field(
        None, description="Address of a Ray cluster. By default the run starts Ray on this machine."
    )
    object_store_mb: Annotated[int, Field(ge=80, le=MAX_COUNT)] = Field(
        512,
        description="Size in MiB of Ray's object store, if the run starts Ray. It is enlarged to "
        "hold large samples; see `replay.memory_mb`.",
    )
    interfaces: list[str] = Field(
        [],
        description="Network interfaces for gradients between hosts: `[ib0, ib1]`. Traffic is "
        "spread over them and survives the loss of one. By default, the one that Ray uses.",
    )
    cpus: dict[Kind, Devices] = Field(
        {},
        description="CPUs reserved per actor, by kind: `transform`, `partner`, `shard`, `learner` "
        "or `reducer`.",
    )
    gpus: dict[Kind, Devices] = Field(
        {}, description="GPUs reserved per actor, by kind: `{learner: 1}`."
    )


class DiagnosisConfig(ConfigSection):
    """Telemetry and [diagnosis](diagnosis.md) of runs on Ray."""

    enabled: bool = Field(True, description="Run a telemetry agent on each host.")
    act: bool = Field(
        False, description="Move actors off a faulty host, and gradients off a faulty link."
    )
    model: str | None = Field(
        None, description="Path of a classifier from `billow diagnose --train`."
    )
    max_mb: Annotated[float, Field(ge=1, le=MAX_COUNT)] = Field(
        32, description="MiB of the newest telemetry to keep in the run folder."
    )


class LimitsConfig(ConfigSection):
    """When to stop."""

    max_steps: Steps | None = Field(
        None, description="Stop after this many training steps. Unlimited by default."
    )
    steps_after_end: StepsOrZero = Field(
        0, description="Additional training steps from replay after the stream ends."
    )
    steps_while_lost: StepsOrZero = Field(
        100, description="Maximum training steps from replay while waiting for a lost producer."
    )
    max_dropped: Annotated[float, Field(gt=0, le=1)] = Field(
        0.9, description="Fraction of dropped boxes above which the run stops."
    )


class ReducerConfig(ConfigSection):
    """How the learners' gradients are aggregated into one update."""

    KEY = "reducer"

    use: str | None = Field(
        None, description="Class that implements a reducer. By default chosen from the other keys."
    )
    redundancy: SmallCount | str | PlugIn = Field(
        1,
        description="Odd number of learners that compute each micro-batch and vote on it; 1 "
        "disables voting. `Adaptive` uses 1 with audits, and more after a "
        "disagreement.",
    )
    tolerance: Annotated[float, Field(gt=0, lt=1)] | None = Field(
        None,
        description="With voting: largest difference, relative to their norm, at which gradients "
        "from different hardware agree. By default only identical machines vote "
        "together.",
    )
    placement: str | PlugIn = Field(
        "Redrawn",
        description="With voting: how learners are grouped. `Redrawn` (new groups every step), "
        "`Fixed`, `Latin` (Latin squares of prime order), or a plug-in.",
    )
    liars: SmallCount | None = Field(
        None,
        description="With voting: maximum number of Byzantine learners. By default just under "
        "half.",
    )
    count: Annotated[int, Field(ge=1, le=MAX_REDUCERS)] = Field(
        1,
        description="Number of reducer actors that share the aggregation. With 1, the learners "
        "aggregate among themselves where possible.",
    )
    copies: Annotated[int, Field(ge=1, le=MAX_REDUCERS)] = Field(
        1,
        description="Odd number of groups of `count` reducers that each compute the update. The "
        "bitwise majority is used, so 3 tolerates one Byzantine group.",
    )
    attacks: dict[int, PlugIn] = Field(
        {},
        description="Attack plug-ins that corrupt aggregation results, for experiments: by learner "
        "index or, with replicas, by reducer index.",
    )
    sends: Literal["update", "weights"] = Field(
        "update",
        description="What learners receive. With `weights`, each learner or reducer runs the "
        "optimizer on one shard.",
    )
    averaging: str | PlugIn = Field(
        "Cheapest",
        description="All-reduce schedule of the mean: `Cheapest`, `Direct`, `Ring`, "
        "`Grid`, or a plug-in such as `{use: workflow.averaging:Mesh, rows: 2, "
        "columns: 4}`.",
    )
    compression: PlugIn | None = Field(
        None, description="Compression plug-in for the traffic of the all-reduce."
    )
    rule: str | PlugIn = Field(
        "mean",
        description="Aggregation rule: a name in `learners.reducers`, such as `median`, or a "
        "plug-in.",
    )
    quorum: Annotated[float, Field(gt=0)] = Field(
        0.5,
        description="Gradients required for an update: a fraction if below 1, otherwise a count.",
    )
    deadline_s: Seconds = Field(
        20.0, description="Seconds to wait for the gradients of one training step."
    )
    max_skipped: Steps = Field(
        20, description="Maximum number of consecutive training steps without an update."
    )

    @field_validator("redundancy", mode="before")
    @classmethod
    def _quoted_number(cls, value: object) -> object:
        return parse_number(value) if isinstance(value, str) else value

    @model_validator(mode="after")
    def _checked(self) -> ReducerConfig:
        if self.copies % 2 == 0:
            raise ValueError(f"replicas must be an odd number (got {self.copies})")
        against = {
            "tolerance": self.tolerance is not None,
            "sends": self.sends == "weights",
            "compression": self.compression is not None,
        }
        if self.copies > 1 and (key := next((key for key, given in against.items() if given), "")):
            raise ValueError(
                f"replicas cannot be combined with '{key}', because their updates are compared "
                "bit for bit. Remove one of the two"
            )
        there = self.copies * self.count
        if self.copies > 1 and (wrong := [i for i in self.attacks if not 0 <= i < there]):
            raise ValueError(
                f"attacks names reducer {wrong[0]}, but there are {there} replicated reducers "
                "(replicas x count)"
            )
        return self

    @model_validator(mode="after")
    def _with_votes(self) -> ReducerConfig:
        of_votes = {
            "tolerance": self.tolerance is not None,
            "max_byzantine": self.liars is not None,
            "placement": self.placement != "Redrawn",
        }
        if not self.votes and (idle := [key for key, given in of_votes.items() if given]):
            raise ValueError(
                f"{', '.join(idle)}: has no effect without voting. Remove it, or set redundancy: 3"
            )
        if self.quorum > 1 and self.quorum % 1:
            raise ValueError(
                f"quorum must be a fraction below 1 or a whole number (got {self.quorum:g})"
            )
        return self

    @model_validator(mode="after")
    def _odd(self) -> ReducerConfig:
        if isinstance(self.redundancy, int) and self.redundancy % 2 == 0:
            raise ValueError(
                f"redundancy must be an odd number (got {self.redundancy}); an even number costs "
                "more and tolerates no more Byzantine learners"
            )
        return self

    @property
    def votes(self) -> bool:
        """Whether learners vote on what they computed."""
        return self.redundancy != 1

    def most_liars(self, learners: int) -> int:
        """Return the number of Byzantine learners that voting assumes."""
        return self.liars or max(1, (learners - 1) // 2)

    def wanted(self, learners: int) -> int:
        """Return the number of gradients that make a quorum."""
        if self.quorum >= 1:
            return int(self.quorum)
        return max(1, int(-(-learners * self.quorum // 1)))
