"""How frames travel: one door for all engines.

    writer = open_writer("sst", path, series)       reader = open_reader("sst", path, name="a")
    writer.put(frames)            ──────▶           arrival = reader.poll()
    writer.close()                                  arrival.read(arrival.boxes, ["e/momentum"])

Engines: `sst` between processes, `bp5` a file (finished, growing, or a series of files), `zarr` an
archive (finished or growing, docs/recording.md), to be read also `hdf5` and `json` (finished files,
extra `hdf5`), and `MemoryStream` inside one process.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.errors import ConfigError
from workflow.streams.backpressure import Backpressure, check_backpressure
from workflow.streams.contact import Contact
from workflow.streams.memory import MemoryStream
from workflow.streams.openpmd.schema import check_encoding
from workflow.types import Series

if TYPE_CHECKING:
    from workflow.streams.adios.reader import AdiosReader
    from workflow.streams.adios.writer import AdiosWriter
    from workflow.streams.archive.reader import ArchiveReader
    from workflow.streams.archive.writer import ArchiveWriter
    from workflow.streams.hdf5_reader import ApiReader
    from workflow.streams.probe import RecordingInfo
    from workflow.streams.proxy_reader import ProxyReader
    from workflow.streams.queued_writer import QueuedWriter

__all__ = ["Backpressure", "MemoryStream", "describe", "open_reader", "open_writer"]

WRITERS = {"sst": "SST", "bp5": "BP5", "zarr": "zarr"}
READERS = {
    "sst": "SST", "bp5": "BP", "bp4": "BP", "zarr": "zarr", "hdf5": "hdf5", "json": "json",
}  # fmt: skip


def open_writer(
    engine: str,
    path: Path | str,
    series: Series,
    *,
    parameters: Mapping[str, str] | None = None,
    encoding: str = "variable_based",
    pressure: Backpressure | None = None,
) -> AdiosWriter | QueuedWriter | ArchiveWriter:
    """The producer's end. `parameters` keep ADIOS2's names; see `engine.sst_parameters`.

    Defaults for sst: QueueFullPolicy Block, DataTransport WAN, RendezvousReaderCount 1,
    NetworkInterface the loopback; QueueLimit is the `queue` of `pressure`. Waits for the readers
    to come. Without a `pressure` a full queue blocks, and with no reader left what is put is lost.
    For zarr: compression ("lz4", "zstd" or "none") and level; `encoding` plays no part.
    """
    kind = _engine(engine, WRITERS)
    if kind == "zarr":
        from workflow.streams.archive.writer import ArchiveWriter

        return ArchiveWriter(path, series, parameters=parameters or {})
    checked = check_encoding(encoding)
    chosen = dict(parameters or {})
    if pressure is not None and kind == "SST":
        check_backpressure(pressure, chosen)
        if pressure.queued_by_us:
            from workflow.streams.queued_writer import QueuedWriter

            return QueuedWriter(
                path, series, parameters=chosen, encoding=checked, pressure=pressure
            )
        chosen.setdefault("QueueLimit", str(pressure.queue))
    from workflow.streams.adios.writer import AdiosWriter

    return AdiosWriter(
        kind,
        path,
        series,
        parameters=chosen,
        encoding=checked,
        waits_for_reader=pressure is not None and pressure.on_no_reader == "wait",
    )


def open_reader(
    engine: str,
    path: Path | str,
    *,
    name: str,
    contact: Contact | None = None,
    parameters: Mapping[str, str] | None = None,
    silence_s: float = 30.0,
    deadline_s: float | None = 60.0,
    lost_s: float = 300.0,
    follow: bool = True,
    apart: bool = False,
) -> AdiosReader | ProxyReader | ArchiveReader | ApiReader:
    """A consumer's end; its frames carry `name` as their stream.

    Waits at most `deadline_s` for the stream to be there, else StreamTimeout. After `silence_s`
    without an iteration the state is STALLED. For bp5, `path` is a BP folder, a pattern such as
    "simData_%06T.bp5" or a folder of BP folders; a file without an end is followed, or, with
    follow=False, is PRODUCER_LOST at its last whole step. A followed file of a foreign writer
    is PRODUCER_LOST when nothing was written to it for `lost_s`. The same holds for an archive
    (zarr). For hdf5 and json, `path` is a finished file, a pattern or a folder, read by openPMD-api
    (else ConfigError); parameters, silence_s and follow say nothing to it. For sst, a `contact`
    that somebody looked up elsewhere is used in place of the file at `path`; StreamBroken if its
    writer is gone. A process that may be killed at any moment reads sst `apart`: its death does no
    harm to the writer, also while it waits to be let in (with a contact and deadline_s None: for
    ever).
    """
    kind = _engine(engine, READERS)
    if kind == "SST" and apart:
        from workflow.streams.proxy_reader import ProxyReader

        return ProxyReader(
            path,
            contact=contact,
            name=name,
            parameters=parameters or {},
            silence_s=silence_s,
            deadline_s=deadline_s,
        )
    assert deadline_s is not None, "only a reader of sst that is apart waits for ever"
    if kind == "zarr":
        from workflow.streams.archive.reader import ArchiveReader

        return ArchiveReader(
            path,
            name=name,
            silence_s=silence_s,
            deadline_s=deadline_s,
            lost_s=lost_s,
            follow=follow,
        )
    if kind in ("hdf5", "json"):
        from workflow.streams.hdf5_reader import ApiReader

        return ApiReader(kind, path, name=name, deadline_s=deadline_s)
    from workflow.streams.adios.reader import AdiosReader

    return AdiosReader(
        kind,
        path,
        contact=contact,
        name=name,
        parameters=parameters or {},
        silence_s=silence_s,
        deadline_s=deadline_s,
        lost_s=lost_s,
        follow=follow,
    )


def describe(path: Path | str, engine: str = "bp5") -> RecordingInfo:
    """What a recording holds: its Series, records, boxes, iterations. Raises DataError.

    A BP series is looked through in a process apart: a damaged file may crash the engine.
    """
    if engine.lower() in ("zarr", "hdf5", "json"):  # read safely already
        from workflow.streams.probe import describe as describe_in_process

        return describe_in_process(path, engine)
    from workflow.streams.probe_main import describe_in_subprocess

    return describe_in_subprocess(path, engine)


def _engine(engine: str, known: Mapping[str, str]) -> str:
    if engine.lower() not in known:
        raise ConfigError(
            f"engine: wanted one of {', '.join(known)}, got '{engine}'. (In one process use "
            "MemoryStream.)"
        )
    return known[engine.lower()]
