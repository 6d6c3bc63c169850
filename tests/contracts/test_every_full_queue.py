"""Every choice for a full queue, with a real slow reader over SST: exactly what is delivered."""

import pytest

from tests.support import backpressure_kit
from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import StreamState

QUEUED = ["drop_oldest", "drop_newest", "latest", "spill"]


@pytest.fixture
def produce(tmp_path):
    """produce(**pressure) -> (Producer, reader), both of one stream."""
    made = []

    def _produce(*, parameters=(), **pressure):
        producer = backpressure_kit.Producer(tmp_path / "s", parameters=parameters, **pressure)
        made.append(producer.end)
        reader = streams.open_reader("sst", tmp_path / "s", name="a")
        made.append(reader.close)
        producer.answer()
        return producer, reader

    yield _produce
    for end in reversed(made):
        end()


def hold_first(producer, reader):
    """The reader takes iteration 0 and stands still; 1 is with the pump. Nothing waits then."""
    producer.do("put 0 1")
    arrival = kit.wait_for(reader.poll, "iteration")
    assert arrival.iteration == 0
    producer.do("put 1 1")
    assert producer.do("idle")["stats"]["drained"] == 2
    return arrival


@pytest.mark.medium
@pytest.mark.parametrize(
    ("on_full", "delivered"),
    [
        ("drop_oldest", [0, 1, 18, 19]),
        ("drop_newest", [0, 1, 2, 3]),
        ("latest", [0, 1, 19]),
        ("spill", list(range(20))),
    ],
)
def test_a_reader_that_stands_still_holds_up_no_simulation_that_has_a_queue(
    produce, on_full, delivered
):
    producer, reader = produce(on_full=on_full, queue=2)
    held = hold_first(producer, reader)
    answer = producer.do("put 2 18")  # it is answered while the reader stands still
    lost = sorted(set(range(20)) - set(delivered))
    assert sorted(missed for missed, *_ in answer["missed"]) == lost
    assert {(fate, why) for _, fate, why in answer["missed"]} <= {("dropped", f"on_full {on_full}")}
    stats = answer["stats"]
    assert stats["iterations"] == 20
    assert stats["dropped"] == len(lost)
    assert stats["waiting"] == len(delivered) - 2
    assert stats["spilled"] == (16 if on_full == "spill" else 0)
    assert stats["high_water"] == (18 if on_full == "spill" else stats["waiting"])
    held.release()
    producer.begin("close")
    assert backpressure_kit.drain(reader) == delivered[1:]
    assert reader.state() is StreamState.ENDED
    end = producer.answer()
    assert end["error"] == ""
    assert end["stats"]["drained"] == len(delivered)
    assert end["stats"]["last_iteration"] == 19 if on_full != "drop_newest" else 3


def test_block_delivers_all_and_the_simulation_waits(produce):
    producer, reader = produce(on_full="block", queue=2)
    producer.begin("put 0 20")
    arrival = kit.wait_for(reader.poll, "iteration")
    arrival.release()
    assert backpressure_kit.drain_until(reader, 19) == list(range(1, 20))
    assert producer.answer()["missed"] == []
    producer.begin("close")
    assert backpressure_kit.drain(reader) == []
    assert reader.state() is StreamState.ENDED
