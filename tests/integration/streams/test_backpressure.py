"""Readers that are slow, frozen, gone or late, and kills of either side: nothing hangs, nothing is
missed untold. Cases of field-cases A, named after what a user sees."""

import os
import select
import signal
import subprocess
import sys
import time

import pytest

from tests.support import backpressure_kit
from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import ConfigError
from workflow.streams.backpressure import Backpressure

pytestmark = pytest.mark.slow

NOBODY = "the stream had no reader"
BROKE = "the stream broke while it waited in the producer's queue"
READER = """
import sys, time
from workflow import streams
reader = streams.open_reader("sst", sys.argv[1], name=sys.argv[2])
while (arrival := reader.poll()) is None:
    time.sleep(0.005)
print(arrival.iteration, flush=True)
if sys.argv[3] == "release":
    arrival.release()
time.sleep(1000)
"""


FOREIGN = """
import sys
sys.modules["torch"] = None  # adios2 would import it, which takes seconds
import adios2
io = adios2.Adios().declare_io("reader")
io.set_engine("SST")
io.set_parameters({"DataTransport": "WAN"})
engine = io.open(sys.argv[1], adios2.bindings.Mode.Read)
engine.begin_step()
print("in", flush=True)
while True:
    engine.end_step()
    engine.begin_step()
"""


@pytest.fixture
def cast(tmp_path):
    """Starts producers and readers of one stream; ends them all."""
    ends = []

    class Cast:
        path = tmp_path / "s"

        def producer(self, **choice):
            made = backpressure_kit.Producer(self.path, **choice)
            ends.append(made.end)
            return made

        def reader(self):
            made = streams.open_reader("sst", self.path, name="a", apart=True)
            ends.append(made.close)
            return made

        def reader_process(self, name, then="release", code=READER):
            """A reader that takes one iteration and sits there."""
            process = subprocess.Popen(
                [sys.executable, "-c", code, str(self.path), name, then],
                cwd=backpressure_kit.ROOT,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                text=True,
            )

            def end():
                process.kill()
                process.wait()
                process.stdout.close()

            ends.append(end)
            return process

    yield Cast()
    for end in reversed(ends):
        end()


def kill(process):
    process.kill()
    process.wait()


def arrival_of(reader):
    return kit.wait_for(reader.poll, "iteration")


# ------------------------------------------------------------ nobody there


@pytest.mark.parametrize("on_full", ["block", "spill"])
def test_b03_a_killed_reader_does_not_let_the_writer_throw_iterations_away(cast, on_full):
    first = cast.reader_process("first")
    producer = cast.producer(on_full=on_full, queue=1)
    producer.answer()
    producer.do("put 0 1")
    assert first.stdout.readline() == "0\n"
    kill(first)
    producer.begin("put 1 6")  # under block it waits, under spill it goes on: nobody is there
    reader = cast.reader()  # and a late reader gets in, and gets them all
    if on_full == "block":
        assert backpressure_kit.drain_until(reader, 6) == [1, 2, 3, 4, 5, 6]
        answer = producer.answer()
        assert answer["stats"]["no_reader_s"] > 0
    else:
        answer = producer.answer()
        assert backpressure_kit.drain_until(reader, 6) == [1, 2, 3, 4, 5, 6]
    assert answer["missed"] == []
    assert answer["error"] == ""
    producer.begin("close")
    assert backpressure_kit.drain(reader) == []
    assert reader.state() is StreamState.ENDED
    assert producer.answer()["missed"] == []


@pytest.mark.parametrize("on_full", ["block", "drop_newest"])
def test_b03_what_is_published_to_nobody_by_choice_is_counted(cast, on_full):
    first = cast.reader_process("first")
    producer = cast.producer(on_full=on_full, queue=30, on_no_reader="drop")
    producer.answer()
    producer.do("put 0 1")
    assert first.stdout.readline() == "0\n"
    kill(first)
    missed = producer.do("put 1 20")["missed"] + producer.do("close")["missed"]
    if missed[0][0] == 0:  # killed before it had given back what it had read
        missed.pop(0)
    assert missed == [[n, "lost", NOBODY] for n in range(1, 21)]


def test_b03_a_producer_that_is_told_to_stop_waits_for_no_reader(cast):
    first = cast.reader_process("first")
    producer = cast.producer(on_full="drop_oldest", queue=3)
    producer.answer()
    producer.do("put 0 1")
    assert first.stdout.readline() == "0\n"
    kill(first)
    dropped = producer.do("put 1 6")["missed"]
    producer.do("hurry")
    end = producer.do("close")
    assert end["error"] == ""
    assert sorted(n for n, *_ in dropped + end["missed"]) == [1, 2, 3, 4, 5, 6]
    assert {tuple(why) for _, *why in end["missed"]} == {("lost", NOBODY)}


