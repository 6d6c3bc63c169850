"""Read a writer's network address from its SST contact, and choose the interface to advertise."""

from __future__ import annotations

import base64
import ipaddress
import socket
import struct
from contextlib import suppress
from pathlib import Path

from workflow.system.network import address_towards, established_ports, local_addresses

ADDRESS, PORT = 0x98023901, 0x8DF2C994  # attributes of a contact
NUMBER = 0xC490E7DE  # the engine's attribute CM_CMANAGER_ID
CONNECT_S = 1.0

# A connection of EVPath begins with the port of its initiator, and a handshake in each direction.
NO_PORT = bytes(4)
HANDSHAKE = struct.Struct("=5I")  # the greeting, the sender's ID, and an unused word
GREETING = (0x434D4800, (1 << 24) + HANDSHAKE.size, 0xFFFFFFFF)  # "CMH", version, no format server
ANSWERS = 0x80000000  # is set in the ID of the second handshake


def integer_attributes(contact: str) -> dict[int, int]:
    """Return the integers in the text of a contact by attribute; see `contact.contact_problem`."""
    try:
        data = base64.b64decode(contact.rpartition(":")[2])
    except ValueError:
        return {}
    words = [int.from_bytes(data[at : at + 4], "little") for at in range(4, len(data) - 3, 4)]
    return dict(zip(words[: 2 * data[1] : 2], words[1::2], strict=False)) if words else {}


def writer_address(contact: str) -> str | None:
    """Return the IPv4 address in the text of a contact, if it has one."""
    number = integer_attributes(contact).get(ADDRESS)
    return str(ipaddress.IPv4Address(number)) if number else None


def writer_port(file: Path) -> int | None:
    """Return the TCP port in a contact file, if it can be read."""
    with suppress(OSError, UnicodeError):
        return integer_attributes(file.read_text()).get(PORT)
    return None


def connections_to(contact: str) -> set[tuple[int, int]] | None:
    """Return the (writer's, reader's) ports of the connections to a local writer, if known."""
    port, established = integer_attributes(contact).get(PORT), established_ports()
    if port is None or established is None:
        return None
    return {ports for ports in established if ports[0] == port}


def has_connection(contact: str) -> bool:
    """Return False if a local writer has none. The kernel's listing can skip one, so ask twice."""
    return any(connections_to(contact) != set() for _ in range(2))


def local_writer(contact: str) -> int | None:
    """Return the ID of the process that listens at a contact, if it is visible on this host."""
    import psutil

    address, port = writer_address(contact), integer_attributes(contact).get(PORT)
    interfaces = psutil.net_if_addrs().values()
    if address not in {one.address for interface in interfaces for one in interface}:
        return None
    listeners = (one for one in psutil.net_connections("tcp4") if one.status == psutil.CONN_LISTEN)
    return next((one.pid for one in listeners if one.laddr[1:] == (port,)), None)


def is_stale(contact: str) -> bool:
    """Return whether nothing listens at the port of a contact, or another program than its writer.

    A reader's request names an address in the writer's memory, and would crash any other SST
    process. The handshake that precedes it is harmless, and gives the process's ID.
    """
    attributes = integer_attributes(contact)
    address = writer_address(contact)
    if address is None or not attributes.keys() >= {PORT, NUMBER}:
        return False
    try:
        with socket.create_connection((address, attributes[PORT]), CONNECT_S) as connection:
            connection.settimeout(None)  # a suspended writer answers once it continues
            connection.sendall(NO_PORT + HANDSHAKE.pack(*GREETING, 1, 0))
            answer = connection.recv(HANDSHAKE.size, socket.MSG_WAITALL)
    except OSError as e:
        return isinstance(e, ConnectionError)
    expected = attributes[NUMBER] | ANSWERS
    return len(answer) < HANDSHAKE.size or HANDSHAKE.unpack(answer)[3] != expected


def interface_towards(contact: str) -> str | None:
    """Return the local interface on the route to the writer of a contact, if there is one."""
    address = writer_address(contact)
    return local_addresses().get(address_towards(address) or "") if address else None
