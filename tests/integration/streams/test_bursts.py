"""A `Writer` sends small outputs in bursts, and its readers get them as if it had not."""

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import islice, takewhile
from pathlib import Path

import numpy as np
import pytest

import billow
from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import StreamState
from workflow.streams.openpmd import bursts
from workflow.streams.sst.contact import read_contact, writer_note_path
from workflow.streams.sst.gate import Gate
from workflow.streams.sst.generations import older_environment
from workflow.streams.sst.presence import contact_text
from workflow.streams.sst.routes import connections_to
from workflow.streams.sst.run_status import ExpectedRun, RunNotice, RunStatusFile
from workflow.streams.sst.step_range import StepRange
from workflow.streams.status import OVER
from workflow.system.processes import is_alive, python_environment

pytestmark = pytest.mark.medium

OUTPUTS = 300
VIEWER = kit.viewer_script("u", "u")
SOLVER = """
import os, sys, time, numpy, billow
with billow.Writer("u.sst") as writer:
    for step in range(int(sys.argv[1])):
        writer.write(step, {"u": numpy.full(4, float(step))})
        time.sleep(float(sys.argv[2]))
    exec(sys.argv[3])
"""
DEATHS = {
    "killed": "os.kill(os.getpid(), 9)",
    "its group is killed": "os.killpg(0, 9)",
    "interrupted": "raise KeyboardInterrupt",
    "survived by a fork": "os.fork() and os._exit(1); time.sleep(1); os._exit(0)",
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def simulate(path):
    """Reuse the arrays, and now and then change the parameters, the records or the grid."""
    rng = np.random.default_rng(0)
    u = np.zeros((4, 6), order="F")
    with billow.Writer(path, dt=0.1, spacing=(1, 2), units={"u": "km/s"}) as writer:
        for step in range(OUTPUTS):
            u += rng.normal(size=u.shape)
            fields = {"u": u, "v": (-u, u > 0), "sensor": u[0, :3].astype(np.float16)}
            if step >= 250:
                fields = {"u": u[:3]}
            writer.write(
                3 * step,
                fields,
                time=step**1.5 if step % 2 else None,
                parameters={"a": step} if 100 <= step < 150 else None,
                particles={"e": {"position": u[:, :2]}} if step == 200 else None,
            )


def in_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def outputs_of(reader, pause_s=0.0):
    """Yield each frame with the reader's counters."""
    while reader.state() not in OVER:
        arrival = reader.poll()
        if arrival is None:
            time.sleep(0.001)
            continue
        stats = reader.stats()
        (frame,) = arrival.read(arrival.boxes, arrival.offers())
        arrival.release()
        yield frame, stats
        time.sleep(pause_s)


def connect(name="a", *, apart=True, contact=None):
    return closing(streams.open_reader("sst", "u.sst", name=name, apart=apart, contact=contact))


def start_solver(outputs, pause_s=0.0, ending=""):
    command = [sys.executable, "-c", SOLVER, str(outputs), str(pause_s), ending]
    return subprocess.Popen(command, env=python_environment(), start_new_session=True)


def expect_resume():
    """The `Writer` leaves its own note once the stream is open, which could replace this one."""
    note = RunStatusFile("u.sst")
    kit.wait_for(note.read, "the note of the Writer")
    note.write(RunNotice.expecting({"run": ExpectedRun(why="the run is to be resumed")}))


@pytest.mark.parametrize("apart", [True, False])
def test_a_stream_gives_the_frames_of_a_file(apart):
    simulate("u.bp5")
    with closing(streams.open_reader("bp5", "u.bp5", name="a")) as reader:
        expected = [frame for frame, _ in outputs_of(reader)]
    command = [sys.executable, "-c", f"from {__name__} import simulate; simulate('u.sst')"]
    with subprocess.Popen(command, env=python_environment()), connect(apart=apart) as reader:
        frames, counters = zip(*outputs_of(reader), strict=True)

    assert max(stats.get("following", 0) for stats in counters) > 1
    assert [stats["step"] for stats in counters] == list(range(OUTPUTS))
    assert [stats["iterations"] for stats in counters] == list(range(1, OUTPUTS + 1))
    assert np.all(np.diff([stats["position"] for stats in counters]) > 0)
    for frame, of_file in zip(frames, expected, strict=True):
        np.testing.assert_equal(vars(frame), vars(of_file))
        assert [a.dtype for a in frame.arrays.values()] == [
            a.dtype for a in of_file.arrays.values()
        ]


def test_a_repeated_form_gives_the_frames_of_a_first_output():
    u = np.random.default_rng(0).random((4, 6))
    options = {"dt": 0.3, "origin": (-4.0, 8.0), "parameters": {"a": 2}}
    with billow.Writer("repeated.bp5", **options) as writer:
        for step in range(3):
            writer.write(step, {"u": step * u, "v": (u, -u)}, time=0.7 * step)
        with pytest.raises(billow.DataError, match="must increase"):
            writer.write(2, {"u": u, "v": (u, -u)})
        with pytest.raises(billow.DataError, match="must not change"):
            writer.write(3, {"u": u.astype(np.float32), "v": (u, -u)})
        writer.write(3, {"u": 3 * u, "v": (u, -u)}, time=2.1, parameters={"a": 5})
    with billow.Writer("first.bp5", **options) as writer:
        writer.write(3, {"u": 3 * u, "v": (u, -u)}, time=2.1, parameters={"a": 5})

    last = []
    for name in ("repeated.bp5", "first.bp5"):
        with closing(streams.open_reader("bp5", name, name="a")) as reader:
            last.append([vars(frame) for frame, _ in outputs_of(reader)][-1])
    np.testing.assert_equal(*last)


def test_the_last_outputs_before_a_pause_arrive_during_it():
    go_on = threading.Event()

    def solve():
        with billow.Writer("u.sst") as writer:
            for step in range(101):
                writer.write(step, {"u": np.zeros(4)})
            go_on.wait(60)

    solver = in_thread(solve)
    with connect() as reader:
        assert any(frame.iteration == 100 for frame, _ in outputs_of(reader))
        assert solver.is_alive()
        go_on.set()
    solver.join()


def test_a_slow_reader_gets_single_outputs():
    with start_solver(20), connect() as reader:
        counters = [stats for _, stats in outputs_of(reader, pause_s=1.5 * bursts.GATHER_S)]
    assert len(counters) == 20
    assert not any(stats.get("following") for stats in counters[-5:])


def test_another_program_gets_one_output_per_step():
    with start_solver(OUTPUTS):
        kit.wait_for(lambda: os.path.exists("u.sst"), "the stream")
        viewer = subprocess.run([sys.executable, "-c", VIEWER], capture_output=True, check=True)
    assert list(map(int, viewer.stdout.split())) == list(range(OUTPUTS))


@pytest.mark.parametrize("queue", ["full", "moving"])
def test_a_program_that_joins_between_bursts_gets_every_output_from_then_on(queue):
    def watch():
        kit.wait_for(lambda: len(connections_to(contact)) == 2, "the viewer's connection")
        written.append(StepRange("u.sst").outputs_given(contact))
        later = (number for number in map(int, viewer.stdout) if number >= written[0])
        seen.extend(islice(later, 100))

    written, seen = [], []
    with start_solver(10**9) as solver, connect() as reader:
        contact = contact_text(Path("u.sst"))
        outputs = outputs_of(reader)
        assert any(stats.get("following") for _, stats in outputs)
        with subprocess.Popen([sys.executable, "-c", VIEWER], stdout=subprocess.PIPE) as viewer:
            watcher = in_thread(watch)
            if queue == "full":
                kit.wait_for(lambda: written, "the viewer's connection")
            next(frame for frame, _ in outputs if not watcher.is_alive())
            viewer.kill()
        solver.kill()
    assert seen == list(range(written[0], written[0] + 100))


@pytest.mark.parametrize("library", [python_environment, older_environment])
def test_a_program_that_is_slow_to_answer_when_it_joins_costs_the_run_nothing(library):
    """The writer connects to it with a lock that the run's request for the same step needs.

    This order of events deadlocks only 2.13. With 2.12, it shows that the remedy does no harm.
    """

    def start(*arguments, **options):
        process = stack.enter_context(subprocess.Popen(arguments, env=environment, **options))
        stack.callback(process.kill)
        return process

    def then(action, *arguments):
        time.sleep(0.7)  # for the effects of the last one
        return action(*arguments)

    environment = library()
    script = SOLVER.replace("time.sleep(float(sys.argv[2]))", "input()")
    received = []
    with ExitStack() as stack:
        solver = start(sys.executable, "-c", script, "5", "", "", stdin=subprocess.PIPE, bufsize=0)
        reader = stack.enter_context(connect())
        outputs = (frame.iteration for frame, _ in outputs_of(reader))
        received.append(next(outputs))
        contact, helper = contact_text(Path("u.sst")), writer_note_path("u.sst").pid()
        stack.callback(lambda: is_alive(helper) and os.kill(helper, signal.SIGKILL))
        environment["ADIOS2_IP"] = "127.0.0.2"  # or the writer could use the viewer's connection
        viewer = start(sys.executable, "-c", VIEWER, stdout=subprocess.PIPE)
        kit.wait_for(lambda: len(connections_to(contact)) == 2, "connection of the viewer")

        then(viewer.send_signal, signal.SIGSTOP)
        solver.stdin.write(b"\n")  # for an output that admits the viewer
        then(os.kill, helper, signal.SIGSTOP)
        viewer.send_signal(signal.SIGCONT)  # it says that it is ready
        then(viewer.send_signal, signal.SIGSTOP)
        os.kill(helper, signal.SIGCONT)  # it connects to the viewer
        reading = then(in_thread, received.extend, outputs)
        then(viewer.send_signal, signal.SIGCONT)

        solver.stdin.write(4 * b"\n")
        reading.join(30)
        assert received == list(range(5))
        assert list(map(int, viewer.stdout))[-3:] == [2, 3, 4]


@pytest.mark.parametrize("pause_s", [0.0, 0.01])
@pytest.mark.parametrize("death", DEATHS.values(), ids=DEATHS)
def test_all_outputs_of_a_solver_that_dies_arrive(death, pause_s):
    with start_solver(100, pause_s, death), connect() as reader:
        assert [frame.iteration for frame, _ in outputs_of(reader)] == list(range(100))
        assert reader.state() is StreamState.PRODUCER_LOST


@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGINT])
def test_the_queued_bursts_of_a_solver_that_is_ahead_arrive(stop):
    with start_solver(10**9) as solver, connect() as reader:
        contact = contact_text(Path("u.sst"))
        received, is_stopped = [], False
        for frame, _ in outputs_of(reader, pause_s=0.001):
            received.append(frame.iteration)
            if len(received) < OUTPUTS or is_stopped:
                continue
            ahead = StepRange("u.sst").outputs_given(contact) - len(received)
            if ahead > bursts.MOST_OUTPUTS:  # bursts are short at times on a busy machine
                solver.send_signal(stop)
                is_stopped = True
    assert received == list(range(len(received)))
    assert len(received) > OUTPUTS + bursts.MOST_OUTPUTS
    uncounted = len(received) - StepRange("u.sst").outputs_given(contact)
    assert uncounted in (0, 1)  # it may have died in a write


