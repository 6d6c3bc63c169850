"""Give each reader of an SST stream a unique connection ID.

SST draws a process's ID on first use, seeded with the PID plus the time in seconds (EVPath in
ADIOS2 2.12.1). Readers that start together can collide, and often do in containers, where PIDs
repeat. The writer then sends one reader the other's data: one crashes and the other hangs.

A reader therefore first opens a dummy writer, whose contact file reveals the ID. If the ID is
taken, it shuts SST down and retries in the next second. `STREAM.numbers` lists the claimed IDs.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from workflow.streams.adios.engine import ROUTES, bindings, sst_parameters
from workflow.streams.sst.routes import NUMBER, integer_attributes, writer_address
from workflow.system.processes import machine_id, start_time
from workflow.system.sockets import confine_listeners, open_sockets

log = logging.getLogger(__name__)

NUMBERS = ".numbers"  # suffix of the stream name
TRIES = 5  # a process that also reads another SST stream cannot change its ID


class ReaderId:
    """This process's SST ID, kept stable by holding a dummy writer open.

    Later engines share its listening sockets, which are confined if it advertises the loopback. A
    writer needs that before it opens its stream, as Open blocks the process until a reader comes.

    Args:
        parameters: The engine parameters of the stream that is about to be opened.

    Attributes:
        value: The ID.
        address: The IPv4 address that this process advertises, if it is not a host name.

    Raises:
        OSError: A temporary file cannot be written.
    """

    def __init__(self, parameters: Mapping[str, str] | None = None) -> None:
        # The first engine of a process decides which address the later ones advertise.
        route = {name: value for name, value in (parameters or {}).items() if name in ROUTES}
        self._adios = bindings.ADIOS()
        self._io = self._adios.DeclareIO("number")
        self._io.SetEngine("SST")
        self._io.SetParameters(sst_parameters({**route, "RendezvousReaderCount": "0"}, writer=True))
        earlier = open_sockets()
        with tempfile.TemporaryDirectory(prefix="billow-number-") as folder:
            self._engine = self._io.Open(f"{folder}/number", bindings.Mode.Write)
            contact = Path(folder, "number.sst").read_text()
            self.address = writer_address(contact)
            confine_listeners(earlier, self.address)
        value = integer_attributes(contact).get(NUMBER)
        if value is None:  # ADIOS2 ignores a failed write
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), folder)
        self.value = value

    def let_go(self) -> None:
        """Close the dummy writer (takes 0.1 s). Streams opened in the meantime keep the ID."""
        self._engine.Close()


def unique_reader_id(
    stream: str, writer: str, parameters: Mapping[str, str] | None = None
) -> ReaderId:
    """Acquire an ID that differs from the writer's and the other readers'.

    Open the stream before releasing the ID. After `TRIES` collisions, a duplicate is returned with
    a warning.

    Args:
        stream: Base path of the stream.
        writer: Text of the writer's contact file.
        parameters: The reader's engine parameters.
    """
    for _ in range(TRIES):
        own = ReaderId(parameters)
        if own.value != integer_attributes(writer).get(NUMBER) and claim(stream, own.value):
            return own
        own.let_go()
        time.sleep(1.0 - time.time() % 1.0)
    own = ReaderId(parameters)
    log.warning("%s: another reader also has the SST ID %d", stream, own.value)
    return own


def claim(stream: str, number: int) -> bool:
    """Claim an ID for this process; return False if another live reader has it."""
    mine = {
        "number": number,
        "pid": os.getpid(),
        "born": start_time(os.getpid()),
        "host": machine_id(),
    }
    from filelock import SoftFileLease  # slow, and only readers need it

    try:
        with (
            Path(stream + NUMBERS).open("a+") as file,
            SoftFileLease(f"{stream}{NUMBERS}.lock"),
        ):
            file.seek(0)
            others = [facts for line in file if (facts := json.loads(line)) != mine]
            if any(facts["number"] == number and _is_alive(facts) for facts in others):
                return False
            file.write(json.dumps(mine) + "\n")
            file.flush()
    except FileNotFoundError:
        log.debug("%s: its folder is not shared with this host", stream)
    except (OSError, ValueError, KeyError) as e:
        log.warning("%s: cannot check which SST IDs are in use: %s", stream, e)
    return True


def _is_alive(facts: dict[str, Any]) -> bool:
    """Return whether a reader is alive. Readers on other machines are assumed to be."""
    return bool(facts["host"] != machine_id() or start_time(facts["pid"]) == facts["born"])
