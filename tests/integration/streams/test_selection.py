"""What crosses the wire, counted by the kernel; and what a death in the middle of it does."""

import os
import socket
import struct

import pytest

from tests.integration.streams import test_sst
from tests.integration.streams.test_sst import arrival_of, last_state
from tests.support import stream_kit as kit
from transforms.phase_space import PhaseSpace
from transforms.select import Boxes
from transforms.subsample import Subsample
from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import StreamBroken
from workflow.ingest.actors.transform_actor import TransformActor
from workflow.ingest.messages import TransformRequest
from workflow.system.sockets import open_sockets

start = test_sst.start  # a fixture

PUBLISHED = (
    4 * 20_000 * 4 * 4
)  # boxes, electrons, momentum x, y, z and weighting, bytes of a number
METADATA = 25_000  # bytes of an iteration at most, with the headers of up to 140 answers


@pytest.fixture
def received():
    """received() -> bytes that came over TCP connections made since, as the kernel counts them."""
    before = open_sockets()

    def _received():
        total = 0
        for descriptor, _ in open_sockets() - before:
            with socket.socket(fileno=os.dup(descriptor)) as copy:
                if copy.family == socket.AF_INET and copy.type == socket.SOCK_STREAM:
                    facts = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 192)
                    total += struct.unpack_from("Q", facts, 128)[0]  # tcpi_bytes_received
        return total

    return _received


def test_only_what_is_selected_crosses_the_wire(tmp_path, start, received):
    writer = start("plenty", "sst", tmp_path / "s")
    reader = streams.open_reader("sst", tmp_path / "s", name="a")
    wanted = [
        (slice(0), ["e/momentum"], 0.0),
        (slice(2), ["e/momentum", "e/weighting"], 1 / 2),
        (slice(4), ["e/weighting"], 1 / 4),
        (slice(1, 2), ["e/momentum/y"], 1 / 16),
        (slice(4), ["e/momentum", "e/weighting", "e/mass"], 1.0),
        (slice(0), [], 0.0),
    ]
    for boxes, records, share in wanted:
        before = received()
        writer.next()
        arrival = arrival_of(reader)
        assert arrival.size() == PUBLISHED
        arrival.read(arrival.boxes[boxes], records)
        arrival.release()
        crossed = received() - before
        assert share * PUBLISHED < crossed < share * PUBLISHED + METADATA
    reader.close()


def test_an_actor_has_only_what_it_learns_from_sent(tmp_path, start, received):
    """Of four boxes two are selected, of these a tenth of the electrons, in a few ranges."""
    writer = start("plenty", "sst", tmp_path / "s")
    node = TransformActor(
        name="transform-0",
        make_reader=lambda name, _: streams.open_reader("sst", tmp_path / "s", name=name),
        chain=[
            Boxes(indices=(0, 1)),
            Subsample(particles=2000, ranges=16, by="uniform"),
            PhaseSpace(change="never"),
        ],
        normaliser=None,
        seed=1,
        shards=1,
    )
    node.open("s", None)
    for dealt, read in ((4, PUBLISHED // 2 // 10), (0, 0)):
        before = received()
        writer.next()
        info = kit.wait_for(lambda: (polled := node.poll()) and polled.iteration, "iteration")
        shards = dict.fromkeys(range(4), 0)
        request = TransformRequest(iteration=info.number, boxes=info.boxes[:dealt], shards=shards)
        result, samples = node.transform(request)
        assert (info.size_bytes, result.read_bytes) == (PUBLISHED, read)
        assert read <= received() - before < read + METADATA
        assert [s.arrays["particles"].shape for s in samples] == [(2000, 3)] * (2 if dealt else 0)
    node.close()


def test_a_writer_that_dies_before_an_iteration_is_read_breaks_the_stream(tmp_path, start):
    writer = start("endless", "sst", tmp_path / "s")
    reader = streams.open_reader("sst", tmp_path / "s", name="a")
    writer.next()
    arrival = arrival_of(reader)
    writer.kill()
    with pytest.raises(StreamBroken, match="producer died during a transfer"):
        arrival.read(arrival.boxes, ["e/momentum"])
    arrival.release()
    assert last_state(reader) is StreamState.PRODUCER_LOST
    reader.close()