def test_a_solver_restarts_at_once_beside_a_reader_that_hangs():
    status = writer_note_path("u.sst")
    with start_solver(10**9) as solver, connect() as hanging:
        assert any(stats.get("following") for _, stats in outputs_of(hanging))
        helper = status.pid()
        solver.kill()
        solver.wait()
        with start_solver(50) as restarted:
            kit.wait_for(lambda: status.pid() != helper, "the new helper")
            assert not is_alive(helper)
            with connect("b") as reader:
                assert [frame.iteration for frame, _ in outputs_of(reader)] == list(range(50))
    assert restarted.returncode == 0


@pytest.mark.parametrize("pause_s", [0.0, 0.01])
def test_a_reader_that_replaces_another_gets_the_outputs_that_it_asks_for(pause_s):
    received, steps = [], []
    with start_solver(400, pause_s):
        expect_resume()
        for last in (70, 71, 150, 340, 360, None):  # at the later ones, it is closing
            contact = replace(read_contact("u.sst")[0], wanted=len(received))
            with connect(contact=contact) as reader:
                for frame, stats in outputs_of(reader):
                    received.append(frame.arrays["u"][0])
                    steps.append(stats["step"])
                    if frame.iteration == last:
                        break
    assert received == steps == list(range(400))


def start_viewer(stack, readers):
    """Return it once the stream has so many readers."""
    contact = kit.wait_for(lambda: contact_text(Path("u.sst")), "the stream")
    command = [sys.executable, "-c", VIEWER]
    viewer = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(viewer.kill)
    kit.wait_for(lambda: len(connections_to(contact)) == readers, "connection of the viewer")
    return viewer


