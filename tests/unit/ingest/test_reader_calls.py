"""What the driver does with the calls and warnings of readers, inline as on Ray."""

from types import SimpleNamespace

import pytest

from workflow.ingest.scheduling.reader_calls import ReaderCalls
from workflow.runtime.dispatcher import Dispatcher
from workflow.runtime.executor import InlineExecutor


class Reader:
    def poll(self):
        return "an output"


@pytest.fixture
def started():
    executor = InlineExecutor()
    joined = []
    driver = SimpleNamespace(
        executor=executor,
        dispatcher=Dispatcher(executor),
        started=lambda node, _: joined.append(node.name),
    )
    calls = ReaderCalls(driver, print, timeout_s=10, open_deadline_s=10)
    reader = calls.started(*executor.start("transform-0", "transform", Reader, {}))
    return SimpleNamespace(calls=calls, reader=reader, turn=driver.dispatcher.turn, joined=joined)


@pytest.mark.parametrize(("is_lost", "expected"), [(False, ["an output"]), (True, [])])
def test_a_result_from_a_lost_stream_does_not_reach_the_next(started, is_lost, expected):
    results = []
    started.turn(0)
    started.calls.make(started.reader, lambda _, __, result: results.append(result), "poll")
    if is_lost:
        assert started.calls.leave_stream(started.reader) is None
    started.turn(0)
    assert results == expected


def test_a_reader_goes_on_starting_when_its_stream_is_lost(started):
    started.calls.leave_stream(started.reader)
    started.turn(0)
    assert started.joined == ["transform-0"]


@pytest.mark.parametrize(("pid", "expected"), [(None, []), (1, ["careful"])])
def test_only_the_warnings_of_another_process_are_repeated(started, pid, expected, caplog):
    started.reader.node.pid = pid
    started.calls.repeat_warnings(started.reader, ["careful", "careful"])
    assert caplog.messages == expected
