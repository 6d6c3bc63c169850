"""The released ends of the helper processes' protocols still talk to each other."""

import socket
import subprocess
import sys
from contextlib import closing
from pkgutil import resolve_name

import numpy as np
import pytest

from tests.support import stream_kit as kit
from workflow.errors import DataError, StreamBroken
from workflow.streams.writers.arrays import Writer

VALUES = [1.0, 2.0, 3.0, 4.0]
SERVER = """
import sys, threading
from multiprocessing import Pipe
from workflow.streams.openpmd_api_room import Room, serve
room = Room()
assert room.open(sys.argv[1]) == ("opened",)
kind, contents = room.next()
(name,) = [name for name in contents.variables if name.endswith("/u")]
assert (kind, contents.number) == ("iteration", 7)
assert room.fetch([(name, (1,), (2,))])[0].tolist() == [2.0, 3.0]
assert (room.release(), room.next(), room.close()) == (("done",), ("end",), ("done",))

ours, theirs = Pipe()
threading.Thread(target=serve, args=[theirs], daemon=True).start()
for request in [("open", sys.argv[1]), ("next",), ("fetch", [(name, (0,), (4,))])]:
    ours.send(request)
    reply = ours.recv()
assert reply == ("arrays", [((4,), "<f8")]) and len(ours.recv_bytes()) == 32
ours.send(("spans", "missing"))
assert ours.recv()[0] == "error"
"""


def test_parcels_and_orders():
    parcel = resolve_name("workflow.streams.parcel")
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with here, there, closing(parcel.Parcel()) as packed:
        packed.pack(np.arange(3))
        packed.send(here)
        parcel.order(here, parcel.END)
        kind, values = parcel.receive(there)
        assert (kind, values.tolist()) == (parcel.PUT, [0, 1, 2])
        assert parcel.receive(there) == (parcel.END, None)
        here.close()
        with pytest.raises(StreamBroken, match="without closing the stream"):
            parcel.receive(there)


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    folder = tmp_path_factory.mktemp("file")
    with Writer(folder / "a.bp5") as writer:
        writer.write(7, {"u": np.array(VALUES)})
    kit.convert(folder / "a.bp5", folder / "a.h5")
    return str(folder / "a.h5")


def test_the_client_of_openpmd_api(file):
    released = resolve_name("workflow.streams.openpmd_api_read")
    with closing(released.Room()) as room:
        room.ask("open", file)
        contents = room.ask("next")
        step = released.ApiStep(room=room, contents=contents)
        (name,) = [name for name in step.variables() if name.endswith("/u")]
        (span,) = step.spans(name)
        assert room.arrays([(name, span)])[0].tolist() == VALUES
        assert room.ask("next") is None
        with pytest.raises(DataError):
            room.ask("open", file + ".missing")


def test_the_server_of_openpmd_api(file):
    # In a subprocess, because openPMD-api brings its own copy of the ADIOS2 library.
    subprocess.run([sys.executable, "-c", SERVER, file], check=True)