def read_from(wanted, most):
    with connect(f"from-{wanted}", contact=replace(read_contact("u.sst")[0], wanted=wanted)) as run:
        received = [frame.iteration for frame, _ in islice(outputs_of(run), most)]
        time.sleep(1)  # for the solver to get ahead
    return received


@pytest.mark.parametrize(("first", "pause_s"), [("run", 0.0), ("run", 0.01), ("viewer", 0.01)])
def test_a_reader_that_returns_beside_another_program_misses_nothing(first, pause_s):
    with ExitStack() as stack:
        stack.callback(stack.enter_context(start_solver(10**9, pause_s)).kill)
        expect_resume()
        viewer = start_viewer(stack, 1) if first == "viewer" else None
        if viewer:
            viewer.stdout.readline()
        with connect() as reader:
            outputs = (frame.iteration for frame, _ in outputs_of(reader))
            start = next(outputs) + 1
            viewer = viewer or start_viewer(stack, 2)
            received = list(islice(outputs, 150))
            time.sleep(1)  # for the solver to get ahead
        for _ in range(2):
            received += read_from(received[-1] + 1, 50)
        numbers = map(int, viewer.stdout)
        seen = set(takewhile(lambda number: number <= received[-1], numbers))
    assert received == list(range(start, start + 250))
    assert seen >= set(received[-100:])


