"""Readers that die while a writer is to let them in, or freeze inside, harm no simulation."""

import itertools
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress

import pytest

from tests.integration.streams import test_sst
from tests.integration.streams.test_sst import ROOT, arrival_of
from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import NodeLost, StreamBroken, StreamTimeout
from workflow.streams.readers import proxy as proxy_reader
from workflow.streams.sst.contact import read_contact

start = test_sst.start  # a fixture
AT_THE_DOOR = """
import sys
from workflow import streams
streams.open_reader("sst", sys.argv[1], name="late", apart=True)
"""


def seats(path):
    """How many notes there are of readers at the door, and of those inside."""
    notes = []
    for file in (path.parent / f"{path.name}.readers").glob("[!.]*"):  # not the temporary ones
        with suppress(FileNotFoundError):  # its reader has just left
            notes.append(file.read_text())
    return [sum(f'"{seat}"' in note for note in notes) for seat in ("coming", "inside")]


def go_on(writer, reader, iterations):
    """The writer puts these, and the reader gets them."""
    for iteration in iterations:
        writer.next()
        arrival = arrival_of(reader)
        assert arrival.iteration == iteration
        arrival.release()


@pytest.mark.medium
def test_a_reader_killed_while_it_waits_to_be_let_in_does_not_take_the_writer_with_it(
    tmp_path, start
):
    path = tmp_path / "s"
    writer = start("endless", "sst", path)
    first = streams.open_reader("sst", path, name="first")
    go_on(writer, first, [0])
    late = subprocess.Popen([sys.executable, "-c", AT_THE_DOOR, str(path)], cwd=ROOT)
    kit.wait_for(lambda: seats(path) == [1, 1], "reader at the door")
    time.sleep(0.5)  # the writer knows of it by now; if not, the test is weaker, not wrong
    late.kill()
    late.wait()
    iterations = itertools.count(10, 10)

    def has_left():
        go_on(writer, first, [next(iterations)])  # its receiver leaves once a step has admitted it
        return seats(path) == [0, 1]

    kit.wait_for(has_left, "goodbye of its receiver")
    go_on(writer, first, itertools.islice(iterations, 3))
    assert writer.process.poll() is None
    first.close()


@pytest.mark.medium
def test_a_reader_that_is_not_let_in_in_time_says_so_and_leaves_the_writer_in_peace(
    tmp_path, start
):
    path = tmp_path / "s"
    writer = start("endless", "sst", path)
    first = streams.open_reader("sst", path, name="first")
    go_on(writer, first, [0])
    contact, _ = read_contact(path)
    with pytest.raises(StreamTimeout, match="readers are admitted once per step"):
        streams.open_reader("sst", path, contact=contact, name="late", deadline_s=-4.0, apart=True)
    go_on(writer, first, [10, 20, 30])
    assert writer.process.poll() is None
    first.close()


@pytest.mark.medium
def test_a_frozen_receiver_ends_when_its_reader_leaves_and_the_simulation_goes_on(tmp_path, start):
    path = tmp_path / "s"
    writer = start("endless", "sst", path, "variable_based", "1", "QueueLimit=1")
    reader = streams.open_reader("sst", path, name="a", silence_s=0.1, apart=True)
    go_on(writer, reader, [0])
    os.kill(reader.receiver_pid, signal.SIGSTOP)
    kit.wait_for(
        lambda: reader.poll() is None and reader.state() is StreamState.STALLED, "stalled state"
    )
    for _ in range(4):
        writer.next()
    reader.close()
    assert [writer.process.stdout.readline() for _ in range(6)][-1] == "40\n"


@pytest.mark.medium
def test_a_dead_receiver_is_a_lost_node_and_not_a_lost_producer(tmp_path, start):
    path = tmp_path / "s"
    writer = start("endless", "sst", path)
    reader = streams.open_reader("sst", path, name="a", apart=True)
    go_on(writer, reader, [0])
    os.kill(reader.receiver_pid, signal.SIGKILL)
    with pytest.raises(NodeLost, match="reader process has exited"):
        kit.wait_for(reader.poll, "error")
    reader.close()


@pytest.mark.medium
def test_a_killed_writer_is_lost_and_not_an_end_to_a_receiver_too(tmp_path, start):
    path = tmp_path / "s"
    writer = start("endless", "sst", path)
    reader = streams.open_reader("sst", path, name="a", apart=True)
    go_on(writer, reader, [0])
    writer.kill()
    kit.wait_for(lambda: reader.poll() is None and reader.state() is not StreamState.RUNNING, "end")
    assert reader.state() is StreamState.PRODUCER_LOST
    assert reader.stats()["last_iteration"] == 0
    reader.close()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("fault", "reads"),
    [(signal.SIGSTOP, 3), (signal.SIGCONT, 3), (signal.SIGKILL, 3), (signal.SIGKILL, 0)],
    ids=["engine hangs", "engine reports it", "engine crashes", "engine crashes before release"],
)
def test_every_read_after_the_writer_died_reports_a_lost_producer(
    tmp_path, start, monkeypatch, fault, reads
):
    """An actor reads an iteration up to three times: preview, weights and training records."""
    monkeypatch.setattr(proxy_reader, "HUNG_S", 0.3)
    writer = start("endless", "sst", tmp_path / "s")
    reader = streams.open_reader("sst", tmp_path / "s", name="a", apart=True)
    writer.next()
    arrival = arrival_of(reader)
    os.kill(reader.receiver_pid, signal.SIGSTOP)
    writer.kill()
    writer.process.wait()
    os.kill(reader.receiver_pid, fault)
    for _ in range(reads):
        with pytest.raises(StreamBroken, match="its producer died"):
            arrival.read(arrival.boxes, arrival.offers())
    arrival.release()
    kit.wait_for(lambda: not reader.poll() and reader.state() is StreamState.PRODUCER_LOST, "loss")
    reader.close()


@pytest.mark.medium
def test_reading_ahead_gives_what_is_asked_for(tmp_path):
    """The helper guesses the next request from the last, which here keeps changing."""
    path, requests = tmp_path / "s.sst", ["u", "u", "v", "v", "", "u", "u"]
    script = (
        "import billow, numpy as np\n"
        f"with billow.Writer({str(path)!r}) as writer:\n"
        f"    for step in range({len(requests)}):\n"
        "        writer.write(step, {'u': np.full(2**19, step), 'v': np.full(2**19, -step)})\n"
    )
    with subprocess.Popen([sys.executable, "-c", script], cwd=ROOT):
        reader, frames = streams.open_reader("sst", path, name="ahead", apart=True), []
        for record in requests:
            arrival = arrival_of(reader)
            frames += arrival.read(arrival.boxes, [record]) if record else []
            arrival.release()
        reader.close()
    found = [{name: set(array.tolist()) for name, array in f.arrays.items()} for f in frames]
    assert found == [{"u": {0}}, {"u": {1}}, {"v": {-2}}, {"v": {-3}}, {"u": {5}}, {"u": {6}}]
