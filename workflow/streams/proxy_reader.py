"""A reader's end of an SST stream that a process apart holds for this one; see `reader_main`."""

from __future__ import annotations

import math
import os
import select
import socket
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from workflow.errors import BillowError, NodeLost, StreamBroken, StreamError, StreamTimeout
from workflow.ranges import Draw
from workflow.streams.contact import GRACE_S, Contact, contact_name, explain_hang, writer_note_path
from workflow.streams.ipc.shared_memory import SharedMemoryChannel
from workflow.streams.openpmd.schema import Layout
from workflow.streams.presence import ReaderStatusFile, adios_version
from workflow.streams.tuning import reader_environment
from workflow.types import Box, Dropped, Frame, StreamState
from workflow.utils.processes import PYTHON, python_environment

# Nobody's child: whoever kills the children of a process does not find it.
START = (
    "import os; os.fork() and os._exit(0)\nfrom workflow.streams.reader_main import main; main()"
)
LOOK_S = 0.2  # between two looks after the writer, while data is waited for
HUNG_S = 2.0  # for data of a writer that is gone
OVER = (StreamState.ENDED, StreamState.PRODUCER_LOST)


class ProxyReader:
    """See `StreamReader`. Its process may be killed at any moment: the writer takes no harm.

    `deadline_s`: for the writer to let it in; None: as long as it takes. Past it, StreamTimeout:
    the receiver waits on alone, and says goodbye once it is inside.
    """

    def __init__(
        self,
        path: Path | str,
        *,
        contact: Contact | None,
        name: str,
        parameters: Mapping[str, str],
        silence_s: float,
        deadline_s: float | None,
    ) -> None:
        self.name = name
        self._silence_s = silence_s
        self._state = StreamState.RUNNING
        self._held: ProxyArrival | None = None
        self._stats: Mapping[str, float] = {}
        self._seat = ReaderStatusFile.of(contact_name(path), name)
        self._mail, self._leash = _start_reader_process()
        setup = {"path": path, "contact": contact, "name": name, "parameters": dict(parameters)}
        self._mail.send({**setup, "seat": self._seat, "deadline_s": deadline_s or 0.0})
        patience_s = None if deadline_s is None else deadline_s + GRACE_S
        if not select.select([self._mail], [], [], patience_s)[0]:
            self.close()
            words = explain_hang(patience_s or 0.0, adios_version())
            raise StreamTimeout(f"stream '{name}' ({path}): {words}")
        self._is_writer_gone = writer_note_path(path).watch()
        self.receiver_pid: int = self.hear()
        self._news_at = time.monotonic()

    def hear(self) -> Any:
        """What the receiver says next; raises what went wrong there.

        StreamBroken if the writer is gone and the engine waits for its data, which can come no
        more: it does so where the writer died in its goodbye.
        """
        gone_at = math.inf
        while not select.select([self._mail], [], [], LOOK_S)[0]:
            gone_at = min(gone_at, time.monotonic()) if self._is_writer_gone() else math.inf
            if time.monotonic() - gone_at > HUNG_S:
                self._state = StreamState.PRODUCER_LOST
                self.close()
                raise StreamBroken("its producer died during a transfer, in its goodbye")
        try:
            self._stats, said = self._mail.receive()
        except EOFError:
            raise NodeLost(f"{self.name}: the process that receives its stream is gone") from None
        if isinstance(said, BillowError):
            raise said
        return said

    def say(self, *order: Any) -> None:
        """Have the receiver do something."""
        try:
            self._mail.send(order)
        except OSError:
            raise NodeLost(f"{self.name}: the process that receives its stream is gone") from None

    def poll(self) -> ProxyArrival | None:
        """The next iteration if one is there. Raises DataError on a step that is not openPMD."""
        if self._held is not None:
            raise StreamError(
                f"{self.name}: iteration {self._held.iteration} is still held; release() it before "
                "the next poll()."
            )
        if self._state in OVER:
            return None
        if not select.select([self._mail], [], [], 0.0)[0]:
            if time.monotonic() - self._news_at > self._silence_s:
                self._state = StreamState.STALLED
            return None
        said = self.hear()
        if isinstance(said, StreamState):
            self._state = said
            return None
        self._state, self._held = StreamState.RUNNING, ProxyArrival(self, **said)
        return self._held

    def released(self) -> None:
        """The iteration that is held is none any more."""
        self._held, self._news_at = None, time.monotonic()
        if self._leash >= 0:
            self.say("release")

    def state(self) -> StreamState:
        return self._state

    def stats(self) -> Mapping[str, float]:
        """As the receiver told them last."""
        return self._stats

    def close(self) -> None:
        """Leave the stream."""
        self._seat.remove()
        self._mail.close()
        if self._leash >= 0:
            os.close(self._leash)
            self._leash = -1


class ProxyArrival:
    """See `Arrival`."""

    def __init__(
        self,
        reader: ProxyReader,
        *,
        iteration: int,
        time_s: float,
        dt_s: float,
        boxes: tuple[Box, ...],
        offers: tuple[str, ...],
        size: int,
    ) -> None:
        self.iteration, self.time_s, self.dt_s, self.boxes = iteration, time_s, dt_s, boxes
        self._offers, self._size = offers, size
        self._reader: ProxyReader | None = reader

    def offers(self) -> tuple[str, ...]:
        return self._offers

    def size(self) -> int:
        return self._size

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        if self._reader is None:
            raise StreamError(f"iteration {self.iteration} is released; read before release().")
        self._reader.say("read", boxes, records, draw)
        frames: list[Frame | Dropped] = self._reader.hear()
        return frames

    def copy(self, records: Collection[str] | None = None) -> Layout:
        """See `iteration.Iteration.copy`."""
        assert self._reader is not None, "copy before release()"
        self._reader.say("copy", records)
        layout: Layout = self._reader.hear()
        return layout

    def release(self) -> None:
        """Twice is once."""
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.released()


def _start_reader_process() -> tuple[SharedMemoryChannel, int]:
    """A receiver's line and its leash: when the leash is closed, the receiver is killed."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    end, leash = os.pipe()
    with there:
        files = [there.fileno(), end]
        subprocess.run(
            [*PYTHON, "-c", START, *map(str, files)],
            stdin=subprocess.DEVNULL,
            pass_fds=files,
            start_new_session=True,
            check=True,
            env=reader_environment(python_environment()),
        )
    os.close(end)
    return SharedMemoryChannel(here), leash