@pytest.mark.parametrize("solver_then", ["computes", "closes"])
def test_the_last_outputs_are_repeated_beside_another_program(solver_then):
    ending = "while not os.path.exists('end'): time.sleep(0.05)"
    with ExitStack() as stack:
        stack.callback(stack.enter_context(start_solver(8, 0.1, ending)).kill)
        expect_resume()
        with connect() as reader:
            outputs = (frame.iteration for frame, _ in outputs_of(reader))
            next(outputs)
            viewer = start_viewer(stack, 2)
            assert 7 in outputs  # its run saves only those up to 4
        if solver_then == "closes":
            Path("end").touch()
            time.sleep(1)
        assert read_from(5, 3) == [5, 6, 7]
        assert 7 in map(int, viewer.stdout)


def test_a_slow_reader_that_has_yet_to_connect_is_no_other_program():
    with start_solver(400):
        expect_resume()
        contact = read_contact("u.sst")[0]
        with connect() as first:
            assert any(frame.iteration == 150 for frame, _ in outputs_of(first))
        with (
            Gate("u.sst")._requesting(contact),
            connect("b", contact=replace(contact, wanted=140)) as second,
        ):
            received = [frame.iteration for frame, _ in outputs_of(second)]
    assert received == list(range(140, 400))


def test_a_reader_that_replaces_another_in_mid_repetition_gets_each_output_once():
    def after(iteration):
        return connect(f"after-{iteration}", contact=replace(contact, wanted=iteration + 1))

    def read_rest():
        with after(100) as third:
            received.extend(frame.iteration for frame, _ in outputs_of(third))

    received = []
    with start_solver(400):
        expect_resume()
        contact = read_contact("u.sst")[0]
        with connect() as first:  # its run saves only the outputs up to 99
            assert any(frame.iteration == 150 for frame, _ in outputs_of(first))
            time.sleep(1)  # for the solver to get ahead
        with after(99) as second:
            assert next(outputs_of(second))[0].iteration == 100
            time.sleep(1)  # for the queue to fill
            reading = in_thread(read_rest)
            time.sleep(2)  # for the third to reach the gate
        reading.join()
    assert received == list(range(101, 400))


@pytest.mark.parametrize("ending", ["the note is deleted", "the run has finished"])
def test_a_closing_solver_keeps_its_bursts_only_while_a_run_is_expected(ending):
    note = RunStatusFile("u.sst")
    with start_solver(400) as solver:
        expect_resume()
        with connect() as reader:
            assert any(frame.iteration == 360 for frame, _ in outputs_of(reader))
        with pytest.raises(subprocess.TimeoutExpired):
            solver.wait(3)
        if ending == "the note is deleted":
            note.remove()
        else:
            note.write(RunNotice(returns=False, why=ending))
    assert solver.returncode == 0


def test_a_reader_that_joins_another_makes_it_get_no_output_twice():
    with start_solver(OUTPUTS, 0.01), connect() as first:
        received = []
        reading = in_thread(lambda: received.extend(f.iteration for f, _ in outputs_of(first)))
        kit.wait_for(lambda: len(received) > 20, "some outputs")
        with connect("b", contact=replace(read_contact("u.sst")[0], wanted=1)) as second:
            later = [frame.iteration for frame, _ in outputs_of(second)]
        reading.join()
    assert received == list(range(OUTPUTS))
    assert later == list(range(later[0], OUTPUTS))


@pytest.mark.parametrize(
    ("length", "outputs", "period_s", "output_bytes", "expected"),
    [
        (1, 1, 0.001, 1000, 2),  # it doubles
        (32, 32, 0.001, 1000, 32),
        (32, 10, bursts.GATHER_S, 1000, 20),
        (32, 32, 30.0, 1000, 1),  # the run has held the stream up
        (8, 8, 0.001, 2**20, 4),
        (1, 1, 0.001, 2**25, 1),
    ],
)
def test_the_length_of_a_burst(length, outputs, period_s, output_bytes, expected):
    measured = {"outputs": outputs, "period_s": period_s, "output_bytes": output_bytes}
    assert bursts.next_length(length, **measured) == expected
