"""A `Writer` in programs with children, limits and settings of their own delivers every output."""

import json
import signal
import sys
from contextlib import closing, suppress

import numpy as np
import pytest

import billow
from tests.support import stream_kit as kit
from tests.support.command_line import wait_until
from tests.support.solvers import CONFIG, start_in
from workflow import streams
from workflow.data.types import StreamState

pytestmark = [pytest.mark.medium, pytest.mark.no_forks]

OUTPUTS, SHAPE = 12, (200, 300)
SOLVER = f"""
import atexit, enum, json, multiprocessing, os, pathlib, resource, signal, socket, sys, time
import numpy as np
import psutil

here, name, kind = os.getcwd(), "T", np.ndarray

def kill_helper():
    helper = psutil.Process(json.loads(pathlib.Path(here, "state.writer").read_text())["pid"])
    helper.kill()

def reap_all():
    try:
        while True:
            os.wait()
    except ChildProcessError:
        pass

{{before}}
import billow

def solve():
    with billow.Writer({{path!r}}) as writer:
        {{first}}
        for step in range({OUTPUTS}):
            field = np.arange({np.prod(SHAPE)}.0).reshape{SHAPE} + step
            writer.write(step, dict([(name, field.view(kind))]))
            {{between}}

{{start}}
"""
FORK_AND_EXIT = "os.fork() or sys.exit(0); reap_all()"
FORKS = {
    "a child exits": {"between": FORK_AND_EXIT},
    "a child fails": {"between": "os.fork() or sys.exit(1); reap_all()"},
    "a child from the start": {"first": FORK_AND_EXIT},
    "a child closes it": {"between": "os.fork() or (writer.close(), os._exit(0)); reap_all()"},
    "a child may not write": {
        "before": "import pytest",
        "between": "os.fork() or (pytest.raises(billow.StreamError, writer.write, 99, dict(T=[1]))"
        ".match('belongs to process'), os._exit(0)); assert os.wait()[1] == 0",
    },
    "no standard streams": {
        "before": "os.closerange(0, 3); sys.stdin = sys.stdout = sys.stderr = None",
        "between": "import ctypes; [ctypes.CDLL(None).write(n, b'text', 4) for n in (1, 2)]",
    },
}
PROGRAMS = {
    **FORKS,
    "a pool": {
        "between": "pool = multiprocessing.get_context('fork').Pool(1); pool.map(abs, [1]); "
        "pool.terminate()"
    },
    "in a daemonic child": {
        "start": "child = multiprocessing.get_context('fork').Process(target=solve, daemon=True)\n"
        "child.start(); child.join(); sys.exit(child.exitcode)"
    },
    "in an exit handler": {"before": "atexit.register(lambda: solve())", "start": ""},
    "a socket timeout": {"before": "socket.setdefaulttimeout(60)", "between": "time.sleep(0.05)"},
    "ignored children": {"before": "signal.signal(signal.SIGCHLD, signal.SIG_IGN)"},
    "signals to its group": {
        "before": "handled = [signal.SIGHUP, signal.SIGQUIT, signal.SIGALRM, signal.SIGXCPU]\n"
        "[signal.signal(number, lambda *_: None) for number in handled]",
        "between": "[os.killpg(0, number) for number in handled]",
    },
    "a timer": {
        "before": "signal.signal(signal.SIGALRM, lambda *_: None)\n"
        "signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002); atexit.register(signal.alarm, 0)"
    },
    "a limit on file sizes": {
        "before": "resource.setrlimit(resource.RLIMIT_FSIZE, (8192, 8192))\n"
        "signal.signal(signal.SIGXFSZ, signal.SIG_DFL); sys.dont_write_bytecode = True"
    },
    "few descriptors": {"before": "resource.setrlimit(resource.RLIMIT_NOFILE, (40, 40))"},
    "many descriptors": {
        "before": "resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))\n"
        "[os.dup(0) for _ in range(1100)]"
    },
    "another working folder": {"between": "os.mkdir(str(step)); os.chdir(str(step))"},
    "a deleted working folder": {
        "before": "import billow; billow.Writer; os.mkdir('a'); os.chdir('a'); os.rmdir('../a')"
    },
    "a Path in sys.path": {"before": "sys.path.append(pathlib.Path('lib'))"},
    "an embedded Python": {"before": "sys.executable = '/bin/false'"},
    "no environment": {"before": "os.environ.clear()"},
    "strict settings": {
        "flags": ["-OO", "-bb", "-X", "dev", "-W", "error"],
        "before": "np.seterr(all='raise')",
    },
    "an ignored environment": {"flags": ["-E"], "before": "os.environ['PYTHONHOME'] = '/none'"},
    "types of its own": {
        "before": "class kind(np.ndarray): pass\nname = enum.StrEnum('Name', dict(T='T')).T"
    },
}


