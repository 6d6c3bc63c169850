"""Change the sockets that a native library has opened in this process.

This module also runs in a second interpreter, so it may import only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import select
import socket
import stat
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress

# A socket filter needs no privilege on any kernel, unlike SO_BINDTODEVICE.
SO_ATTACH_FILTER = 26
INSTRUCTION = struct.Struct("HBBI")  # of classic BPF: operation, jumps if true and false, operand
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
IP_DESTINATION = 0xFFF00000 + 16  # SKF_NET_OFF, plus its offset in the header
WHOLE_PACKET = 0xFFFFFFFF
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.001, 0.2  # between the looks of `guard`
PAUSE_GROWTH = 1.1

Known = Collection[tuple[int, int]]  # a result of `open_sockets`


def open_sockets() -> set[tuple[int, int]]:
    """Return (descriptor, inode) of every socket, or an empty set without /dev/fd."""
    found = set()
    with suppress(OSError):
        for name in os.listdir("/dev/fd"):
            with suppress(OSError, ValueError):  # the listing's own descriptor
                facts = os.fstat(int(name))
                if stat.S_ISSOCK(facts.st_mode):
                    found.add((int(name), facts.st_ino))
    return found


def duplicate_socket(descriptor: int) -> socket.socket:
    """Return an object with which to set the options of a socket that others use."""
    # The flag only keeps Python from applying its default timeout to the shared socket.
    return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=os.dup(descriptor))


def _new_sockets(earlier: Known) -> Iterator[socket.socket]:
    """Yield duplicates of the IPv4 sockets that were not open earlier."""
    for descriptor, _ in open_sockets().difference(earlier):
        with suppress(OSError), duplicate_socket(descriptor) as copy:
            if copy.family == socket.AF_INET:
                yield copy


def confine_listeners(earlier: Known, address: str | None) -> None:
    """If an address is on the loopback, let the new listeners ignore packets to any other."""
    if address is None or not address.startswith("127."):
        return
    instructions = [
        INSTRUCTION.pack(LOAD_WORD, 0, 0, IP_DESTINATION),
        INSTRUCTION.pack(JUMP_IF_EQUAL, 0, 1, int.from_bytes(socket.inet_aton(address))),
        INSTRUCTION.pack(RETURN, 0, 0, WHOLE_PACKET),
        INSTRUCTION.pack(RETURN, 0, 0, 0),
    ]
    code = ctypes.create_string_buffer(b"".join(instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    for copy in _new_sockets(earlier):
        with suppress(OSError):
            if copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                copy.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


def guard(owner: int, address: str | None, messages: int, fatal: bytes, port: int | None) -> None:
    """Watch a call that opens sockets, and that holds the other interpreter's lock meanwhile.

    Args:
        owner: A connected socket. It gets a byte when the call may begin, and ends the watch when
            it becomes readable.
        address: For `confine_listeners`.
        messages: The file into which the library prints.
        fatal: If that has this text, the call would hang. Its connections are then shut down.
        port: The remote one of those connections.
    """
    earlier = open_sockets()
    os.write(owner, b"!")
    ending = select.poll()
    ending.register(owner, select.POLLIN)
    pause_s = FIRST_PAUSE_S
    while not ending.poll(1000 * pause_s):
        pause_s = min(LONGEST_PAUSE_S, PAUSE_GROWTH * pause_s)
        confine_listeners(earlier, address)
        if fatal in os.pread(messages, os.fstat(messages).st_size, 0):
            for copy in _new_sockets(earlier):
                with suppress(OSError):
                    if copy.getpeername()[1] == port:
                        copy.shutdown(socket.SHUT_RDWR)
    confine_listeners(earlier, address)