# ------------------------------------------------------------ slow and frozen


def test_b10_a_frozen_reader_stops_a_simulation_no_longer_than_max_stall_s(cast):
    frozen = cast.reader_process("frozen", "hold")
    producer = cast.producer(on_full="block", queue=1, max_stall_s=0.3)
    producer.answer()
    producer.do("put 0 1")
    assert frozen.stdout.readline() == "0\n"
    os.kill(frozen.pid, signal.SIGSTOP)
    answer = producer.do("put 1 30")  # 1 is with the pump, 2 waits, the others drop
    why = "on_full block, and readers stalled for more than 0.3 s"
    assert answer["missed"] == [[n, "dropped", why] for n in range(3, 31)]
    assert answer["stats"]["blocked_s"] >= 0.3
    kill(frozen)  # as the driver does with a silent one
    reader = cast.reader()
    assert backpressure_kit.drain_until(reader, 2) == [2]
    assert producer.do("put 31 1")["missed"] == [[1, "lost", NOBODY]]
    assert backpressure_kit.drain_until(reader, 31) == [31]


@pytest.mark.parametrize("on_full", ["drop_oldest", "drop_newest", "latest"])
def test_b10_a_frozen_reader_of_another_program_stops_no_simulation_that_drops(cast, on_full):
    frozen = cast.reader_process("", code=FOREIGN)
    producer = cast.producer(on_full=on_full, queue=2, max_end_stall_s=0.3)
    producer.answer()
    producer.do("put 0 1")
    assert frozen.stdout.readline() == "in\n"
    os.kill(frozen.pid, signal.SIGSTOP)
    first = producer.do("put 1 100")  # answered while it stands still
    dropped = [n for n, *_ in first["missed"]]
    assert {tuple(why) for _, *why in first["missed"]} == {("dropped", f"on_full {on_full}")}
    assert first["stats"]["iterations"] == 101
    assert first["stats"]["dropped"] == len(dropped) >= 100 - 5  # queue, pump and engine hold 5
    end = producer.do("close")
    assert "StreamTimeout" in end["error"]  # nobody can say goodbye to it
    lost = [n for n, fate, _ in end["missed"] if fate == "lost"]
    assert not set(lost) & set(dropped)
    assert first["stats"]["drained"] + len(dropped) + first["stats"]["waiting"] == 101


def test_readers_that_take_nothing_at_the_end_are_an_error_that_says_so(cast):
    reader = cast.reader_process("a", "hold")
    producer = cast.producer(on_full="drop_oldest", queue=2, max_end_stall_s=0.3)
    producer.answer()
    producer.do("put 0 1")
    assert reader.stdout.readline() == "0\n"
    dropped = producer.do("put 1 6")["missed"]
    end = producer.do("close")
    assert "StreamTimeout" in end["error"]
    assert "max_end_stall_s" in end["error"]
    assert sorted(n for n, *_ in dropped + end["missed"]) == [1, 2, 3, 4, 5, 6]


def test_the_end_waits_for_readers_that_stood_still_longer_than_a_put_may(cast):
    producer = cast.producer(on_full="block", queue=2, max_stall_s=0.1)
    reader = cast.reader()
    producer.answer()
    dropped = producer.do("put 0 9")["missed"]
    producer.begin("close")
    time.sleep(1.0)  # many times max_stall_s, also for those in the engine
    seen = backpressure_kit.drain(reader)
    end = producer.answer()
    assert (end["error"], end["missed"]) == ("", [])
    assert sorted(seen + [n for n, *_ in dropped]) == list(range(9))


@pytest.mark.slow
def test_readers_that_go_on_at_the_end_get_all_however_long_that_takes_together(cast):
    producer = cast.producer(on_full="block", queue=5, max_end_stall_s=4.0)
    reader = cast.reader()
    producer.answer()
    producer.do("put 0 5")
    producer.begin("close")
    assert backpressure_kit.drain(reader, pause_s=2.1) == [0, 1, 2, 3, 4]
    end = producer.answer()
    assert (end["error"], end["missed"]) == ("", [])


def test_a_spill_that_fills_its_disk_share_makes_the_simulation_wait_and_loses_nothing(cast):
    producer = cast.producer(on_full="spill", queue=1, spill_bytes=10_000)
    reader = cast.reader()
    producer.answer()
    producer.begin("put 0 30")
    assert backpressure_kit.drain_until(reader, 29) == list(range(30))
    answer = producer.answer()
    assert answer["missed"] == []
    assert answer["stats"]["spilled"] > 0
    assert answer["stats"]["blocked_s"] > 0


