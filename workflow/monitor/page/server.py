"""The page's read-only HTTP server. Routes are fixed; request paths never reach the file system.

    /            page.html; page.css, page.js, uPlot have their own routes
    /news        ?since=EVENT          status, and the events after EVENT
    /csv         ?name=&from=&to=&mean=&hide=    every point of a chart, but not of `hide`, which
                                                 has the name of a curve on each line
    /chart       ?name=&width=&from=&to=&mean=   the curves of one chart, reduced to `width` pixels
    /runs        ?runs=0,2             the table of several runs; see comparison.py
    /runs.csv    ?runs=2,0             these rows of that table
    /metrics     for Prometheus; see workflow/monitor/prometheus.py

With `x=elapsed` or `x=samples`, charts of training steps and their ranges use that axis.

A route follows the token in the path, after any prefix of a proxy. A page that is shared without a
token is on 127.0.0.1 and accepts only a local Host header, so that other websites cannot read it
through DNS rebinding.
"""

from __future__ import annotations

import hmac
import logging
import secrets
import socket
import sys
from collections.abc import Sequence
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from workflow.errors import ConfigError
from workflow.monitor.page.comparison import RunComparison
from workflow.monitor.prometheus import CONTENT_TYPE, MetricsEndpoint
from workflow.state.journal import encode
from workflow.state.liveness import WithJob, without_job

log = logging.getLogger(__name__)

HERE = "127.0.0.1"

FILES = {
    "/": ("page.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
    "/choices.js": ("choices.js", "text/javascript; charset=utf-8"),
    "/filter.js": ("filter.js", "text/javascript; charset=utf-8"),
    "/overview.js": ("overview.js", "text/javascript; charset=utf-8"),
    "/paint.js": ("paint.js", "text/javascript; charset=utf-8"),
    "/runs.js": ("runs.js", "text/javascript; charset=utf-8"),
    "/saved.js": ("saved.js", "text/javascript; charset=utf-8"),
    "/sections.js": ("sections.js", "text/javascript; charset=utf-8"),
    "/uplot.css": ("uplot/uPlot.min.css", "text/css; charset=utf-8"),
    "/uplot.js": ("uplot/uPlot.iife.min.js", "text/javascript; charset=utf-8"),
}
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


def read_assets() -> dict[str, tuple[bytes, str]]:
    """Return the content and type of each static file by route; ConfigError if one is missing."""
    place = Path(__file__).parent
    try:
        return {route: ((place / name).read_bytes(), kind) for route, (name, kind) in FILES.items()}
    except OSError as e:
        raise ConfigError(f"A file of the page cannot be read: {e}. Reinstall Billow.") from e


class PageServer(ThreadingHTTPServer):
    """Serves a run's page on a listening socket or, with `others`, their comparison."""

    daemon_threads = True

    def __init__(
        self,
        listening: socket.socket,
        folder: Path,
        *,
        token: str,
        others: Sequence[Path] = (),
        keeps_up: bool = False,
        sweeps: Sequence[Path] = (),
        with_job: WithJob = without_job,
    ) -> None:
        self.files = read_assets()
        super().__init__(listening.getsockname()[:2], RequestHandler, bind_and_activate=False)
        self.socket.close()
        self.socket, self.token = listening, token
        self.reader = RunComparison(
            folder, others, keeps_up=keeps_up, sweeps=sweeps, with_job=with_job
        )
        self.reader.start()
        self.metrics = MetricsEndpoint(folder)

    def server_close(self) -> None:
        self.reader.stop()
        super().server_close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        log.debug("a browser disconnected: %r", sys.exception())


class RequestHandler(BaseHTTPRequestHandler):
    """One browser's connection."""

    server: PageServer
    protocol_version = "HTTP/1.1"
    server_version, sys_version = "billow", ""
    timeout = 60.0

    def do_GET(self) -> None:
        path, refused = self._allowed()
        if refused:
            self._send(refused.encode(), "text/plain; charset=utf-8", HTTPStatus.FORBIDDEN)
            return
        parts = urlsplit(path)
        try:
            query = {key: values[-1] for key, values in parse_qs(parts.query).items()}
            if not parts.path:  # the page's relative links need a slash after the token
                self._send(b"", "text/plain", HTTPStatus.FOUND, Location=f"{self.server.token}/")
            elif parts.path in self.server.files:
                self._send(*self.server.files[parts.path])
            elif parts.path == "/news":
                self._send(encode(self.server.reader.news(query)), "application/json")
            elif parts.path == "/runs":
                self._send(encode(self.server.reader.runs(query)), "application/json")
            elif parts.path == "/chart":
                self._send(encode(self.server.reader.chart(query)), "application/json")
            elif parts.path == "/csv":
                self._send(self.server.reader.table(query).encode(), "text/csv; charset=utf-8")
            elif parts.path == "/runs.csv":
                self._send(self.server.reader.runs_csv(query).encode(), "text/csv; charset=utf-8")
            elif parts.path == "/metrics":
                self._send(self.server.metrics.render().encode(), CONTENT_TYPE)
            else:
                raise KeyError(parts.path)
        except KeyError:
            self._send(b"not found\n", "text/plain", HTTPStatus.NOT_FOUND)
        except ValueError as e:
            self._send(f"{e}\n".encode(), "text/plain; charset=utf-8", HTTPStatus.BAD_REQUEST)
        except OSError:
            raise  # the browser disconnected
        except Exception as e:  # a server bug: the browser shows the failure and retries
            log.exception("the page request %s failed", parts.path)
            self._send(f"{e!r}\n".encode(), "text/plain", HTTPStatus.INTERNAL_SERVER_ERROR)

    def _allowed(self) -> tuple[str, str]:
        """Return the path without its token, and the reason for refusal ("" if allowed)."""
        if not self.server.token:
            name = self.headers.get("Host", "").partition(":")[0]  # a tunnel has another port
            known = name in (HERE, "localhost")
            return self.path, "" if known else "Local access only: use the printed address.\n"
        path, mark, query = self.path.partition("?")
        segments = path.split("/")
        for i, segment in enumerate(segments):
            if hmac.compare_digest(segment.encode(), self.server.token.encode()):
                return "/".join(["", *segments[i + 1 :]]) + mark + query, ""
        return "", "The token is missing or wrong: use the printed address.\n"

    def _send(
        self, body: bytes, kind: str, status: HTTPStatus = HTTPStatus.OK, **headers: str
    ) -> None:
        self.send_response(status)
        for name, value in {**HEADERS, **headers, "Content-Type": kind}.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        log.debug(format, *args)


def listen(
    host: str = HERE, port: int = 0, *, protected: bool = True
) -> tuple[socket.socket, str, str]:
    """Return a listening socket, its access token and the page's URL.

    A page that is not `protected` from other users has the token "", but only on 127.0.0.1.
    """
    try:
        listening = socket.create_server((host, port), backlog=16)
    except (OSError, OverflowError) as e:
        raise ConfigError(
            f"Cannot listen on --host {host} --port {port}: {e}. Use a local address, and omit "
            "--port to select a free port."
        ) from e
    address, port = listening.getsockname()[:2]
    if address == HERE and not protected:
        return listening, "", f"http://{HERE}:{port}/"
    token = secrets.token_urlsafe(16)
    shown = socket.gethostname() if address == "0.0.0.0" else address
    return listening, token, f"http://{shown}:{port}/{token}/"
