"""A pytest plug-in: with `--forks`, the Python processes that a test starts skip their imports.

Imports take half the CPU time of such a process. So `subprocess` gets a fork of a template that has
done them (`fork_template`). The fork is an ordinary child of the test's process, with its own ID,
signals and exit code. Whatever it starts in turn is a new interpreter.

A process also is a new interpreter if its options, variables or search path could change an import,
if its script looks at `sys.modules`, or if the test has the marker `no_forks`. Use the marker to
test what a process imports, how it starts, or how much memory it needs.
"""

import ctypes
import os
import pickle
import re
import resource
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.fork_template import MESSAGE_BYTES, Request
from workflow.runtime.ray_private.fork_server_main import READ_ON_IMPORT
from workflow.system.process.descendants import SET_CHILD_SUBREAPER

LIGHT = (
    "workflow.commands.cli.app",
    "workflow.driver.source.producer_main",
    "workflow.streams.readers.adios",
    "workflow.streams.writers.adios",
    "numba.np.arraymath",
)
WITH_TORCH = (*LIGHT, "torch._dynamo", "workflow.driver.run", "learners.peers.worker")
NEEDS_TORCH = re.compile(
    r"torch|learners|tests\.integration|dataset|load_model"
    r"|(billow|workflow\.commands\.cli)[ .](run|resume|check|evaluate|export|infer|replay-step)"
)
ABOUT_IMPORTS = re.compile(r"sys\.(modules|meta_path)")
READ_AT_START = re.compile(
    "|".join(["PYTHON(?!PATH|BREAKPOINT)", "LANG", "LC_", "NUMBA_", *READ_ON_IMPORT])
)
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_AS, resource.RLIMIT_FSIZE, resource.RLIMIT_CORE)
GET_CHILD_SUBREAPER = 37  # prctl option

new_interpreter = subprocess._fork_exec
templates = {}  # by their modules


def import_settings(environment):
    variables = {name: text for name, text in environment.items() if READ_AT_START.match(name)}
    return variables, os.sched_getaffinity(0)


@contextmanager
def adopting_orphans():
    prctl, before = ctypes.CDLL(None).prctl, ctypes.c_int()
    prctl(GET_CHILD_SUBREAPER, ctypes.byref(before))
    prctl(SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        prctl(SET_CHILD_SUBREAPER, before.value)


class Template:
    """A process that has imported some modules. It ends when its socket is closed.

    It stays in this process group. Otherwise Linux could take the group for newly orphaned when a
    fork is adopted, and hang up its suspended members.
    """

    def __init__(self, modules):
        self._owner, self._settings = os.getpid(), import_settings(os.environ)
        self.line, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            script = Path(__file__).with_name("fork_template.py")
            self.process = subprocess.Popen(
                [sys.executable, "-P", script, str(theirs.fileno()), *modules],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=os.environ | {"PYTHONPATH": ""},
            )

    def wait_until_ready(self):
        assert self.line.recv(1), "the template did not start"

    def fits(self, environment):
        is_usable = os.getpid() == self._owner and self.process.poll() is None
        return is_usable and import_settings(environment) == self._settings

    def fork(self, request, files):
        """Return the ID of a new child of this process, or 0 if the template declines."""
        try:
            socket.send_fds(self.line, [pickle.dumps(request._asdict())], files)
            if pid := int(self.line.recv(MESSAGE_BYTES)):
                with adopting_orphans():
                    self.line.send(b"adopt")
                    self.line.recv(1)
        except BaseException:  # such as a test's Ctrl-C, which leaves an answer unread
            self.close()
            raise
        return pid

    def close(self):
        self.line.close()
        self.process.kill()
        self.process.wait()


def template_for(words, folder):
    """Return the template for the arguments of an interpreter, or None."""
    if not words or (words[0].startswith("-") and words[0] not in ("-m", "-c")):
        return None
    if words[0] == "-c":
        text = words[1]
    elif words[0] == "-m":
        text = " ".join(word for word in words[1:3] if os.sep not in word)
    elif (script := Path(folder, words[0])).is_file():
        text = " ".join([script.read_text(), script.name, *words[1:2]])
    else:
        return None
    if ABOUT_IMPORTS.search(text):
        return None
    return templates.get(WITH_TORCH if NEEDS_TORCH.search(text) else LIGHT)


def ignored_signals():
    mask = re.search(r"SigIgn:\s*(\w+)", Path("/proc/self/status").read_text())[1]
    return {number for number in signal.valid_signals() if int(mask, 16) >> (number - 1) & 1}


def fork_or_exec(*arguments):
    """Stand in for `subprocess._fork_exec`, and return the ID of the child."""
    command, programs, close_fds, kept, cwd, variables = arguments[:6]
    stdin, _, _, stdout, _, stderr, _, error_pipe, _, new_session, group = arguments[6:17]
    gid, gids, uid, umask, preexec = arguments[17:22]
    is_plain = close_fds and umask < 0 and (gid, gids, uid, preexec) == (None,) * 4
    is_python = programs[0] == os.fsencode(sys.executable)
    # A child that asks to die with its parent dies with the thread that has started it.
    if not (is_plain and is_python and threading.current_thread() is threading.main_thread()):
        return new_interpreter(*arguments)

    environment = dict(os.environ)
    if variables is not None:
        environment = dict(os.fsdecode(entry).split("=", 1) for entry in variables)
    words = [os.fsdecode(word) for word in command[1:]]
    safe_path = words[:1] == ["-P"]
    words = words[safe_path:]
    folder = os.path.abspath(os.fsdecode(cwd or "."))
    template = template_for(words, folder)
    if template is None or not template.fits(environment):
        return new_interpreter(*arguments)

    files = {number: number if fd < 0 else fd for number, fd in enumerate([stdin, stdout, stderr])}
    files |= {fd: fd for fd in kept if fd != error_pipe}
    request = Request(
        words=words,
        safe_path=safe_path,
        folder=folder,
        environment=environment,
        descriptors=list(files),
        new_session=new_session,
        group=os.getpgrp() if group < 0 else group,
        blocked=signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        ignored=ignored_signals(),
        limits={limit: resource.getrlimit(limit) for limit in LIMITS},
    )
    return template.fork(request, list(files.values())) or new_interpreter(*arguments)


def pytest_addoption(parser):
    parser.addoption("--forks", action="store_true", help="see tests/support/forks.py")


@pytest.fixture(scope="session", autouse=True)
def _templates(request):
    if request.config.getoption("--forks"):
        templates.update({modules: Template(modules) for modules in (LIGHT, WITH_TORCH)})
    for template in templates.values():
        template.wait_until_ready()
    yield
    while templates:
        templates.popitem()[1].close()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    with pytest.MonkeyPatch.context() as patch:
        if item.config.getoption("--forks") and not item.get_closest_marker("no_forks"):
            patch.setattr(subprocess, "_fork_exec", fork_or_exec)
        return (yield)
