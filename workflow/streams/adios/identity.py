"""Tells the readers of one SST stream apart, where the engine does not.

SST knows a process by a number that it draws at first use, from a seed that is the process's id
plus the time in seconds (EVPath in ADIOS2 2.12.1). So of readers that start together two may have
the same one, and in containers, where ids are the same, they often have. The writer then sends one
of them what the other has asked for: the one dies of it, the other waits for ever.

So a process that is to read uses SST first for a writer of which nobody knows, whose contact has
the number in it. If another reader of the stream has that number, it lets go of SST and tries again
in another second. `STREAM.numbers` beside the stream says who has which.
"""

from __future__ import annotations

import base64
import fcntl
import json
import logging
import os
import tempfile
import time
from pathlib import Path
from typing import Any

from workflow.streams.adios.engine import bindings, sst_parameters
from workflow.utils.processes import machine_id, start_time

log = logging.getLogger(__name__)

NUMBERS = ".numbers"  # behind the stream's name
NUMBER = 0xC490E7DE  # the engine's attribute CM_CMANAGER_ID
TRIES = 5  # a process that reads another SST stream, too, cannot let go of its number


class ReaderId:
    """The number of this process, which it has as long as it uses SST: so it does."""

    def __init__(self) -> None:
        self._adios = bindings.ADIOS()
        self._io = self._adios.DeclareIO("number")
        self._io.SetEngine("SST")
        self._io.SetParameters(sst_parameters({"RendezvousReaderCount": "0"}, writer=True))
        with tempfile.TemporaryDirectory(prefix="billow-number-") as folder:
            self._engine = self._io.Open(f"{folder}/number", bindings.Mode.Write)
            value = id_in_contact(Path(folder, "number.sst").read_text())
        assert value is not None, "a contact of this engine has a number"
        self.value = value

    def let_go(self) -> None:
        """Takes 0.1 s. A stream that was opened meanwhile keeps the number."""
        self._engine.Close()


def unique_reader_id(stream: str, writer: str) -> ReaderId:
    """A number that no other reader of the stream has, nor its writer; open the stream with it.

    stream: its base name, beside which notes can be left; writer: the text of its contact.
    """
    for _ in range(TRIES):
        own = ReaderId()
        if own.value != id_in_contact(writer) and claim(stream, own.value):
            return own
        own.let_go()
        time.sleep(1.0 - time.time() % 1.0)
    own = ReaderId()
    log.warning("%s: another reader has SST's number %d, too", stream, own.value)
    return own


def id_in_contact(contact: str) -> int | None:
    """The number of the process that wrote a contact; None if it says none.

    For the format see `contact.contact_problem`: the integers are an attribute and a value of 4
    bytes each.
    """
    data = base64.b64decode(contact.rpartition(":")[2])
    for at in range(4, 4 + 8 * data[1], 8) if len(data) > 4 else ():
        if int.from_bytes(data[at : at + 4], "little") == NUMBER:
            return int.from_bytes(data[at + 4 : at + 8], "little")
    return None


def claim(stream: str, number: int) -> bool:
    """Whether no other living reader of the stream has the number; from now on this one has it."""
    mine = {
        "number": number,
        "pid": os.getpid(),
        "born": start_time(os.getpid()),
        "host": machine_id(),
    }
    try:
        with Path(stream + NUMBERS).open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            others = [facts for line in file if (facts := json.loads(line)) != mine]
            if any(facts["number"] == number and _is_alive(facts) for facts in others):
                return False
            file.write(json.dumps(mine) + "\n")
    except (OSError, ValueError, KeyError) as e:
        log.debug("%s: no telling who has which number: %s", stream, e)
    return True


def _is_alive(facts: dict[str, Any]) -> bool:
    """A reader of another machine counts as living."""
    return bool(facts["host"] != machine_id() or start_time(facts["pid"]) == facts["born"])
