"""Read a writer's network address from its SST contact, and choose the interface to advertise."""

from __future__ import annotations

import base64
import ipaddress
import socket
from contextlib import suppress
from pathlib import Path

from workflow.system.network import address_towards, established_ports, local_addresses

ADDRESS, PORT = 0x98023901, 0x8DF2C994  # attributes of a contact
NUMBER = 0xC490E7DE  # the engine's attribute CM_CMANAGER_ID
CONNECT_S = 1.0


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


def is_refused(contact: str) -> bool:
    """Return whether the host of a contact answers that nothing listens at its port."""
    address, port = writer_address(contact), integer_attributes(contact).get(PORT)
    if address is None or port is None:
        return False
    try:
        socket.create_connection((address, port), CONNECT_S).close()
    except OSError as e:
        return isinstance(e, ConnectionRefusedError)
    return False


def interface_towards(contact: str) -> str | None:
    """Return the local interface on the route to the writer of a contact, if there is one."""
    address = writer_address(contact)
    return local_addresses().get(address_towards(address) or "") if address else None
