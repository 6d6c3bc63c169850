"""Rendezvous of the hosts of one run. See `producers.parallel.hosts` for the topology.

JOIN      host to producer, on the control connection: version and host details
SETUP     producer to every host, once all have joined: the host's assignment
OUTPUTS   host to producer, on a second connection
LINK      host to the next host in the ring; the last host connects to the producer, which
          finally connects to the first
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import secrets
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from llvmlite.binding import get_host_cpu_name

from producers import units
from producers.parallel.ranks import CutOff
from producers.settings import SimulationSettings
from workflow.data import plugins
from workflow.errors import ConfigError, DataError, NodeLost, StreamError
from workflow.system import tcp
from workflow.system.files import make_log_private
from workflow.system.processes import STDERR
from workflow.system.tcp import Connection, Idle, MessageKind
from workflow.system.warning_spool import UNLISTED

log = logging.getLogger(__name__)

TOKEN = "BILLOW_TOKEN"  # the environment variable
PROTOCOL = 1  # version of the protocol between hosts
LINK_S = 60.0  # for all hosts to import the set-up and to connect
REASON_S = 0.5  # timeout for receiving a failure message
GONE = "is unreachable: it was killed, or its machine or network is down"


def host_info(port: int) -> dict[str, Any]:
    """Return the details that a host sends when it joins."""
    return {
        "version": _version(),
        "name": socket.gethostname(),
        "pid": os.getpid(),
        "cpu": get_host_cpu_name(),
        "port": port,
    }


def _version() -> str:
    return f"{units.software_version()}, protocol {PROTOCOL}"


def host_ranks(host: int, hosts: int, ranks: int) -> range:
    """Return the ranks assigned to a host."""
    return range(host * ranks // hosts, (host + 1) * ranks // hosts)


def token() -> str:
    """Return the run's shared secret from the environment, or generate one."""
    given = os.environ.get(TOKEN, "")
    if given and len(given) < 12:
        raise ConfigError(f"{TOKEN} must have at least 12 characters, got {len(given)}.")
    return given or secrets.token_hex(12)


@dataclass(frozen=True, kw_only=True)
class JoinedHost:
    """A host that has joined, as the producer sees it."""

    name: str
    port: int  # where it listens for its neighbour
    line: Connection


@dataclass(frozen=True, kw_only=True)
class HostGroup:
    """All hosts of a run, connected, before their ranks start."""

    listener: socket.socket
    joined: tuple[JoinedHost, ...]  # hosts 1, 2, ...
    outputs: tuple[Connection, ...]  # of hosts 1, 2, ...
    below: Connection
    above: Connection

    @property
    def wires(self) -> tuple[Connection, ...]:
        return (*(host.line for host in self.joined), *self.outputs, self.below, self.above)


def gather_hosts(setup: SimulationSettings, seed: int) -> HostGroup:
    """Wait for the other hosts, send their assignments and connect them.

    Raises:
        StreamTimeout: Too few hosts joined or connected in time.
        NodeLost: A host failed while connecting.
    """
    secret = token()
    listener = tcp.listen(setup.listen)
    with contextlib.ExitStack() as undo:
        undo.callback(listener.close)
        joined = _wait_for_hosts(setup, listener, secret, undo)
        for number, host in enumerate(joined, start=1):
            above = joined[number] if number < len(joined) else None
            _send_json(
                host.line,
                MessageKind.SETUP,
                {
                    "host": number,
                    "setup": plugins.spec(setup),
                    "seed": seed,
                    "above": None
                    if above is None
                    else f"{_bracket(above.line.there)}:{above.port}",
                },
            )
        group = _connect(joined, listener, secret, undo)
        undo.pop_all()
    log.info("%s: %d hosts are connected", type(setup).__name__, setup.hosts)
    return group


