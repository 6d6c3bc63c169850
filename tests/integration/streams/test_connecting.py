"""Connecting to other programs' writers: leftovers, missing transports and slow starts."""

import base64
import json
import os
import select
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

import billow
from producers.recording import Recording
from tests.integration.streams.test_external_stream import CONFIG, start_writer
from tests.integration.streams.test_external_stream import WRITER as OPENPMD_WRITER
from tests.support import stream_kit as kit
from tests.support.command_line import started, wait_until
from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import ConfigError, StreamTimeout
from workflow.ingest.scheduling import coordinator
from workflow.streams.readers import proxy as proxy_reader
from workflow.streams.sst.contact import read_contact, writer_note_path
from workflow.streams.sst.routes import PORT, writer_port
from workflow.system.processes import python_environment

pytestmark = pytest.mark.slow

RECORDING = os.path.join(billow.__path__[0], "../configs/data/picongpu_khi2d_growth.bp5")
WRITER = """
import sys, adios2, numpy as np

io = adios2.Adios().declare_io("writer")
io.set_engine("SST")
io.set_parameters({"NetworkInterface": "lo", "DataTransport": "WAN"})
with adios2.Stream(io, sys.argv[1], "w") as stream:
    for _ in stream.steps(3):
        stream.write("u", np.zeros(8), [8], [0], [8])
"""
PREDECESSOR = """
import os, sys, billow

writer = billow.Writer(sys.argv[1], engine_parameters={"RendezvousReaderCount": "0"})
writer.close() if sys.argv[2] == "closed" else os._exit(1)
"""


@contextmanager
def foreign_writer(path):
    command = [sys.executable, "-c", WRITER]
    with started(path.parent, path.with_suffix(""), command=command) as writer:
        wait_until(lambda: read_contact(path)[0], writer)
        yield writer


def leave_behind(path, end):
    subprocess.run([sys.executable, "-c", PREDECESSOR, path, end], env=python_environment())
    kit.wait_for(lambda: writer_note_path(path).life().value == end, "end of the writer")


def read_all(path):
    with closing(streams.open_reader("sst", path, name="s", apart=True)) as reader:
        return len(kit.collect(reader)), reader.state()


@pytest.mark.parametrize("end", ["closed", "lost"])
def test_a_former_writers_status_does_not_describe_another_program(tmp_path, end):
    path = tmp_path / "s.sst"
    leave_behind(path, end)
    with foreign_writer(path):
        with pytest.raises(billow.StreamError, match="already has a running writer"):
            streams.open_writer("sst", path, kit.series())
        assert read_all(path) == (3, StreamState.ENDED)


@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize(
    ("before", "end", "state"), [("lost", "close", "ended"), ("closed", "die", "producer_lost")]
)
def test_a_run_ends_as_its_own_writer_does(run_light, tmp_path, before, end, state):
    path = tmp_path / "theirs.sst"
    leave_behind(path, before)
    writer = start_writer(path, iterations=6, encoding="variable_based", end=end)
    try:
        finished = run_light(inline=False, text=CONFIG.format(contact=path))
    finally:
        writer.kill()
        writer.communicate()
    assert finished.summary["frames_seen"] > 0, finished.explain()
    assert finished.summary["stream_state"] == state


@contextmanager
def posing_as(transport, path):
    """Yield a contact whose writer names another transport, through a relay on the loopback."""
    port, done = writer_port(path), threading.Event()
    padding = (sum(b"evpath") - sum(transport)) % 256  # keeps the message's checksum
    name = transport.ljust(5, b"\0") + bytes([padding])

    def relay(listener):
        peers = {}
        while not done.is_set():
            for ready in select.select([listener, *peers], [], [], 0.05)[0]:
                if ready is listener:
                    near, far = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                    peers |= {near: far, far: near}
                    continue
                with suppress(OSError):
                    data = ready.recv(2**16)
                    peers[ready].sendall(data.replace(b"evpath", name))
        for end in peers:
            end.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        contact = read_contact(path)[0]
        head, _, address = contact.text.rpartition(":")
        old, new = (np.uint32([PORT, n]).tobytes() for n in (port, listener.getsockname()[1]))
        address = base64.b64encode(base64.b64decode(address).replace(old, new)).decode()
        thread = threading.Thread(target=relay, args=(listener,))
        thread.start()
        try:
            yield replace(contact, text=f"{head}:{address}")
        finally:
            done.set()
            thread.join()


@pytest.mark.parametrize("transport", [b"ucx", b"rdma"])
def test_a_missing_transport_is_named_with_the_remedy(tmp_path, transport, capfd):
    path = tmp_path / "s.sst"
    with foreign_writer(path), posing_as(transport, path) as contact:
        says = f"{transport.decode().upper()} data transport.*DataTransport=WAN"
        with pytest.raises(ConfigError, match=says):
            streams.open_reader("sst", path, name="s", contact=contact, apart=True)
    assert "DataPlane" not in capfd.readouterr().err


