"""Keep an SST writer from waiting for the handshake of a reader to which it connects.

The writer connects to a preloading reader while it holds the lock of its data. Only the network
thread can read the answer, and a request of any other reader blocks that thread on the same lock.

EVPath awaits no answer on a transport whose characteristics it does not know. It then sends its
formats unasked, as SST does anyway. No parameter selects that, so the transport's entry is changed.
"""

from __future__ import annotations

import ctypes
import inspect
import os
import struct
from contextlib import suppress

from workflow.streams.adios.engine import bindings

POINTER = struct.Struct("P")
LINKS = 4  # first members: SST's shared state, its manager, their transports, the entry for TCP
ENTRY_POINTERS = 22  # in EVPath's `_transport_item`
CHARACTERISTICS = b"_get_transport_characteristics"  # ends the name of the function


def skip_handshakes() -> None:
    """Call this with an open stream, in a process that ends with it: SST never shuts down then.

    Memory is read as a file, so a library with another layout is left as it is.
    """
    with suppress(AttributeError, OSError, OverflowError), open("/proc/self/mem", "rb") as memory:

        def pointer_at(address: int) -> int:
            return int(POINTER.unpack(os.pread(memory.fileno(), POINTER.size, address))[0])

        get_state = ctypes.CDLL(inspect.getfile(bindings.ADIOS)).CP_getCPInfo
        get_state.restype = ctypes.c_void_p
        entry = get_state(None)
        for _ in range(LINKS):
            entry = pointer_at(entry)
        for member in range(entry, entry + ENTRY_POINTERS * POINTER.size, POINTER.size):
            if _symbol_at(pointer_at(member)).endswith(CHARACTERISTICS):
                ctypes.c_void_p.from_address(member).value = None


def _symbol_at(address: int) -> bytes:
    info = (ctypes.c_char_p * 4)()  # the third member of Dl_info is the name
    ctypes.CDLL(None).dladdr(ctypes.c_void_p(address), info)
    return info[2] or b""
