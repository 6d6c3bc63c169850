"""Spreading chunks over links, in simulated time."""

import pytest

from learners.peers.links.striping import CHUNK_BYTES, Link, Receiver, Sender
from learners.peers.transport import ExchangeFailed

DATA = memoryview(bytes(CHUNK_BYTES))


class Network:
    """Links with the given rates in chunks per second."""

    def __init__(self, *rates):
        self.sender, self.rates, self.now_s = Sender(), rates, 0.0
        self.written = [[] for _ in rates]
        self.sender.links = [Link(chunks.append) for chunks in self.written]

    def send(self, count):
        """Return how many of `count` chunks each link carried."""
        for _ in range(count):
            self.sender.post(DATA, lambda: None)
        carried = [0] * len(self.rates)
        for _ in range(count):
            self.sender.dispatch(self.now_s)
            self.now_s, i = min(
                (link.active_at_s + 1 / self.rates[i], i)
                for i, link in enumerate(self.sender.links)
                if link.unacknowledged
            )
            self.sender.acknowledge(self.sender.links[i], self.now_s)
            carried[i] += 1
        return carried


@pytest.mark.parametrize("rates", [(400, 400), (100, 300), (4000, 400), (20, 40, 80), (50, 40000)])
@pytest.mark.parametrize("count", [4, 200])
def test_shares_follow_bandwidth_to_within_a_chunk(rates, count):
    network = Network(*rates)
    network.send(50)
    assert network.send(count) == pytest.approx([count * r / sum(rates) for r in rates], abs=1)


def test_a_link_that_becomes_fast_again_regains_its_share():
    network = Network(400, 10)
    network.send(50)
    network.rates = (400, 400)
    assert [network.send(8) for _ in range(1000)][-1] == [4, 4]


def test_only_unacknowledged_chunks_are_sent_again():
    network, finished = Network(1, 1), []
    sender, (good, bad) = network.sender, network.sender.links
    for number in range(4):
        sender.post(DATA, lambda number=number: finished.append(number))
    sender.dispatch(0.0)
    sender.acknowledge(bad, 0.1)
    sender.remove(bad)
    for now_s in (0.2, 0.3, 0.4):
        sender.acknowledge(good, now_s)
        sender.dispatch(now_s)
    assert [[chunk.number for chunk in link] for link in network.written] == [[0, 2, 3], [1, 3]]
    assert sorted(finished) == [0, 1, 2, 3]


def test_early_reordered_and_repeated_chunks_are_written_once():
    receiver, target, finished = Receiver(), memoryview(bytearray(3)), []
    receiver.deliver(2, b"c")
    for i in range(3):
        receiver.post(target[i : i + 1], lambda i=i: finished.append(i))
    for number, data in [(1, b"b"), (2, b"?"), (0, b"a"), (1, b"?")]:
        receiver.deliver(number, data)
    assert (bytes(target), finished) == (b"abc", [2, 1, 0])


def test_a_chunk_of_another_size_is_refused():
    receiver = Receiver()
    receiver.post(memoryview(bytearray(3)), lambda: None)
    with pytest.raises(ExchangeFailed, match="unexpected size"):
        receiver.deliver(0, b"ab")
