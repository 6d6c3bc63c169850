"""What a secondary stream's reader supplies of an iteration that broke during its transfer."""

from transforms.spectrum import LogSpectrum
from workflow.data.types import Box, Dropped, StreamState
from workflow.errors import StreamBroken
from workflow.ingest.actors.secondary_actor import SecondaryStreamActor
from workflow.streams.openpmd.iteration import Iteration, MainOutput
from workflow.streams.sst.contact import Contact

BOXES = (Box(index=0, offset=(0, 0), extent=(4, 4)), Box(index=1, offset=(0, 4), extent=(4, 4)))


class Breaks(Iteration):
    """A stream whose producer dies during the transfer of its first iteration."""

    iteration, time_s, dt_s, boxes, name = 30, 0.0, 1.0, BOXES, "radiation"
    polled, member = False, None

    def __init__(self):
        pass

    def poll(self):
        found, self.polled = None if self.polled else self, True
        return found

    def offers(self):
        return ("Amplitude_distributed",)

    def size(self):
        return 0

    def copy(self, *arguments):
        raise StreamBroken("its producer died during a transfer")

    read = read_joined = copy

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
    node = SecondaryStreamActor(name="p", make_reader=lambda *_: Breaks(), chain=chain)
    node.open("radiation", Contact(path="memory"))
    assert node.poll([]).iteration.number == 30
    node.poll([30])  # the main stream has not reached it, so it is buffered
    _, frames = node.read_boxes(30, MainOutput(BOXES, ("e/momentum",)), [BOXES])
    assert [type(frame) for frame in frames] == [Dropped, Dropped]
    assert all("producer died" in frame.reason for frame in frames)
