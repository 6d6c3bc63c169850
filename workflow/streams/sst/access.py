"""Keep other users and other hosts out of an SST stream.

SST does not authenticate: whoever has read a stream's contact can take its outputs. ADIOS2 2.12.1
also listens on all addresses, whichever one it advertises, and has no setting for either.
"""

from __future__ import annotations

import ctypes
import os
import socket
import struct
from contextlib import suppress
from pathlib import Path

from workflow.streams.sst.tuning import duplicate_socket, open_sockets
from workflow.system.network import is_loopback

SHARE = "BILLOW_SHARE_STREAMS"  # environment variable: if 1, a stream's files follow the umask

# A socket filter needs no privilege on any kernel, unlike SO_BINDTODEVICE.
SO_ATTACH_FILTER = 26
INSTRUCTION = struct.Struct("HBBI")  # of classic BPF: operation, jumps if true and false, operand
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
IP_DESTINATION = 0xFFF00000 + 16  # SKF_NET_OFF, plus its offset in the header
WHOLE_PACKET = 0xFFFFFFFF


def permissions(mode: int = 0o666) -> int:
    """Return the mode with which to create a file or folder that gives access to a stream."""
    return mode if os.environ.get(SHARE) == "1" else mode & 0o700


def reserve_contact(name: str) -> None:
    """Decide who may read the contact of the stream that any ADIOS2 opens next under a base name.

    ADIOS2 writes the contact into `NAME.tmp`, whose mode it keeps, and then renames that.
    """
    draft = Path(name + ".tmp")
    draft.unlink(missing_ok=True)
    draft.touch(permissions(), exist_ok=False)


class NewListeners:
    """The listening sockets that an engine opens after this object was made."""

    def __init__(self) -> None:
        self._earlier = open_sockets()

    def confine(self, advertised: str | None) -> None:
        """If the engine advertises a loopback address, make them ignore packets to any other."""
        if advertised is None or not is_loopback(advertised):
            return
        for descriptor, _ in open_sockets() - self._earlier:
            with suppress(OSError), duplicate_socket(descriptor) as copy:
                is_listening = copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                if is_listening and copy.family == socket.AF_INET:
                    _accept_only(copy, advertised)


def _accept_only(listener: socket.socket, address: str) -> None:
    instructions = [
        INSTRUCTION.pack(LOAD_WORD, 0, 0, IP_DESTINATION),
        INSTRUCTION.pack(JUMP_IF_EQUAL, 0, 1, int.from_bytes(socket.inet_aton(address))),
        INSTRUCTION.pack(RETURN, 0, 0, WHOLE_PACKET),
        INSTRUCTION.pack(RETURN, 0, 0, 0),
    ]
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    listener.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
