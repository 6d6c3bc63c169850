"""ADIOS2 takes two readers for one another if their process ids and starting seconds have the same
sum, and sends one of them the data of the other. Ours see to it that this does not happen."""

import subprocess
import sys
import time

import pytest

from tests.support import stream_kit as kit
from workflow.streams.adios.identity import claim

READ = """
import sys, time
from workflow import streams
from workflow.streams.readers import adios as adios_reader  # so that an open takes no time
from workflow.data.types import StreamState

path, name = sys.argv[1:]
print("up", flush=True)
time.sleep(max(0.0, int(sys.stdin.readline()) + 0.05 - time.time()))
reader = streams.open_reader("sst", path, name=name, parameters={}, deadline_s=30)
while reader.state() not in (StreamState.ENDED, StreamState.PRODUCER_LOST):
    if (arrival := reader.poll()) is not None:
        frames = arrival.read(arrival.boxes, arrival.offers())
        print(arrival.iteration, len(frames), flush=True)
        arrival.release()
    time.sleep(0.002)
print(reader.state().value)
reader.close()
"""


@pytest.mark.slow
@pytest.mark.serial  # it waits one second for each process ID between those of the readers
def test_readers_that_sst_would_mix_up_get_their_own_data(tmp_path):
    path = str(tmp_path / "mixed")
    writer = subprocess.Popen(
        [sys.executable, kit.__file__, "all", "sst", path, "variable_based", "2"],
        stderr=subprocess.DEVNULL,
    )
    readers = [
        subprocess.Popen(
            [sys.executable, "-c", READ, path, name],
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        for name in ("one", "two")
    ]
    try:
        for reader in readers:
            assert reader.stdout.readline() == "up\n"
        second, first = int(time.time()) + 1, max(reader.pid for reader in readers)
        for reader in readers:
            reader.stdin.write(f"{second + first - reader.pid}\n")
            reader.stdin.flush()
        said = [reader.communicate(timeout=60)[0].split("\n") for reader in readers]
    finally:
        for process in (writer, *readers):
            process.kill()
            process.wait()
    assert said[0] == said[1]
    assert said[0][-2] == "ended"
    assert len(said[0]) == len(kit.ITERATIONS) + 2


def test_a_number_belongs_to_one_living_reader(tmp_path):
    stream = str(tmp_path / "s")
    other = (
        "import sys; from workflow.streams.adios.identity import claim; "
        "print(claim(sys.argv[1], 7))"
    )
    assert claim(stream, 7)
    assert claim(stream, 7)
    ask = [sys.executable, "-c", other, stream]
    assert subprocess.check_output(ask, text=True) == "False\n"
    gone = str(tmp_path / "gone")
    assert subprocess.check_output([*ask[:-1], gone], text=True) == "True\n"
    assert claim(gone, 7)