@pytest.mark.no_forks
def test_the_imports_of_a_readers_helper_do_not_count_against_the_timeout(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(
        "import sys, time\n"
        "sys.addaudithook(lambda e, a: e == 'import' and a[0] == 'adios2' and time.sleep(6))"
    )
    path = tmp_path / "s.sst"
    with foreign_writer(path):
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setattr(proxy_reader, "GRACE_S", 0.0)
        with closing(streams.open_reader("sst", path, name="s", apart=True, deadline_s=5)) as read:
            assert len(kit.collect(read)) == 3


@dataclass(frozen=True, kw_only=True)
class SlowToStart(Recording):
    def iterations(self, seed, *, hosting):
        time.sleep(4)
        yield from super().iterations(seed, hosting=hosting)


@pytest.mark.usefixtures("ray_session")
def test_a_producer_and_readers_may_start_for_longer_than_the_open_timeout(run_light, tmp_path):
    producer = {"use": f"{__name__}:SlowToStart", "path": RECORDING}
    source = {"producer": producer, "stream": {"open_timeout_s": 2}}
    text = CONFIG.format(contact="unused").replace("species: e,", "species: e_all,")
    finished = run_light(f"source={json.dumps(source)}", inline=False, text=text)
    assert finished.summary["status"] == "ended", finished.explain()


def test_a_writer_found_after_the_timeout_is_still_tried(run_light, tmp_path, monkeypatch):
    """The driver's own imports can outlast the timeout."""
    path, turn = tmp_path / "theirs.sst", coordinator.IngestCoordinator.turn
    turns = iter(range(20))  # in which the readers are not ready
    monkeypatch.setattr(
        coordinator.IngestCoordinator, "turn", lambda self: next(turns, None) is None and turn(self)
    )
    text = CONFIG.format(contact=path).replace("open_timeout_s: 60", "open_timeout_s: 0.000001")
    command = [sys.executable, "-c", OPENPMD_WRITER.replace('Count": "2"', 'Count": "1"')]
    with started(tmp_path, path, 6, "variable_based", "close", command=command) as writer:
        wait_until(lambda: read_contact(path)[0], writer)
        finished = run_light(inline=True, text=text)
    assert finished.summary["status"] == "ended", finished.explain()


def test_messages_quote_the_configured_timeout(run_light, tmp_path, monkeypatch):
    path = tmp_path / "s.sst"
    text = CONFIG.format(contact=path).replace("open_timeout_s: 60", "open_timeout_s: 0.5")
    absent = json.dumps(run_light(inline=True, text=text, name="absent").summary)
    assert "no writer within 0.5 s" in absent
    assert "raise source.stream.open_timeout_s" in absent

    def hang(*_, **__):
        raise StreamTimeout("no answer")

    monkeypatch.setattr(streams, "open_reader", hang)
    with foreign_writer(path):
        hung = json.dumps(run_light(inline=True, text=text, name="hung").summary)
    assert "did not answer within 0.5 s" in hung


@pytest.mark.parametrize("secondary", [False, True])
def test_a_run_opens_a_stale_contact_only_once(run_light, tmp_path, monkeypatch, secondary):
    """Another SST process, such as the next solver, may take its port and would crash."""
    stale = tmp_path / "stale.sst"
    with foreign_writer(stale) as writer:
        writer.kill()
        writer.wait()
    attempts, open_reader = [], streams.open_reader

    def counting(engine, path, **options):
        attempts.append((Path(path).stem, options["name"]))
        return open_reader(engine, path, **options)

    monkeypatch.setattr(streams, "open_reader", counting)
    overrides = ["source.stream.open_timeout_s=4"]
    if secondary:
        overrides += [f"source.contact={RECORDING}", "source.stream.engine=bp5"]
        overrides += [f"source.secondary_streams={{other: {{contact: {stale}}}}}"]
    text = CONFIG.format(contact=stale).replace("species: e,", "species: e_all,")
    finished = run_light(*overrides, inline=True, text=text)
    assert sum(stem == "stale" and name != "release" for stem, name in attempts) == 1
    assert "cannot connect to its contact address" in json.dumps(finished.summary)


def test_an_empty_stream_ends_a_resumed_runs_wait_for_a_writer(run_light, tmp_path):
    path = tmp_path / "theirs.sst"
    command = [sys.executable, "-c", OPENPMD_WRITER.replace('Count": "2"', 'Count": "1"')]
    with started(tmp_path, path, 6, "variable_based", "close", command=command):
        first = run_light(inline=True, text=CONFIG.format(contact=path))
    assert first.summary["status"] == "ended", first.explain()

    impatient = "source.stream.open_timeout_s=0.5"
    with pytest.raises(billow.RunFailed, match="no writer within"):
        billow.resume(first.folder, impatient, inline=True, out=tmp_path / "alone")

    empty = [sys.executable, "-c", "import billow, sys; billow.Writer(sys.argv[1]).close()"]
    with started(tmp_path, path, command=empty):
        resumed = billow.resume(first.folder, inline=True)
    assert resumed.summary["status"] == "ended"
    assert resumed.summary["frames_seen"] == first.summary["frames_seen"]

    longer = billow.resume(first.folder, "limits.steps_after_end=7", inline=True)
    assert longer.summary["training_steps"] == first.summary["training_steps"] + 7
