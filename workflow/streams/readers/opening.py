"""Choose the reader for a stream or a recording."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from workflow.errors import ConfigError
from workflow.streams.files.engines import (
    FORMATS,
    NEVER_OPENPMD,
)
from workflow.streams.files.foreign import refuse_foreign
from workflow.streams.files.series import PATTERN, resolve_source
from workflow.streams.sst.contact import Contact, contact_name, resolve_stream
from workflow.streams.sst.presence import ReaderStatusFile
from workflow.system.commands import billow_command

if TYPE_CHECKING:
    from workflow.streams.layouts.spec import SourceLayout
    from workflow.streams.readers.proxy import AdmissionWait, ProxyReader
    from workflow.streams.readers.step_reader import StepReader

READERS = {name: one.adios or name for name, one in FORMATS.items()}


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
    idle_s: float | None = None,
    layout: SourceLayout | None = None,
    validate_every: int = 2,
    admission: AdmissionWait = "timed",
) -> StepReader | ProxyReader:
    """Open a stream or recording for reading.

    If an iteration of a recording is unusable, `poll` raises IterationSkipped and can be called
    again.

    Args:
        engine: "sst", "bp5", "bp4", "zarr", "hdf5", "json", "netcdf", "npy", "vtk", "xarray" or
            "torch".
        path: The stream or recording. All files but archives also accept a pattern such as
            "simData_%06T.bp5", a `.pmd` file, or a folder that contains one series.
        name: Value of `Frame.stream` in the frames that are read.
        contact: SST contact information to use instead of the contact file at `path`.
        parameters: ADIOS2 engine parameters.
        silence_s: Seconds without an iteration until the state becomes STALLED.
        deadline_s: Seconds to wait for the stream to appear. With sst, `apart` and a `contact`,
            None waits indefinitely.
        lost_s: Seconds without a write until a followed file becomes PRODUCER_LOST. Applies only if
            the writer's state is unknown, e.g. because it is another program.
        follow: Wait for more data in an unclosed BP file or archive. If False, the state becomes
            PRODUCER_LOST after the last complete step.
        apart: Read sst in a helper process, so that killing the caller cannot crash the writer,
            even while the reader waits to be admitted.
        idle_s: Wait for further files of a series until it is unchanged for this many seconds,
            which also replaces `lost_s`. If None, the series ends at its last existing file.
        layout: The meaning of the arrays, if the data is not openPMD.
        validate_every: One in this many of the layout's trajectories is held out.
        admission: How a reader that is `apart` waits for a writer that it has reached: "timed" by
            `deadline_s`, "unlimited", or "polled" with its `is_admitted` after this has returned.

    Raises:
        ConfigError: The source is ambiguous, or the engine or the writer's data transport is
            unknown or not installed.
        DataError: The recording is damaged or has another format.
        StreamTimeout: The stream did not appear within `deadline_s`.
        StreamBroken: The writer of `contact` cannot be reached.
    """
    kind = known_engine(engine, READERS)
    if contact is None:
        path = resolve_engine_path(path, engine, layout)
        if idle_s is None:
            refuse_foreign(path, waiting=follow)
    if kind == "SST" and apart:
        from workflow.streams.readers.proxy import ProxyReader
        from workflow.streams.readers.proxy_service import ReaderSetup

        setup = ReaderSetup(
            path=path,
            contact=contact,
            name=name,
            parameters=dict(parameters or {}),
            deadline_s=deadline_s,
            layout=layout,
            validate_every=validate_every,
            status_file=ReaderStatusFile.of(
                contact_name(path), name, contact.wanted if contact else None
            ),
        )
        return ProxyReader(setup, silence_s=silence_s, admission=admission)
    assert deadline_s is not None, "deadline_s=None requires engine sst and apart=True"
    if layout is not None and _is_array_file(Path(path), kind):
        from workflow.streams.layouts.formats import needs_vtk
        from workflow.streams.readers.arrays import ArrayFileReader
        from workflow.streams.readers.vtk import VtkReader

        reader = VtkReader if needs_vtk(Path(path), kind, layout) else ArrayFileReader
        return reader(
            kind,
            Path(path),
            layout,
            name=name,
            deadline_s=deadline_s,
            validate_every=validate_every,
            silence_s=silence_s,
            idle_s=idle_s,
        )
    if kind in NEVER_OPENPMD:
        raise ConfigError(needs_layout(path))
    if kind == "zarr":
        from workflow.streams.readers.archive import ArchiveReader

        return ArchiveReader(
            path,
            name=name,
            silence_s=silence_s,
            deadline_s=deadline_s,
            lost_s=lost_s if idle_s is None else idle_s,
            follow=follow,
        )
    if kind in ("hdf5", "json"):
        from workflow.streams.readers.hdf5 import ApiReader

        return ApiReader(
            kind, path, name=name, deadline_s=deadline_s, silence_s=silence_s, idle_s=idle_s
        )
    from workflow.streams.readers.adios import AdiosReader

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
        idle_s=idle_s,
        layout=layout,
        validate_every=validate_every,
    )


def needs_layout(path: Path | str) -> str:
    """Return the message for arrays that cannot be read without a layout."""
    return (
        f"{path} is not openPMD, so source.layout must declare the meaning of its arrays. "
        f"`{billow_command('init', '--from', str(path))}` writes a config with one."
    )


def _is_array_file(path: Path, kind: str) -> bool:
    from workflow.streams.layouts.formats import is_openpmd

    return kind not in ("SST", "BP") and not is_openpmd(path, kind)


def resolve_engine_path(path: Path | str, engine: str, layout: SourceLayout | None) -> Path:
    if engine.lower() == "sst":
        return resolve_stream(path)
    if engine.lower() == "zarr" and layout is None and PATTERN.search(Path(path).name):
        raise ConfigError(f"{path}: an archive holds all iterations. Give its name without %T.")
    return resolve_source(Path(path), engine.lower())


def known_engine(engine: str, known: Mapping[str, str]) -> str:
    if engine.lower() not in known:
        raise ConfigError(
            f"engine must be one of {', '.join(known)}, got '{engine}'. Within one process, use "
            "MemoryStream."
        )
    return known[engine.lower()]
