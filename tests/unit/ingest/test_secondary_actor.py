"""What a partner's reader hands out of an iteration that its stream lost in the middle."""

from transforms.spectrum import LogSpectrum
from workflow.errors import StreamBroken
from workflow.ingest.secondary_actor import SecondaryStreamActor
from workflow.streams.contact import Contact
from workflow.types import Box, Dropped, StreamState

BOXES = (Box(index=0, offset=(0, 0), extent=(4, 4)), Box(index=1, offset=(0, 4), extent=(4, 4)))


class Breaks:
    """A stream whose producer dies during the transfer of its first iteration."""

    iteration, time_s, dt_s, boxes, name = 30, 0.0, 1.0, BOXES, "radiation"
    polled = False

    def poll(self):
        found, self.polled = None if self.polled else self, True
        return found

    def offers(self):
        return ("Amplitude_distributed",)

    def size(self):
        return 0

    def read(self, boxes, records, draw=None):
        raise StreamBroken("its producer died during a transfer")

    def release(self):
        pass

    def state(self):
        return StreamState.PRODUCER_LOST if self.polled else StreamState.RUNNING

    def stats(self):
        return {}

    def close(self):
        pass


def test_boxes_of_an_iteration_that_broke_while_it_was_copied_are_dropped_with_the_reason():
    chain = [LogSpectrum(frequencies=4)]
    node = SecondaryStreamActor(name="p", make_reader=lambda *_: Breaks(), chain=chain, window=2)
    node.open("radiation", Contact(path="memory"))
    assert node.look(False)["iteration"] == 30
    node.look(True)  # the main stream has yet to come to it: it is copied out
    _, rows = node.hand_out(30, ("e/momentum",), len(BOXES), [BOXES])
    assert [type(row) for row in rows] == [Dropped, Dropped]
    assert all("producer died" in row.reason for row in rows)
