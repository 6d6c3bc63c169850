"""Determine the records, boxes and iterations of a source before the run starts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from workflow import streams
from workflow.config.loader import Config
from workflow.config.source import SourceConfig, secondary_engine
from workflow.data.abilities.source_abilities import EstimatesSize, ListsOutputs
from workflow.data.abilities.transform_abilities import supports
from workflow.data.protocols import Producer
from workflow.errors import BillowError, ConfigError
from workflow.streams.files.engines import (
    NEVER_OPENPMD,
)
from workflow.streams.files.foreign import refuse_foreign
from workflow.streams.files.queue import existing_files
from workflow.streams.files.series import (
    detect_contact_engine,
    series_exists,
)
from workflow.streams.generator import is_generator
from workflow.streams.layouts.formats import is_openpmd
from workflow.streams.layouts.numbering import ListedOutput
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.sst.contact import resolve_stream

if TYPE_CHECKING:
    from workflow.streams.readers.probe import RecordingInfo


@dataclass(frozen=True, kw_only=True)
class SourceSchema:
    """The schema of a source. None means that a value is unknown before the run starts."""

    records: tuple[str, ...] | None = None  # of an iteration
    boxes: int | None = None  # of an iteration
    iterations: int | None = None
    file_bytes: int | None = None  # of the largest iteration, if the source consists of files
    outputs: tuple[ListedOutput, ...] = ()  # the first ones in these files
    # For secondary files in another order than the main ones: the common iterations, in that order.
    reordered: Mapping[str, tuple[int, ...]] = field(default_factory=dict)


def infer_source_schema(config: Config, producer: Producer | None) -> SourceSchema:
    """Inspect the producer or the files of a source; raise ConfigError if they are unusable."""
    source = config.source
    try:
        if is_generator(source.producer):  # only its first output shows the records
            return SourceSchema(boxes=source.tile_count or 1)
        if producer is not None:
            return _schema_of_producer(source, producer)
        if source.contact is None:  # an ensemble of commands
            return SourceSchema()
        for name, secondary in source.secondary_streams.items():
            if secondary_engine(source.stream.engine, secondary) == "sst":
                _refuse_file(secondary.contact, f"source.secondary_streams.{name}")
        if source.stream.engine == "sst":
            _refuse_file(source.contact, "source.stream")
            refuse_foreign(resolve_stream(source.contact), waiting=True)
            return SourceSchema()
        return _schema_of_files(source, source.contact)
    except ConfigError:
        raise
    except ArithmeticError as e:
        raise ConfigError(
            f"source: a setting is too large or too small to compute with: {e!r}."
        ) from e
    except BillowError as e:
        raise ConfigError(f"source: {e}") from e


def _schema_of_producer(source: SourceConfig, producer: Producer) -> SourceSchema:
    if supports(producer, EstimatesSize):
        producer.iteration_bytes()  # overflows now, rather than after the start
    return SourceSchema(
        records=producer.offers(),
        boxes=source.tile_count or producer.boxes(),
        iterations=len(producer.outputs) if supports(producer, ListsOutputs) else None,
    )


def _schema_of_files(source: SourceConfig, contact: str) -> SourceSchema:
    engine = source.stream.engine
    if source.layout is None and engine in NEVER_OPENPMD:
        raise ConfigError(streams.needs_layout(contact))
    if source.follow:
        existing_files(Path(contact), engine)  # refuses an ambiguous source
        return SourceSchema()  # later files may have other records and boxes
    main = _describe(contact, engine, "source.contact", source.layout)
    schema = SourceSchema(
        boxes=source.tile_count or main.boxes,
        iterations=len(main.iterations) if main.finished else None,
        file_bytes=main.iteration_bytes,
        outputs=main.outputs,
    )
    records = {*main.records, *main.occasional}
    for name, secondary in source.secondary_streams.items():
        own_engine = secondary_engine(engine, secondary)
        if own_engine == "sst":
            return schema  # its records are unknown until it is opened
        other = _describe(secondary.contact, own_engine, f"source.secondary_streams.{name}")
        records.update(other.records, other.occasional)
        order = _common_iterations(other, main)
        if main.finished and other.finished and order != _common_iterations(main, other):
            schema = replace(schema, reordered={**schema.reordered, name: order})
    return replace(schema, records=tuple(sorted(records)))


def _common_iterations(series: RecordingInfo, other: RecordingInfo) -> tuple[int, ...]:
    in_other = set(other.iterations)
    return tuple(number for number in dict.fromkeys(series.iterations) if number in in_other)


def _refuse_file(contact: str, where: str) -> None:
    """Raise ConfigError if the config would wait for a stream at the path of a file series."""
    engine = detect_contact_engine(contact)
    if engine != "sst" and series_exists(Path(contact), engine):
        raise ConfigError(
            f"{where}.engine is sst, but '{contact}' is a {engine} series. Remove the key "
            "to infer the engine from the path."
        )


def _describe(
    contact: str, engine: str, where: str, layout: SourceLayout | None = None
) -> RecordingInfo:
    if not series_exists(Path(contact), engine):
        raise ConfigError(
            f"{where}: there is no '{contact}'. Give the path of a series, or set "
            "source.follow=true to wait for its files, or engine: sst to wait for a stream."
        )
    try:
        return streams.describe(Path(contact), engine, layout)
    except BillowError as e:
        if layout is None and is_openpmd(Path(contact), engine) is False and engine != "bp5":
            raise ConfigError(f"{where}: {streams.needs_layout(contact)}") from e
        raise