def _wait_for_hosts(
    setup: SimulationSettings, listener: socket.socket, secret: str, undo: contextlib.ExitStack
) -> list[JoinedHost]:
    joined: list[JoinedHost] = []
    missing = setup.hosts - 1
    command = join_command(listener)
    if os.environ.get(TOKEN):
        with_token = f"{command}   (with {TOKEN} set to the same value)"
    else:
        with_token = f"{TOKEN}={secret} {command}"  # other users could read an argument
        make_log_private(STDERR)
    log.warning(
        "%s: waiting for %d more host%s of %d. On each, run: %s",
        type(setup).__name__,
        missing,
        "s" * (missing > 1),
        setup.hosts,
        with_token,
        extra=UNLISTED,  # the token must not reach the page or a report
    )
    patience = tcp.timeout_after(
        setup.join_s,
        f"{type(setup).__name__}: timed out after {setup.join_s:g} s waiting for {missing} of "
        f"{setup.hosts} hosts to join. Run `{command}` with the token on each of the other "
        "hosts while the producer waits, or set hosts: 1.",
    )

    def idle() -> None:
        for host in [h for h in joined if h.line.readable()]:
            log.warning("host %s left before the run began", host.name)
            host.line.close()
            joined.remove(host)
        patience()

    while len(joined) < missing:
        called = accept_host(listener, secret, idle)
        if called is None:
            continue
        caller, kind, facts = called
        undo.callback(caller.close)
        if kind is not MessageKind.JOIN or facts.get("version") != _version():
            tcp.refuse(
                caller,
                (
                    f"version mismatch: the producer runs Billow {_version()}, but this host runs "
                    f"{facts.get('version')}."
                ),
            )
            continue
        idle()  # drop disconnected hosts before counting
        name = f"({facts['name']}, process {facts['pid']})"
        joined.append(JoinedHost(name=name, port=int(facts["port"]), line=caller))
        log.warning("host %s joined, %d remaining", name, missing - len(joined), extra=UNLISTED)
        if facts["cpu"] != get_host_cpu_name():
            log.warning(
                "host %s has a different CPU (%s, local: %s): its kernels may round differently, "
                "so results may not be bitwise identical to a single-host run",
                name,
                facts["cpu"],
                get_host_cpu_name(),
            )
    return [
        dataclasses.replace(host, name=f"host {number} {host.name}")
        for number, host in enumerate(joined, start=1)
    ]


def _connect(
    joined: Sequence[JoinedHost], listener: socket.socket, secret: str, undo: contextlib.ExitStack
) -> HostGroup:
    """Accept the connections of all hosts, then connect to host 1."""
    outputs: dict[int, Connection] = {}
    below: Connection | None = None
    patience = tcp.timeout_after(LINK_S, f"not all hosts connected within {LINK_S:g} s")

    def idle() -> None:
        for host in joined:
            if host.line.readable():
                raise disconnection(host.line, host.name)
        patience()

    while below is None or len(outputs) < len(joined):
        called = accept_host(listener, secret, idle)
        if called is None:
            continue
        caller, kind, facts = called
        undo.callback(caller.close)
        number = int(facts.get("host", 0))
        if kind is MessageKind.JOIN:
            tcp.refuse(caller, group_full_message(len(joined) + 1))
        elif kind is MessageKind.OUTPUTS:
            outputs[number] = caller
        else:
            below = caller
            below.peer = joined[-1].name
    above = tcp.connect(f"{_bracket(joined[0].line.there)}:{joined[0].port}", secret)
    undo.callback(above.close)
    _send_json(above, MessageKind.LINK, {"host": 0})
    above.peer = joined[0].name
    for number, host in enumerate(joined, start=1):
        host.line.peer = outputs[number].peer = host.name
    return HostGroup(
        listener=listener,
        joined=tuple(joined),
        outputs=tuple(outputs[number] for number in range(1, len(joined) + 1)),
        below=below,
        above=above,
    )


def join_command(listener: socket.socket) -> str:
    """Return the command that joins a host to this run."""
    host, port = listener.getsockname()[:2]
    host = socket.gethostname() if host in ("0.0.0.0", "::") else _bracket(host)
    return f"billow join {host}:{port}"


def accept_host(
    listener: socket.socket, secret: str, idle: Idle
) -> tuple[Connection, MessageKind, dict[str, Any]] | None:
    """Accept a connection and read its first message; return None if the handshake fails."""
    try:
        caller = tcp.accept(listener, secret, idle=idle)
        late = tcp.timeout_after(tcp.HANDSHAKE_S, f"{caller.peer} connected but sent nothing")
        with tcp.closed_on_error(caller):
            kind, payload = caller.receive(
                MessageKind.JOIN, MessageKind.OUTPUTS, MessageKind.LINK, idle=late
            )
    except (ConfigError, DataError, StreamError) as e:
        idle()  # re-raises if the error came from idle
        log.warning("%s", e)
        return None
    return caller, kind, dict(json.loads(payload))


def _send_json(to: Connection, kind: MessageKind, facts: dict[str, Any]) -> None:
    to.send(kind, json.dumps(facts).encode())


def _bracket(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def group_full_message(hosts: int) -> str:
    return f"the run already has {hosts} hosts. Increase source.producer.hosts to add more."


def disconnection(line: Connection, name: str) -> NodeLost:
    """Return the error of the host of this name, whose control connection became readable."""
    patience = tcp.timeout_after(REASON_S, "timed out")
    try:
        kind, reason = line.receive(MessageKind.FAILED, MessageKind.CUT_OFF, idle=patience)
    except StreamError:
        return NodeLost(f"{name} {GONE}")
    error = CutOff if kind is MessageKind.CUT_OFF else NodeLost
    return error(f"{name} failed: {tcp.decode_text(reason)}")
