"""The `source` section of a config."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

from pydantic import (
    Field,
    model_serializer,
    model_validator,
)

from workflow.config.ensemble import EnsembleConfig, is_inside
from workflow.config.section import (
    CONTACT_TIMEOUT_S,
    MAX_TILES,
    ConfigSection,
    Count,
    CountOrZero,
    Engine,
    Location,
    Name,
    PlugIn,
    Seconds,
    Text,
)
from workflow.errors import ConfigError
from workflow.streams.backpressure import Backpressure, OnFull, OnNoReader, check_backpressure
from workflow.streams.files.queue import existing_files
from workflow.streams.files.series import (
    PATTERN,
    detect_contact_engine,
    detect_engine,
    resolve_source,
)
from workflow.streams.layouts.spec import SourceLayout

log = logging.getLogger(__name__)

QUEUE_KEYS = ("on_full", "queue", "max_stall_s", "max_end_stall_s", "on_no_reader", "spill_mb")


class StreamConfig(ConfigSection):
    """How frames are transported from the simulation."""

    engine: Engine = Field(
        "sst",
        description="Transport or file format; inferred from the path of a `contact`. `zarr` is "
        "an archive of `billow record`, or any store with a `layout`. See [input formats]"
        "(input-formats.md) for the extras that some need.",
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
    queue: Count = Field(2, description="Number of outputs that may wait in memory for readers.")
    max_stall_s: Seconds | None = Field(
        None,
        description="With `block` or `spill`: seconds that the simulation waits before it drops "
        "the newest output. Unlimited by default.",
    )
    max_end_stall_s: Seconds | None = Field(
        None,
        description="Seconds without reader progress at the end of the stream before queued "
        "outputs are lost and the producer fails. Unlimited by default.",
    )
    on_no_reader: OnNoReader = Field(
        "wait", description="What the producer does while no reader is connected."
    )
    spill_mb: Count = Field(
        1024, description="With `spill`: MiB that may be queued on disk in the run folder."
    )
    open_timeout_s: Seconds = Field(
        60.0,
        description="Seconds to wait for the stream to appear. A job waits for as long as its "
        "`--simulation` runs.",
    )
    idle_timeout_s: Seconds = Field(
        10.0,
        description="Seconds without new data before the stream is reported as stalled. A slow "
        "simulation gets three times its longest recent pause, and a `contact` 30 times this "
        "value for its second output.",
    )
    lost_timeout_s: Seconds = Field(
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
    """A further stream of the simulation, joined with the main stream output by output."""

    contact: Location = Field(
        description="Path of an SST contact file, or of a BP, HDF5 or JSON series."
    )
    engine: Engine | None = Field(None, description="By default inferred from the path.")
    parameters: dict[str, Text] | None = Field(
        None, description="ADIOS2 engine parameters. By default those of `source.stream`."
    )
    window: Count = Field(
        4, description="Number of outputs that one stream may be ahead of the other."
    )

    @model_validator(mode="before")
    @classmethod
    def _path_alone(cls, given: Any) -> Any:
        return {"contact": given} if isinstance(given, str) else given

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: Any, handler: Any) -> dict[str, Any]:
        return {"anyOf": [{"type": "string"}, handler(schema)]}


def secondary_engine(engine: str, secondary: SecondaryStreamConfig) -> str:
    """Return the engine of a secondary stream, which follows from its own path.

    The main stream's `engine` decides only for a name without an extension that does not exist.

    Raises:
        ConfigError: The path is ambiguous, or does not show the format yet.
    """
    if secondary.engine is not None:
        return secondary.engine
    if Path(f"{secondary.contact}.sst").exists():
        return detect_contact_engine(secondary.contact)
    path = resolve_source(Path(secondary.contact))
    own = detect_engine(path, otherwise="sst" if engine == "sst" else "bp5")
    names_files = path.is_dir() or PATTERN.search(path.name)
    if names_files and not path.suffix and not existing_files(path, own):
        raise ConfigError(
            f"source.secondary_streams: '{secondary.contact}' has no output yet, so its format is "
            "unknown. Give a path with an extension, such as e_radAmplitudes_%T.bp5."
        )
    return own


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


class SourceConfig(ConfigSection):
    """Where frames come from: a producer that the run starts, or an external stream."""

    name: Name = Field("simulation", description="Name of the stream in the journal and ledger.")
    producer: PlugIn | None = Field(
        None, description="Producer plug-in that the run starts. Set either this or `contact`."
    )
    contact: Location | None = Field(
        None,
        description="Path of external data: an SST contact file, an archive, a BP, HDF5, JSON, "
        "NetCDF, GRIB, Zarr, .npy, .pt or VTK series, an OpenFOAM case, or a `.pmd` file or folder "
        "that stands for one.",
    )
    layout: SourceLayout | None = Field(
        None,
        description="The meaning of the arrays of a source that is not openPMD; see "
        "[layouts](input-formats.md#layouts). `billow init --from` writes it.",
    )
    ensemble: EnsembleConfig | None = Field(
        None, description="Run the `producer`, or a command, many times with different parameters."
    )
    follow: bool = Field(
        False,
        description="Wait for files that the simulation has yet to write, instead of stopping at "
        "the last existing one. Also applies to secondary files, which are always followed "
        "beside a live stream.",
    )
    idle_timeout_s: Seconds = Field(
        300.0,
        description="With `follow`: seconds without new output after which the series has ended. "
        "Must exceed the time between two outputs.",
    )
    tiles: dict[Name, Count] = Field(
        {},
        description="Number of tiles per position axis: `{x: 2, z: 4}`. Tiles replace the writer's "
        "boxes, and each yields one sample per output.",
    )
    record: bool = Field(False, description="Also save the stream as an archive in the run folder.")
    secondary_streams: dict[Name, SecondaryStreamConfig] = Field(
        {},
        description="Further streams of the same simulation, by name: `{radiation: PATH}`. Their "
        "records are joined with those of the `contact`. In an ensemble, the paths are relative "
        "to each member's folder.",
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

    @model_validator(mode="wrap")
    @classmethod
    def _of_a_contact(cls, given: Any, validate: Callable[[Any], SourceConfig]) -> SourceConfig:
        """For a contact, infer the engine from the path and drop the backpressure keys."""
        if not isinstance(given, dict) or not isinstance(given.get("contact"), str):
            return validate(given)
        stream = given.get("stream") or {}
        if not isinstance(stream, dict):
            return validate(given)
        idle = [key for key in QUEUE_KEYS if key in stream]
        if idle and given.get("producer") is None:
            log.warning(
                "source.stream: ignoring %s, because the writer of a contact controls its queue.",
                ", ".join(idle),
            )
        engine = stream.get("engine") or _infer_engine(given["contact"], given.get("follow"))
        left = {key: value for key, value in stream.items() if key not in idle}
        defaults = {"engine": engine, "lost_timeout_s": CONTACT_TIMEOUT_S}
        source = validate({**given, "stream": defaults | left})
        # A copy of the keys that were set must infer them again, as its contact may be another.
        source.stream.model_fields_set.intersection_update(left)
        return source

    @property
    def tile_count(self) -> int:
        """The number of tiles per output, or 0 if the writer's boxes are used."""
        return math.prod(self.tiles.values()) if self.tiles else 0

    @model_validator(mode="after")
    def _one_source(self) -> SourceConfig:
        if self.tile_count > MAX_TILES:
            raise ValueError(f"'tiles' must give at most {MAX_TILES} tiles, got {self.tile_count}")
        if self.ensemble is not None:
            self._check_ensemble(self.ensemble)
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
        if self.layout is not None and self.producer is not None:
            raise ValueError("'layout' is not for a 'producer', which describes its own output")
        if self.layout is not None and self.ensemble is not None and self.layout.has_trajectories:
            raise ValueError("in an 'ensemble', the 'layout' describes one member's trajectory")
        if self.secondary_streams and self.producer is not None:
            raise ValueError(
                "'secondary_streams' need a 'contact': a producer writes all records to one stream"
            )
        if self.record and self.stream.engine != "sst":
            raise ValueError(f"record: the stream is a file already ({self.stream.engine})")
        if self.producer is not None and self.stream.engine not in ("sst", "bp5"):
            raise ValueError(
                f"stream.engine '{self.stream.engine}' is for a 'contact': a producer writes to "
                "sst or bp5"
            )
        return self

    def _check_ensemble(self, ensemble: EnsembleConfig) -> None:
        """Raise ValueError if another key of the source conflicts with an ensemble."""
        kinds = [self.producer is not None, bool(ensemble.command), bool(ensemble.files)]
        if self.contact is not None or sum(kinds) != 1:
            raise ValueError(
                "an ensemble needs exactly one of 'producer', 'ensemble.command' and "
                "'ensemble.files', and no 'contact'"
            )
        if self.secondary_streams and self.producer is None:
            self._check_secondary_of_members(ensemble)
        if self.on_lost != "stop":
            raise ValueError("'on_lost' does not apply to an ensemble; use 'ensemble.retries'")
        stream = self.stream
        usual = ("sst", "variable_based", "wait")
        if (stream.engine, stream.encoding, stream.on_no_reader) != usual or stream.pressure(
            Path()
        ).queued_by_us:
            raise ValueError(
                "an ensemble needs the default engine, encoding and backpressure of 'stream'. For "
                "members that write files, set 'ensemble.output'"
            )

    def _check_secondary_of_members(self, ensemble: EnsembleConfig) -> None:
        if ensemble.files:
            raise ValueError("list the secondary series of each simulation in 'ensemble.files'")
        if ensemble.output is None:
            raise ValueError("with 'secondary_streams', name the main one in 'ensemble.output'")
        for name, secondary in self.secondary_streams.items():
            path = Path(secondary.contact)
            if not (is_inside(path) and path.suffix):
                raise ValueError(
                    f"secondary stream '{name}' must be inside the member's folder and have an "
                    "extension, such as radiationOpenPMD/e_radAmplitudes.bp5"
                )
            if secondary.engine is not None:
                raise ValueError(
                    f"remove the engine of secondary stream '{name}': for a member it follows from "
                    "the extension, which is .sst for a live stream"
                )
            if path.suffix == ".sst" and not ensemble.output.endswith(".sst"):
                raise ValueError(
                    f"secondary stream '{name}' is live, so 'ensemble.output' must be live too: "
                    "files are read only after a member has exited"
                )

    @property
    def joined_streams(self) -> dict[str, SecondaryStreamConfig]:
        """The secondary streams that have a reader of their own. Members join theirs themselves."""
        return {} if self.ensemble is not None else self.secondary_streams

    @property
    def simulation_can_wait(self) -> bool:
        """Whether a slow run holds up a simulation. Files do not, but the turns of members do."""
        if self.ensemble is not None:
            return not self.ensemble.files
        engine = self.stream.engine
        others = (secondary_engine(engine, one) for one in self.secondary_streams.values())
        return engine == "sst" or "sst" in others

    @property
    def idle_s(self) -> float | None:
        """The idle timeout of readers, or None if they do not wait for further files."""
        return self.idle_timeout_s if self.follow else None
