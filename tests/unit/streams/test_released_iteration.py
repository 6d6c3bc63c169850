"""A released iteration must not reach the engine, which has moved on or freed its memory."""

from contextlib import closing

import pytest

from tests.support import stream_kit as kit
from workflow import streams
from workflow.errors import StreamError
from workflow.streams.openpmd.iteration import Iteration, copy_iteration


def query_the_engine(iteration):
    return iteration.contents.step.attribute("/not/cached")


@pytest.mark.parametrize("use", [Iteration.series, copy_iteration, query_the_engine])
@pytest.mark.parametrize("closed", [False, True])
def test_metadata_and_data_are_refused_after_the_release(tmp_path, use, closed):
    with streams.open_writer("bp5", tmp_path / "s.bp5", kit.series()) as writer:
        for number in (10, 50):
            writer.put(kit.frames(number))
    with closing(streams.open_reader("bp5", tmp_path / "s.bp5", name="s")) as reader:
        first = reader.poll()
        first.release()
        assert reader.poll().iteration == 50
        if closed:
            reader.close()
        with pytest.raises(StreamError, match="released"):
            use(first)
