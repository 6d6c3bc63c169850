"""Open readers and writers of frames with any engine.

    writer = open_writer("sst", path, series)       reader = open_reader("sst", path, name="a")
    writer.put(frames)            ──────▶           arrival = reader.poll()
    writer.close()                                  arrival.read(arrival.boxes, ["e/momentum"])

Engines:

- `sst`: a live stream between processes.
- `bp5`: a finished or growing file, or a series of files (`bp4` is read-only).
- `zarr`: a finished or growing archive (see docs/input-formats.md).
- `hdf5`, `json`: a file or a series of files, read-only; they require the `hdf5` extra.
- `netcdf`, `npy`: likewise, with a layout. So are `hdf5` and `zarr` files that are not openPMD.
- `vtk`, `xarray`, `torch`: likewise, through PyVista, a plug-in of xarray, or `torch.load`.

Within one process, use `memory.MemoryStream`.

`readers` and `writers` have a module per format. They build on `openpmd`, which converts between
frames and steps, on the formats' own packages (`adios`, `archive`, `hdf5`, `layouts`, `vtk`), and
on `sst` and `files`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.data.types import Series
from workflow.streams.backpressure import Backpressure, check_backpressure
from workflow.streams.files.engines import FORMATS
from workflow.streams.files.foreign import refuse_foreign
from workflow.streams.files.series import detect_engine
from workflow.streams.openpmd.schema import check_encoding
from workflow.streams.readers.opening import (
    READERS,
    known_engine,
    needs_layout,
    open_reader,
    resolve_engine_path,
)
from workflow.streams.sst.contact import Contact

if TYPE_CHECKING:
    from workflow.streams.layouts.spec import SourceLayout
    from workflow.streams.readers.probe import RecordingInfo
    from workflow.streams.writers.adios import AdiosWriter
    from workflow.streams.writers.archive import ArchiveWriter
    from workflow.streams.writers.queued import QueuedWriter

__all__ = [
    "Backpressure",
    "Contact",
    "describe",
    "needs_layout",
    "open_reader",
    "open_writer",
]

WRITERS = {"sst": "SST", "bp5": "BP5", "zarr": "zarr"}


def open_writer(
    engine: str,
    path: Path | str,
    series: Series,
    *,
    parameters: Mapping[str, str] | None = None,
    encoding: str = "variable_based",
    pressure: Backpressure | None = None,
) -> AdiosWriter | QueuedWriter | ArchiveWriter:
    """Open a stream for writing. With sst, block until the initial readers connect.

    Args:
        engine: "sst", "bp5" or "zarr".
        path: Name of the SST stream, or the folder to write.
        series: Metadata shared by all iterations.
        parameters: ADIOS2 engine parameters. The sst defaults are QueueFullPolicy Block,
            DataTransport WAN, RendezvousReaderCount 1, the loopback as NetworkInterface, and
            `pressure.queue` as QueueLimit. For zarr: compression ("lz4", "zstd" or "none") and
            level (1 to 9).
        encoding: "variable_based" or "group_based". Ignored by zarr.
        pressure: Policy for slow or absent sst readers. If None, a full queue blocks, and
            iterations written while there is no reader are lost.

    Raises:
        ConfigError: An argument is invalid, or the archive already exists.
        StreamError: The path cannot be opened for writing, or already has a running writer.
    """
    kind = known_engine(engine, WRITERS)
    if kind == "zarr":
        from workflow.streams.writers.archive import ArchiveWriter

        return ArchiveWriter(path, series, parameters=parameters or {})
    checked = check_encoding(encoding)
    chosen = dict(parameters or {})
    if pressure is not None and kind == "SST":
        check_backpressure(pressure, chosen)
        if pressure.queued_by_us:
            from workflow.streams.writers.queued import QueuedWriter

            return QueuedWriter(
                path, series, parameters=chosen, encoding=checked, pressure=pressure
            )
        chosen.setdefault("QueueLimit", str(pressure.queue))
    from workflow.streams.writers.adios import AdiosWriter

    return AdiosWriter(
        kind,
        path,
        series,
        parameters=chosen,
        encoding=checked,
        waits_for_reader=pressure is not None and pressure.on_no_reader == "wait",
    )


def describe(
    path: Path | str, engine: str | None = None, layout: SourceLayout | None = None
) -> RecordingInfo:
    """Scan a recording for its Series, records, boxes and iterations.

    BP is scanned in a subprocess, because a damaged file can crash ADIOS2.

    Args:
        path: The recording, as in `open_reader`.
        engine: As in `open_reader`, except "sst". By default it is inferred from the path.
        layout: As in `open_reader`.

    Raises:
        ConfigError: The source is ambiguous, or the engine does not read recordings.
        DataError: The recording has no usable iteration, or crashes ADIOS2.
        StreamTimeout: The recording does not exist.
    """
    engine = engine or detect_engine(Path(path))
    if engine.lower() in READERS:
        path = resolve_engine_path(path, engine, layout)
        refuse_foreign(path)
    if engine.lower() in FORMATS and not FORMATS[engine.lower()].adios:
        from workflow.streams.readers.probe import describe as describe_in_process

        return describe_in_process(path, engine, layout=layout)
    from workflow.streams.readers.probe_process import describe_in_subprocess

    return describe_in_subprocess(path, engine, layout=layout)
