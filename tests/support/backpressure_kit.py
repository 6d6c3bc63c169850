"""A writer with a stated choice for full queues, as a process that does one order after the other.

Orders, one a line: "put FIRST COUNT", "idle" (wait until nothing waits), "close", "abandon",
"fail". Each is answered with one line of JSON: the writer's stats, what was missed, the error.
"""

import json
import subprocess
import sys
import time
from pathlib import Path

from tests.support import stream_kit as kit
from workflow import streams
from workflow.errors import BillowError
from workflow.streams.backpressure import Backpressure

ROOT = Path(__file__).parents[2]


class Producer:
    """The process, seen from a test."""

    def __init__(self, path, *, readers=1, parameters=(), **pressure):
        choice = {"spool": str(path) + ".spool", **pressure}
        self.process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "tests.support.backpressure_kit",
                str(path),
                str(readers),
                json.dumps(choice),
                json.dumps(dict(parameters)),
            ],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def begin(self, order):
        """Give an order; `answer` waits for what came of it."""
        self.process.stdin.write(order + "\n")
        self.process.stdin.flush()

    def answer(self):
        line = self.process.stdout.readline()
        assert line, f"the producer is gone: {self.process.wait()}"
        return json.loads(line)

    def do(self, order):
        self.begin(order)
        return self.answer()

    def end(self):
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()
        self.process.stdout.close()


def main(path, readers, choice, parameters):
    choice = json.loads(choice)
    choice["spool"] = Path(choice["spool"])
    writer = streams.open_writer(
        "sst",
        path,
        kit.series(),
        parameters={"RendezvousReaderCount": readers, **json.loads(parameters)},
        pressure=Backpressure(**choice),
    )
    tell(writer)
    for line in sys.stdin:
        order, *numbers = line.split()
        error = ""
        try:
            if order == "put":
                first, count = map(int, numbers)
                for iteration in range(first, first + count):
                    writer.put(kit.frames(iteration))
            elif order == "idle":
                kit.wait_for(lambda: not writer.stats()["waiting"], "empty queue")
            elif order == "hurry":
                writer.stop_waiting()
            else:
                getattr(writer, order)()
        except BillowError as e:
            error = f"{type(e).__name__}: {e}"
        tell(writer, error)


def tell(writer, error=""):
    missed = [(m.iteration, m.fate, m.why) for m in writer.missed()]
    pump = writer._writer.pid if hasattr(writer, "_writer") else None
    facts = {"stats": dict(writer.stats()), "missed": missed, "error": error, "pump": pump}
    print(json.dumps(facts), flush=True)


def drain(reader, *, pause_s=0.0):
    """Read to the end: the iterations."""
    seen = []
    for iteration, *_ in kit.collect(reader, records=["e/weighting"], pump=lambda: time.sleep(0)):
        seen.append(iteration)
        time.sleep(pause_s)
    return seen


def drain_until(reader, last):
    """Read until an iteration has come: the iterations."""
    seen = []
    while not seen or seen[-1] < last:
        arrival = kit.wait_for(reader.poll, "iteration")
        seen.append(arrival.iteration)
        arrival.release()
    return seen


if __name__ == "__main__":
    main(*sys.argv[1:])
