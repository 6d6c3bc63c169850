"""A fork that `--forks` gives a test cannot be told from a new interpreter, but for its modules."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.support import forks

pytestmark = pytest.mark.no_forks

PRELOADED = "wave"
PROBE = f"""
import json, os, signal, sys
print(json.dumps({{
    "forked": "{PRELOADED}" in getattr(sys, "modules"),
    "parent": os.getppid(),
    "leads": [os.getpgrp() == os.getpid(), os.getsid(0) == os.getpid()],
    "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    "handlers": [repr(signal.getsignal(number)) for number in range(1, 32)],
    "files": sorted(os.listdir("/proc/self/fd")),
    "input": sys.stdin.read(),
    "streams": [(s.encoding, s.errors, s.line_buffering) for s in (sys.stdout, sys.stderr)],
    "start": [__name__, globals().get("__file__"), sys.argv, sys.path, os.getcwd()],
    "environment": dict(os.environ),
}}))
sys.exit(7)
"""
STARTS = {"text": ["-c", PROBE], "module": ["-P", "-m", "probe"], "file": ["probe.py"]}


@pytest.fixture(scope="module")
def template():
    made = forks.Template([PRELOADED])
    made.wait_until_ready()
    yield made
    made.close()


@pytest.fixture
def use_forks(template, monkeypatch, tmp_path):
    (tmp_path / "probe.py").write_text(PROBE)

    def use():
        monkeypatch.setattr(forks, "templates", {forks.LIGHT: template})
        monkeypatch.setattr(subprocess, "_fork_exec", forks.fork_or_exec)

    return use


def probe(folder, words, variables=(), **options):
    command = [sys.executable, *words, "an argument"]
    environment = os.environ | {"PYTHONPATH": "first:.", "OWN": "é"} | dict(variables)
    done = subprocess.run(
        command, cwd=folder, env=environment, input=b"text", stdout=subprocess.PIPE, **options
    )
    assert done.returncode == 7
    return json.loads(done.stdout)


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"start_new_session": True}, {"process_group": 0}])
@pytest.mark.parametrize("words", STARTS.values(), ids=STARTS)
def test_a_fork_inherits_what_an_interpreter_would(use_forks, tmp_path, words, options):
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    handler = signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    try:
        with open(os.devnull) as file:
            new = probe(tmp_path, words, pass_fds=[file.fileno()], **options)
            use_forks()
            forked = probe(tmp_path, words, pass_fds=[file.fileno()], **options)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGUSR2, handler)
    assert (new.pop("forked"), forked.pop("forked")) == (False, True)
    assert forked == new


@pytest.mark.parametrize("cause", ["OMP_NUM_THREADS", "sitecustomize.py", "pickle.py", "-u"])
def test_what_could_change_an_import_gives_a_new_interpreter(use_forks, tmp_path, cause):
    use_forks()
    if cause.endswith(".py"):
        (tmp_path / cause).touch()
    words = ["-u", "probe.py"] if cause == "-u" else ["probe.py"]
    assert not probe(tmp_path, words, {cause: "3"} if cause.isupper() else {})["forked"]


def test_a_suspended_fork_outlasts_the_next_one_and_dies_by_its_signal(use_forks, tmp_path):
    use_forks()
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as first:
        first.send_signal(signal.SIGSTOP)
        os.waitpid(first.pid, os.WUNTRACED)
        probe(tmp_path, ["probe.py"])
        first.kill()
    assert first.returncode == -signal.SIGKILL
