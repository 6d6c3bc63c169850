"""The process from which `tests.support.forks` takes its forks.

python -P fork_template.py SOCKET_FD MODULE...
"""

import builtins
import fcntl
import gc
import importlib
import io
import os
import pickle
import pkgutil
import resource
import runpy
import signal
import socket
import sys
from types import ModuleType
from typing import NamedTuple

MESSAGE_BYTES = 2**17
MOST_FILES = 64
STREAMS = ("stdin", "stdout", "stderr")
BASE_PATH = list(sys.path)


class Request(NamedTuple):
    """What a new interpreter would have been given, or would have inherited."""

    words: list[str]  # a script, or -m or -c, and the arguments
    safe_path: bool  # whether -P came before them
    folder: str
    environment: dict[str, str]
    descriptors: list[int]  # the numbers for the files that are sent along
    new_session: bool
    group: int
    blocked: set[int]
    ignored: set[int]
    limits: dict[int, tuple[int, int]]

    def search_path(self):
        script = os.path.realpath(os.path.join(self.folder, self.words[0]))
        first = {"-c": "", "-m": self.folder}.get(self.words[0], os.path.dirname(script))
        given = self.environment.get("PYTHONPATH")
        folders = given.split(os.pathsep) if given else []
        folders = [os.path.abspath(os.path.join(self.folder, name)) for name in folders]
        return [*([] if self.safe_path else [first]), *dict.fromkeys([*folders, *BASE_PATH])]


def changes_imports(request):
    """Return whether the search path has a start-up hook, or hides a module that is loaded."""
    for entry in request.search_path():
        folder = os.path.join(request.folder, entry)
        if entry.startswith(tuple(BASE_PATH)):  # Ray adds a folder with its copy of psutil
            continue
        for _, name, _ in pkgutil.iter_modules([folder]):
            origin = getattr(sys.modules.get(name), "__file__", None)
            is_hidden = origin and not origin.startswith(os.path.join(folder, name))
            if is_hidden or name == "sitecustomize":
                return True
    return False


def serve(line):
    """Return each request in a process of its own, which has become the client's child."""
    line.send(b"r")
    while True:
        message, files, _, _ = socket.recv_fds(line, MESSAGE_BYTES, MOST_FILES)
        if not message:
            os._exit(0)
        request = Request(**pickle.loads(message))
        if changes_imports(request):
            line.send(b"0")
            close_all(files)
            continue
        adopted, waiting = os.pipe()
        if parent := os.fork():
            close_all([*files, adopted])
            os.waitpid(parent, 0)
            os.close(waiting)
            line.send(b"d")
        elif os.fork():
            line.recv(MESSAGE_BYTES)  # the client now adopts orphans
            os._exit(0)
        else:
            os.close(waiting)
            inherit_signals(request)
            line.send(b"%d" % os.getpid())
            os.read(adopted, 1)
            os.close(adopted)
            return request, files


def close_all(files):
    for file in files:
        os.close(file)


def inherit_signals(request):
    """Come before the client learns the ID, as it may send a signal at once."""
    if request.new_session:
        os.setsid()
    else:
        os.setpgid(0, request.group)
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in request.ignored:
        signal.signal(number, signal.SIG_IGN)


def inherit_files(request, files):
    above = max(*files, *request.descriptors) + 1
    copies = [fcntl.fcntl(file, fcntl.F_DUPFD, above) for file in files]
    close_all(files)
    for copy, number in zip(copies, request.descriptors, strict=True):
        os.dup2(copy, number)
    close_all(copies)
    for number, name in enumerate(STREAMS):  # their buffering depends on the kind of file
        old = getattr(sys, name)
        buffering = 0 if number and old.write_through else -1
        binary = open(number, "wb" if number else "rb", buffering, closefd=False)  # noqa: SIM115
        by_line = bool(buffering) and (name == "stderr" or binary.isatty())
        new = io.TextIOWrapper(binary, old.encoding, old.errors, "\n", by_line, old.write_through)
        new.mode = old.mode
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def inherit_settings(request):
    for limit, values in request.limits.items():
        resource.setrlimit(limit, values)
    os.chdir(request.folder)
    os.environ.clear()
    os.environ.update(request.environment)
    sys.path[:] = request.search_path()
    sys.path_importer_cache.clear()
    if tempfile := sys.modules.get("tempfile"):
        tempfile.tempdir = None
    if "numpy.random" in sys.modules:  # or all forks would draw the same numbers
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()


def run_main(first, *rest):
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__builtins__ = builtins
    sys.argv = [first, *(rest[1:] if first in ("-m", "-c") else rest)]
    if first == "-m":
        if not hasattr(sys.modules.get(rest[0]), "__path__"):
            sys.modules.pop(rest[0], None)  # it was loaded only for its imports
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        exec(compile(rest[0], "<string>", "exec"), vars(main))
    else:
        main.__file__ = os.path.abspath(first)
        with open(first, "rb") as script:
            code = compile(script.read(), main.__file__, "exec")
        exec(code, vars(main))


if __name__ == "__main__":
    gc.disable()
    sys.modules["triton"] = None  # only GPUs need it, and it lists frozen objects as leaks on exit
    for module in sys.argv[2:]:
        importlib.import_module(module)
    assert "ray" not in sys.modules, "Billow must configure Ray before it is imported"
    gc.freeze()  # a collection would copy the shared pages
    gc.enable()
    with socket.socket(fileno=int(sys.argv[1])) as client:
        wanted, sent = serve(client)
    inherit_files(wanted, sent)
    inherit_settings(wanted)
    run_main(*wanted.words)
