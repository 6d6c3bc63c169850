"""Whom a `Writer` waits for, and what ends the wait. Readers and notes stand in for runs."""

import faulthandler
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import psutil
import pytest

import billow
from tests.support import stream_kit as kit
from tests.support.command_line import wait_until
from tests.support.solvers import CONFIG, start_in, start_writer, write_config
from workflow import streams
from workflow.driver.source.departure import Departure
from workflow.streams.sst.presence import ReaderRegistry
from workflow.streams.sst.run_status import FIRST_RUN, RunStatusFile
from workflow.streams.sst.step_range import StepRange
from workflow.streams.writers import simulation
from workflow.streams.writers.gathering import GatheringWriter
from workflow.system.process.stop_listener import StopListener

pytestmark = pytest.mark.medium

FIELD = {"T": np.zeros(4)}
NOTE = RunStatusFile("state.sst")
VIEWER = kit.viewer_script("state", "T")
OWN_LOOP = """
import pathlib, signal, sys, time, billow
if sys.argv[1] == "handles":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with billow.dataset("run.yaml", out="run") as batches:
    next(iter(batches))
    pathlib.Path("training").touch()
    time.sleep(0 if sys.argv[1] == "leaves" else 100)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(simulation, "NEW_RUN_S", 0.2)
    return tmp_path


def departure(name="run"):
    run = Departure(billow.load_config(CONFIG), Path(name), inline=True)
    run.announce_start()
    return run


def connect():
    return closing(streams.open_reader("sst", "state.sst", name="a", apart=True))


def open_with_reader(stack):
    """Return a writer and its first reader."""
    options = {"name": "a", "apart": True, "admission": "polled"}
    reader = streams.open_reader("sst", "state.sst", **options)
    writer = stack.enter_context(billow.Writer("state.sst"))
    stack.callback(reader.close)
    kit.wait_for(lambda: reader.is_admitted(0.1), "admission")
    return writer, reader


def wait_until_opened(thread):
    kit.wait_for(lambda: Path("state.sst").exists() or not thread.is_alive(), "the stream")


def waits(step, **options):
    """Return whether a writer still waits after a while. Deleting the note must end that."""

    def simulate():
        with billow.Writer("state.sst", **options) as writer:
            writer.write(step, FIELD)

    thread = threading.Thread(target=simulate, daemon=True)
    thread.start()
    wait_until_opened(thread)
    thread.join(1.0)
    has_waited = thread.is_alive()
    if has_waited:
        NOTE.remove()
    thread.join(30)
    assert not thread.is_alive()
    return has_waited


@pytest.mark.parametrize(
    ("ending", "step", "wait", "expected"),
    [
        ("stopped", 0, True, True),  # a new simulation
        ("stopped", 10, True, True),  # one with another first output
        ("failed", 0, False, True),
        ("stopped", 101, True, False),  # the next job
        ("failed", 80, True, False),  # a restart that repeats outputs
        ("ended", 101, True, True),
        ("SIGTERM", 101, True, True),
        ("SIGTERM", 101, False, False),
        ("SIGTERM", 0, False, False),
    ],
)
def test_an_old_note_applies_only_to_the_same_simulation(ending, step, wait, expected):
    steps = StepRange("state.sst")
    steps.begin(0)
    steps.extend(100)
    steps.save()
    run = departure()
    run.announce_end(ending, signal=ending * (ending == "SIGTERM"), writer_has_left=False)
    time.sleep(0.02)
    assert waits(step, wait=wait) == expected
    assert not Path("state.sst").exists()


def test_a_run_that_fails_before_the_stream_opens_releases_the_solver_that_it_started_with():
    departure().announce_end("failed", signal="", writer_has_left=False)
    assert not waits(0)


@pytest.mark.parametrize("run_is_starting", [False, True])
def test_deleting_the_note_ends_the_wait_for_a_first_reader(run_is_starting, caplog):
    if run_is_starting:
        departure()
    assert waits(0, wait=False)
    assert "To go on without it, delete" in caplog.text


@pytest.mark.parametrize("stopped_first", [True, False])
def test_a_run_that_finishes_does_not_speak_for_another(stopped_first, monkeypatch):
    monkeypatch.setattr("workflow.driver.source.departure.CHECK_S", 0.0)
    stopped, finished = departure("a"), departure("b")
    stopped.turn(None)
    endings = [(stopped, "SIGTERM"), (finished, "")]
    for run, name in endings if stopped_first else reversed(endings):
        run.announce_end("stopped", signal=name, writer_has_left=False)
    assert NOTE.read().why == "the run in a was stopped by SIGTERM and is to be resumed"
    departure("a-resumed").announce_end("stopped", signal="", writer_has_left=False)
    assert not NOTE.read().returns


@pytest.mark.parametrize("name", ["run", "steps", "writer", "gate", "readers"])
def test_no_spoiled_file_of_the_bookkeeping_raises(name):
    spoiled = Path(f"state.{name}")
    spoiled.touch() if name == "readers" else spoiled.mkdir()
    with ExitStack() as stack:
        writer, reader = open_with_reader(stack)
        writer.write(0, FIELD)
        arrival = kit.wait_for(reader.poll, "an output")
        assert arrival.iteration == 0


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["crash", "hang"])
def test_a_failure_of_the_engine_costs_only_outputs(fault, monkeypatch, caplog):
    with ExitStack() as stack:
        writer, first = open_with_reader(stack)
        with closing(first):
            writer.write(0, FIELD)
            helper = psutil.Process(json.loads(Path("state.writer").read_text())["pid"])
            helper.send_signal(fault)
        with monkeypatch.context() as impatient:
            impatient.setattr(simulation, "HUNG_S", 0.2)
            writer.write(1, FIELD)
        assert "it has broken" in caplog.text
        with connect() as reader:
            time.sleep(0.5)
            writer.write(3, FIELD)
            assert kit.wait_for(reader.poll, "an output").iteration == 3


def test_a_slow_reader_is_no_deadlock(monkeypatch, caplog):
    """Every other look finds no connection, as in the last moments of a stream."""

    def read_late():
        time.sleep(4)
        received.extend(iteration for iteration, *_ in kit.collect(reader))

    received = []
    listings = itertools.cycle([set(), set(), {(1, 2)}])
    monkeypatch.setattr("workflow.streams.sst.routes.connections_to", lambda _: next(listings))
    monkeypatch.setattr(simulation, "HUNG_S", 2.0)
    with ExitStack() as stack:
        writer, reader = open_with_reader(stack)
        reading = threading.Thread(target=read_late)
        reading.start()
        for step in range(10):
            writer.write(step, {"T": np.zeros(2**20)})
        writer.close()
        reading.join()
    assert received == list(range(10))
    assert "broken" not in caplog.text


def test_a_write_waits_for_the_helper_only_while_readers_come_or_go(monkeypatch):
    admissions = []
    admit = GatheringWriter.admit_readers
    monkeypatch.setattr(
        GatheringWriter, "admit_readers", lambda self: admissions.append(admit(self))
    )

    def receive(reader):
        arrival = kit.wait_for(reader.poll, "an output")
        arrival.release()
        return arrival.iteration

    with ExitStack() as stack:
        writer, first = open_with_reader(stack)
        admissions.clear()
        for step in range(5):
            writer.write(step, FIELD)
            assert receive(first) == step
        assert not admissions
        first.close()
        options = {"name": "b", "apart": True, "admission": "polled"}
        with closing(streams.open_reader("sst", "state.sst", **options)) as second:
            kit.wait_for(ReaderRegistry("state").coming, "the second reader")
            writer.write(5, FIELD)
            assert receive(second) == 5


@pytest.mark.parametrize("first", ["viewer", "run"])
def test_another_reader_gets_only_outputs_while_runs_come_and_go(first, folder):
    is_over = threading.Event()

    def simulate():
        with billow.Writer("state.sst") as writer:
            for step in range(10**6):
                writer.write(step, {"T": np.full(4, step)})
                if is_over.wait(0.02):
                    break

    def read_some():
        with connect() as reader:
            for _ in range(3):
                kit.wait_for(reader.poll, "an output").release()

    solver = threading.Thread(target=simulate, daemon=True)
    solver.start()
    if first == "run":
        departure()
        read_some()
    with start_in(folder, "viewer", command=[sys.executable, "-c", VIEWER]) as viewer:
        if first == "viewer":
            wait_until(viewer.output, viewer)
        else:
            wait_until(psutil.Process(viewer.pid).net_connections, viewer)
        read_some()
        read_some()
        NOTE.remove()
        is_over.set()
        assert viewer.wait(60) == 0, viewer.output()
    solver.join()
    seen = [int(line) for line in viewer.output().split()]
    assert seen == list(range(seen[0], seen[-1] + 1))
    assert len(seen) > 5
    assert first == "run" or seen[0] == 0


@pytest.mark.parametrize("handler", ["Python", "native", "of asyncio"])
def test_a_stop_signal_ends_a_wait_and_reaches_its_handler(handler):
    heard = []
    before = signal.signal(signal.SIGUSR1, lambda *_: heard.append(1))
    wakeup, theirs = os.pipe2(os.O_NONBLOCK)
    if handler == "native":
        faulthandler.register(signal.SIGUSR1, file=theirs, all_threads=False)
    signal.set_wakeup_fd(theirs if handler == "of asyncio" else -1)
    sender = subprocess.Popen(["sh", "-c", f"while sleep 1; do kill -USR1 {os.getpid()}; done"])
    try:
        with billow.Writer("state.sst") as writer:
            writer.write(0, FIELD)
        assert NOTE.read() == FIRST_RUN
        assert heard if handler == "Python" else os.read(wakeup, 100)
    finally:
        sender.kill()
        sender.wait()
        faulthandler.unregister(signal.SIGUSR1)
        signal.signal(signal.SIGUSR1, before)
        assert signal.set_wakeup_fd(-1) == (theirs if handler == "of asyncio" else -1)


def test_other_signals_and_those_of_a_child_are_no_stop():
    listener, second = StopListener(), StopListener()
    before = {n: signal.signal(n, lambda *_: None) for n in (signal.SIGALRM, signal.SIGUSR1)}
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        listener.sleep(0.05)
        subprocess.run(["true"], preexec_fn=lambda: signal.raise_signal(signal.SIGUSR1), check=True)
        assert not listener.has_heard()
        signal.raise_signal(signal.SIGUSR1)
        assert listener.has_heard()
        assert second.has_heard()
    finally:
        listener.close()
        second.close()
        for number, handler in before.items():
            signal.signal(number, handler)


@pytest.mark.slow
@pytest.mark.parametrize("script", ["dies", "handles", "leaves"])
def test_a_solver_awaits_an_own_loop_only_if_a_signal_has_stopped_it(script, folder):
    write_config(folder)
    (folder / "hold-20").touch()
    command = [sys.executable, "-c", OWN_LOOP, script]
    with start_writer(folder) as solver, start_in(folder, "loop", command=command) as loop:
        wait_until((folder / "training").exists, solver)
        if script != "leaves":
            loop.terminate()
        wait_until((folder / "run/summary.json").exists, solver)
    assert NOTE.read().returns == (script != "leaves")