def start_solver(folder, path, *, flags=(), **parts):
    parts = {"before": "", "first": "", "between": "", "start": "solve()", **parts}
    script = SOLVER.format(path=str(folder / path), **parts)
    return start_in(folder, "solver", command=[sys.executable, *flags, "-c", script])


def assert_complete(reader):
    seen = kit.collect(reader)
    assert [iteration for iteration, *_ in seen] == [*range(OUTPUTS)]
    for step, _, _, (frame,) in seen:
        (field,) = frame.arrays.values()
        np.testing.assert_array_equal(field, np.arange(np.prod(SHAPE)).reshape(SHAPE) + step)
    assert reader.state() is StreamState.ENDED


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_stream_is_complete(program, tmp_path):
    with start_solver(tmp_path, "state.sst", **PROGRAMS[program]) as solver:
        wait_until((tmp_path / "state.sst").exists, solver)
        reader = streams.open_reader("sst", tmp_path / "state.sst", name="a", apart=True)
        with closing(reader):
            assert_complete(reader)
        assert solver.wait() == 0, solver.output()
        assert all(line.startswith("Billow stream") for line in solver.output().splitlines())
        assert "broken" not in solver.output()


@pytest.mark.parametrize("program", FORKS)
def test_a_file_is_complete_also_for_a_reader_that_follows_it(program, tmp_path):
    given = FORKS[program]
    slow = {**given, "between": f"{given.get('between', 0)}; time.sleep(0.05)"}
    with start_solver(tmp_path, "state.bp5", **slow) as solver:
        wait_until((tmp_path / "state.bp5/billow.writer").exists, solver)
        with closing(streams.open_reader("bp5", tmp_path / "state.bp5", name="a")) as reader:
            assert_complete(reader)
        assert solver.wait() == 0, solver.output()
        assert "Destroyed" not in solver.output()


LOSSES = {
    "once": ("step == 2 and kill_helper()", "wait", "ended"),
    "twice": ("step in (1, 3) and kill_helper()", "wait", "ended"),
    "twice, unread": ("step in (0, 1) and kill_helper()", "wait", "ended"),
    "after the last output": (f"step == {OUTPUTS - 1} and kill_helper()", "wait", "ended"),
    "with the solver": (
        f"step == {OUTPUTS - 1} and (kill_helper(), os.kill(os.getpid(), 9))",
        "stop",
        "failed",
    ),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_outputs_that_die_with_the_helper_are_in_the_ledger(loss, tmp_path, monkeypatch):
    between, on_lost, status = LOSSES[loss]
    monkeypatch.chdir(tmp_path)
    before = "signal.signal(signal.SIGPIPE, signal.SIG_DFL)"
    with start_solver(tmp_path, "state.sst", before=before, between=between) as solver:
        overrides = [f"source.on_lost={on_lost}", "replay.batch_size=1", "limits.steps_after_end=0"]
        with suppress(billow.RunFailed):
            billow.run(CONFIG, *overrides, out="run", inline=True)
        assert solver.wait() == (0 if status == "ended" else -signal.SIGKILL), solver.output()
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["status"] == status
    assert summary["ledger"]["produced"] == OUTPUTS
    assert summary["ledger"]["lost"] == OUTPUTS - summary["frames_seen"] > 0