# ------------------------------------------------------------ kills


def test_a_killed_producer_with_a_pump_is_lost_and_not_an_end(cast):
    producer = cast.producer(on_full="drop_oldest")
    reader = cast.reader()
    pump = producer.answer()["pump"]
    producer.do("put 0 1")
    held = arrival_of(reader)
    producer.do("put 1 5")  # the pump is blocked in the engine now
    kill(producer.process)
    kit.wait_for(lambda: not _alive(pump), "end of the pump")
    held.release()
    backpressure_kit.drain(reader)
    assert reader.state() is StreamState.PRODUCER_LOST


def test_a_killed_pump_is_an_error_of_the_producer_by_name_and_hangs_nothing(cast):
    producer = cast.producer(on_full="spill", queue=2)
    reader = cast.reader()
    pump = producer.answer()["pump"]
    producer.do("put 0 1")
    held = arrival_of(reader)
    producer.do("put 1 1")
    producer.do("idle")
    assert producer.do("put 2 5")["error"] == ""
    os.kill(pump, signal.SIGKILL)
    missed, put = [], 7
    answer = producer.do(f"put {put} 1")
    while not answer["error"]:  # its threads end one after the other
        missed, put = missed + answer["missed"], put + 1
        answer = producer.do(f"put {put} 1")
    assert "StreamBroken" in answer["error"]
    assert "killed by signal 9" in answer["error"]
    assert missed + answer["missed"] == [[n, "lost", BROKE] for n in range(1, put)]
    assert "StreamBroken" in producer.do("close")["error"]
    held.release()
    backpressure_kit.drain(reader)
    assert reader.state() is StreamState.PRODUCER_LOST


def test_a_pump_killed_while_the_simulation_waits_for_room_wakes_it(cast):
    producer = cast.producer(on_full="block", queue=1, max_stall_s=1000.0)
    reader = cast.reader()
    pump = producer.answer()["pump"]
    producer.do("put 0 1")
    arrival_of(reader)
    producer.begin("put 1 5")
    time.sleep(0.3)  # it is waiting by now; if not, the test is weaker, not wrong
    os.kill(pump, signal.SIGKILL)
    assert "StreamBroken" in producer.answer()["error"]


def test_an_abandoned_queue_is_lost_and_told(cast):
    producer = cast.producer(on_full="drop_oldest", queue=3)
    reader = cast.reader()
    producer.answer()
    producer.do("put 0 1")
    held = arrival_of(reader)
    producer.do("put 1 1")
    producer.do("idle")
    producer.do("put 2 3")
    assert producer.do("abandon")["missed"] == [[n, "lost", BROKE] for n in (1, 2, 3, 4)]
    assert "closed" in producer.do("put 5 1")["error"]
    held.release()
    backpressure_kit.drain(reader)
    assert reader.state() is StreamState.PRODUCER_LOST


# ------------------------------------------------------------ words


def test_b08_a_queue_without_bound_is_refused_beside_a_choice_too(tmp_path):
    with pytest.raises(ConfigError, match="unbounded"):
        streams.open_writer(
            "sst",
            tmp_path / "s",
            kit.series(),
            parameters={"QueueLimit": "0"},
            pressure=Backpressure(on_full="block"),
        )
    with pytest.raises(ConfigError, match="QueueLimit"):
        streams.open_writer(
            "sst",
            tmp_path / "s",
            kit.series(),
            parameters={"QueueLimit": "0"},
            pressure=Backpressure(on_full="latest"),
        )


def test_b07_what_adios2_discards_itself_is_the_newest_and_seen_only_as_gaps(cast):
    producer = cast.producer(on_full="block", parameters={"QueueFullPolicy": "Discard"})
    reader = cast.reader()
    producer.answer()
    producer.do("put 0 1")
    held = arrival_of(reader)
    assert producer.do("put 1 20")["missed"] == []  # nobody tells the writer
    held.release()
    producer.begin("close")
    seen = backpressure_kit.drain(reader)
    assert seen[-1] < 20
    assert seen == list(range(1, len(seen) + 1))
    producer.answer()


def test_b09_a_queue_of_one_still_holds_two_iterations(cast):
    producer = cast.producer(on_full="block", queue=1)
    reader = cast.reader()
    producer.answer()
    producer.do("put 0 1")
    held = arrival_of(reader)
    producer.begin("put 1 1")  # has copied iteration 1 into the engine, and waits there
    answered, _, _ = select.select([producer.process.stdout], [], [], 0.3)
    assert not answered
    held.release()
    assert arrival_of(reader).iteration == 1
    assert producer.answer()["stats"]["blocked_s"] > 0


def _alive(pid):
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False
