"""Open the ADIOS2 engine of a reader: connect to an SST stream, or open a BP folder."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from workflow.errors import (
    DataError,
    StaleContact,
    StreamBroken,
    StreamTimeout,
)
from workflow.streams.adios.arrays import ArrayStep
from workflow.streams.adios.engine import (
    FlattenedEngine,
    adios2,
    bindings,
    error_message,
    sst_parameters,
)
from workflow.streams.adios.guard import guarding_open
from workflow.streams.adios.identity import ReaderId, unique_reader_id
from workflow.streams.adios.index import IndexCache
from workflow.streams.files.bp import (
    check_integrity,
    is_closed,
    is_flattened,
    remove_profile,
)
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.sst.contact import (
    GRACE_S,
    Contact,
    contact_name,
    explain_hang,
    private_contact_file,
    read_contact,
    writer_note_path,
)
from workflow.streams.sst.gate import Gate
from workflow.streams.sst.generations import require_same_generation
from workflow.streams.sst.presence import WriterState, WriterStatusFile
from workflow.streams.sst.routes import PORT, integer_attributes, interface_towards, is_stale
from workflow.streams.sst.tuning import NoDelaySockets
from workflow.system.process.watchdog import kill_on_timeout

Status = bindings.StepStatus

PAUSE_S = 0.02  # polling interval for a contact file or folder
REFUSED_S = 0.3  # a supplied contact that refuses connections this long has no writer
FILE_PARAMETERS = {
    "Profile": "Off",  # see also `remove_profile`
    "IgnoreActiveFlag": "false",  # or a file whose writer has died passes for a complete one
}


@dataclass(frozen=True, kw_only=True)
class OpenEngine:
    """An open engine and the objects that must outlive it."""

    adios: Any
    io: Any
    engine: Any
    note: WriterStatusFile
    sockets: NoDelaySockets
    number: ReaderId | None = None  # release after the reader has announced its admission


def open_sst(
    path: Path | str,
    *,
    contact: Contact | None,
    parameters: Mapping[str, str],
    name: str,
    deadline_s: float,
    watched: bool = True,
    on_admitted: Callable[[], None] = lambda: None,
) -> OpenEngine:
    """Connect to a stream, or wait until the deadline for a contact file that leads to one.

    ADIOS2's Open cannot be interrupted. If `watched`, a watchdog prints the reason and kills a
    process that hangs past the deadline. A contact file whose writer is known to be dead or
    suspended is not used, nor a `StaleContact` again. `on_admitted` is called before the writer can
    close its gate.

    Raises:
        StreamBroken: `contact` was given in place of the file, and its writer is unreachable.
        StreamTimeout: No writer appeared within `deadline_s`.
        ConfigError: The writer uses a data transport that this build of ADIOS2 lacks.
        OtherGeneration: Its version cannot talk to this one.
    """
    ends = time.monotonic() + (deadline_s if contact is None else REFUSED_S)
    hint = explain_hang(deadline_s)
    message = f"stream '{name}' ({path}): {hint} Ending this process."
    stale: dict[Contact | None, str] = {}  # each with the error of its one attempt
    with kill_on_timeout(deadline_s + GRACE_S, words=message) if watched else nullcontext():
        while True:
            found, why = read_contact(path) if contact is None else (contact, "")
            if found in stale:
                why = stale[found]
            elif found is not None:
                try:
                    with Gate(path).passing(found), private_contact_file(found) as file:
                        opened = _open_with_unique_id(file, parameters, path, found)
                        on_admitted()
                        return opened
                except (RuntimeError, StaleContact) as e:
                    # A writer that was killed while opening cannot be told from a predecessor.
                    last = replace(writer_note_path(path), contact="").life()
                    cause = "its last known writer is lost" if last is WriterState.LOST else ""
                    why = f"cannot connect to its contact address: {cause or error_message(e)}"
                    if isinstance(e, StaleContact):
                        stale[found] = why
            if time.monotonic() > ends:
                break
            time.sleep(PAUSE_S)
    if contact is not None:
        error = StaleContact if stale else StreamBroken
        raise error(
            f"stream '{name}' ({path}): {why}. Its writer has exited or is unreachable from "
            f"{socket.gethostname()}. Across machines, set a shared network interface on both "
            f"ends, e.g. source.stream.parameters: {{NetworkInterface: eth0}}."
        )
    raise StreamTimeout(
        f"stream '{name}': no writer appeared at {path} within {deadline_s:g} s ({why}). Start the "
        "writer, and check the path."
    )


def _open_with_unique_id(
    file: str, parameters: Mapping[str, str], path: Path | str, contact: Contact
) -> OpenEngine:
    """Open an SST stream with an ID that no other reader has."""
    note = writer_note_path(path, contact)
    chosen = sst_parameters(parameters, writer=False, interface=interface_towards(contact.text))
    parameters = {**chosen, "OpenTimeoutSecs": "1"}
    number = unique_reader_id(contact_name(path), contact.text, parameters)
    port = integer_attributes(contact.text).get(PORT)
    try:
        if is_stale(contact.text):  # only now, as this process itself may have got the port
            raise StaleContact("its writer no longer listens there")
        require_same_generation(path, contact, own=adios2.__version__)
        with guarding_open(path, own_address=number.address, port=port):
            opened = _open("SST", file, parameters, note)
        return replace(opened, number=number)
    except BaseException:
        number.let_go()
        raise


def open_bp(
    path: Path, *, parameters: Mapping[str, str], name: str, deadline_s: float
) -> OpenEngine:
    """Open a BP5 or BP4 folder, finished or growing; waits for it until the deadline."""
    ends = time.monotonic() + deadline_s
    while True:
        why = ""
        index = path / "md.idx"
        if path.exists() and not path.is_dir():
            raise DataError(
                f"stream '{name}': {path} is a file, not a BP5 or BP4 folder. Give the folder "
                "that contains md.idx, or a pattern matching such folders."
            )
        if is_flattened(path) and not is_closed(path):
            why = "it uses FlattenSteps and its writer has not closed it"
        elif index.exists() and index.stat().st_size:
            kind = "BP5" if (path / "mmd.0").exists() else "BP4"
            note = WriterStatusFile(file=path / "billow.writer")
            if note.life() is not WriterState.ALIVE:
                check_integrity(path, known=note.checksums())
            try:
                return _open(kind, str(path), {**parameters, "OpenTimeoutSecs": "0"}, note)
            except (RuntimeError, ValueError) as e:
                why = error_message(e)
        if time.monotonic() > ends:
            if why:
                raise DataError(
                    f"stream '{name}': {path} cannot be read as BP: {why}. Check that it is "
                    "complete."
                )
            raise StreamTimeout(
                f"stream '{name}': no BP folder appeared at {path} within {deadline_s:g} s. Check "
                "the path and that the writer has started."
            )
        time.sleep(PAUSE_S)


def array_steps(path: Path) -> Iterator[ArrayStep]:
    """Yield the complete steps of a BP folder. Each is valid until the next one is requested."""
    opened = open_bp(path, parameters={}, name=path.name, deadline_s=0.0)
    notices = StreamWarnings(path.name)
    try:
        while opened.engine.BeginStep(bindings.StepMode.Read, 0.0) == Status.OK:
            yield ArrayStep(opened.io, opened.engine, notices, IndexCache())
            opened.engine.EndStep()
    except RuntimeError as e:
        raise DataError(f"{path} cannot be read as BP: {error_message(e)}.") from e
    finally:
        with suppress(RuntimeError):
            opened.engine.Close()
        remove_profile(path)


def _open(
    engine: str, path: str, parameters: Mapping[str, str], note: WriterStatusFile
) -> OpenEngine:
    sockets = NoDelaySockets()
    adios = bindings.ADIOS()
    io = adios.DeclareIO("reader")
    io.SetEngine(engine)
    defaults = {} if engine == "SST" else FILE_PARAMETERS
    io.SetParameters({**defaults, **{k: str(v) for k, v in parameters.items()}})
    flattened = engine == "BP5" and is_flattened(Path(path))
    opened = FlattenedEngine(io, path) if flattened else io.Open(path, bindings.Mode.Read)
    return OpenEngine(adios=adios, io=io, engine=opened, note=note, sockets=sockets)
