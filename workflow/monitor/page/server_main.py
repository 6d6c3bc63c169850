"""Serve a live run's page from a low-priority subprocess, isolated from the run.

The run opens the socket, so the URL is known immediately. The subprocess reads nothing until a
browser connects or the journal grows long, and exits ten minutes after the run, or when its last
viewer has left. For a long run without a page, it only keeps the snapshots current.
"""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from workflow.monitor.page.reader import PageReader
from workflow.monitor.page.server import PageServer, listen, read_assets
from workflow.state.liveness import SUMMARY
from workflow.system.files import replacing
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, python_environment

log = logging.getLogger(__name__)

URL = "page.url"  # exists in the run folder while the page is served
LOG = "logs/page.log"
VIEWER_TIMEOUT_S = 90.0  # background tabs poll once a minute
AFTER_RUN_S = 600.0  # for which the address works without a viewer
NO_PAGE = -1  # in place of a socket
TOKEN = "BILLOW_PAGE_TOKEN"  # environment variable; other users can read a command line


def start(folder: Path) -> tuple[subprocess.Popen[bytes], str]:
    """Start the page server and return its process and URL."""
    read_assets()
    listening, token, url = listen()
    with listening:
        with replacing(folder / URL) as new:
            new.touch(0o600)
            new.write_text(url + "\n")
        return _process(folder, listening.fileno(), token), url


def start_or_none(folder: Path) -> str | None:
    """Start the page server and return its URL, or log a warning and return None."""
    try:
        process, url = start(folder)
    except Exception as e:  # a page failure must not stop the run
        log.warning("Cannot start the page server: %s. Try `billow watch %s --page`.", e, folder)
        return None
    threading.Thread(target=_report_exit, args=(process, folder), daemon=True).start()
    return url


def _report_exit(process: subprocess.Popen[bytes], folder: Path) -> None:
    """Log an error when the server exits, which it should only do after this process."""
    code = process.wait()
    (folder / URL).unlink(missing_ok=True)
    how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
    log.error(
        "The page server %s (log: %s). The run continues; `billow watch %s --page` shows it.",
        how,
        folder / LOG,
        folder,
    )


def start_cache_updater(folder: Path) -> None:
    """Start a process that keeps the snapshots current, unless a page server already does."""
    if not (folder / URL).exists():
        try:
            _process(folder, NO_PAGE)
        except OSError as e:
            log.info("%s: cannot start the cache updater; the page will open slowly: %s", folder, e)


def _process(folder: Path, listening: int, token: str = "") -> subprocess.Popen[bytes]:
    return spawn(
        [*PYTHON, "-m", __name__, str(listening), str(folder), str(os.getpid())],
        environment=python_environment() | {"OMP_NUM_THREADS": "1", TOKEN: token},
        log=folder / LOG,
        pass_fds=[] if listening == NO_PAGE else [listening],
        start_new_session=True,  # Ctrl-C is for the run
    )


def serve(listening: socket.socket, folder: Path, run: int, token: str) -> None:
    """Serve until the parent process `run` has long exited, and no viewers remain."""
    with PageServer(listening, folder, token=token, keeps_up=True) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        while os.getppid() == run:
            time.sleep(1.0)
        until = time.monotonic() + AFTER_RUN_S
        # A viewer's page follows the next run in a folder that has been deleted.
        while _has_viewers(server) or (folder.exists() and time.monotonic() < until):
            time.sleep(1.0)
        server.shutdown()
        server.reader.finish()
    url = folder / URL
    if url.exists() and token in url.read_text():
        url.unlink()  # a resumed run may have another page by now


def update_cache(folder: Path, run: int) -> None:
    """Keep the snapshots current until the run ends or its process, the parent `run`, exits."""
    reader = PageReader(folder, keeps_up=True)
    reader.start()
    while os.getppid() == run and not (folder / SUMMARY).exists():
        time.sleep(1.0)
    reader.finish()


def _has_viewers(server: PageServer) -> bool:
    asked = server.reader.asked_at
    return asked is not None and time.monotonic() - asked < VIEWER_TIMEOUT_S


if __name__ == "__main__":
    os.nice(15)
    number, place, parent = int(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
    if number == NO_PAGE:
        update_cache(place, parent)
    else:
        serve(socket.socket(fileno=number), place, parent, os.environ[TOKEN])
