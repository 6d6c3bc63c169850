"""`billow join`: run some of the ranks of a producer that was started on another host.

See `producers.parallel.hosts` for the topology.
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from producers import simulation
from producers.parallel import halo, hosts, ranks, rendezvous
from producers.parallel.ranks import CutOff
from producers.setup import Setup
from workflow.data import plugins
from workflow.errors import BillowError, ConfigError, NodeLost, StreamError, StreamTimeout
from workflow.system import tcp
from workflow.system.tcp import Connection, MessageKind

log = logging.getLogger(__name__)

RETRY_S = 0.2
ProgressCallback = Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class HostAssignment:
    """The work that the producer assigned to this host, and the host's connections."""

    host: int
    setup: Setup
    seed: int
    line: Connection
    outputs: Connection
    below: Connection
    above: Connection

    @property
    def ranks(self) -> range:
        return rendezvous.host_ranks(self.host, self.setup.hosts, self.setup.ranks)

    @property
    def name(self) -> str:
        own = self.ranks
        return f"host {self.host} (ranks {own.start} to {own.stop - 1}, numbered locally from 0)"


def join(address: str, *, token: str, wait_s: float, progress: ProgressCallback) -> None:
    """Join a producer and run the assigned ranks until the simulation ends.

    Args:
        address: The producer's HOST:PORT.
        token: Shared secret of the run.
        wait_s: How long to retry connecting [s].
        progress: Called with each progress message.

    Raises:
        ConfigError: The address is invalid or the producer refused this host.
        StreamError: No producer answered within `wait_s`, or a connection failed.
        NodeLost: The run failed on this or another host.
    """
    with contextlib.ExitStack() as closing:
        line = _connect_to_producer(address, token, wait_s)
        closing.callback(line.close)
        listener = tcp.listen(f"[{line.here}]:0")
        closing.callback(listener.close)
        line.send(
            MessageKind.JOIN, json.dumps(rendezvous.host_info(listener.getsockname()[1])).encode()
        )
        progress(f"joined {address}; waiting for the run to start")
        kind, payload = line.receive(
            MessageKind.SETUP, MessageKind.REFUSED, MessageKind.FAILED, limit=1 << 24
        )
        if kind is not MessageKind.SETUP:
            raise ConfigError(f"{address} refused: {tcp.decode_text(payload)}")
        try:
            part = _connect(json.loads(payload), address, token, line, listener, closing)
            listener.close()
            own = part.ranks
            name = type(part.setup).__name__
            progress(f"host {part.host} of {name}: ranks {own.start} to {own.stop - 1}")
            progress(f"run finished: {_compute(part)}")
        except BaseException as e:
            with contextlib.suppress(StreamError):
                line.send(
                    MessageKind.CUT_OFF if isinstance(e, CutOff) else MessageKind.FAILED,
                    (str(e) or type(e).__name__)[: tcp.TEXT // 4].encode(),
                    idle=tcp.timeout_after(hosts.GOODBYE_S, "timed out reporting the failure"),
                )
            raise


def _connect_to_producer(address: str, token: str, wait_s: float) -> Connection:
    """Connect to the producer, retrying for up to `wait_s`."""
    tcp.parse_address(address)
    end = time.monotonic() + wait_s
    while True:
        try:
            return tcp.connect(address, token)
        except StreamError as e:
            if time.monotonic() > end:
                raise type(e)(
                    f"{e}. Waited {wait_s:g} s for a producer: start it, or check the address in "
                    "the command that it printed."
                ) from e
        time.sleep(RETRY_S)


def _connect(
    given: dict[str, Any],
    address: str,
    token: str,
    line: Connection,
    listener: socket.socket,
    closing: contextlib.ExitStack,
) -> HostAssignment:
    """Build the set-up and connect to the producer and both neighbours."""
    setup = plugins.build(given["setup"], "the producer's set-up")
    if not isinstance(setup, Setup):
        raise ConfigError(
            f"The producer must be a producers.setup.Setup, got {type(setup).__name__}."
        )
    host = int(given["host"])
    last = host + 1 == setup.hosts
    outputs = tcp.connect(address, token)
    closing.callback(outputs.close)
    outputs.send(MessageKind.OUTPUTS, json.dumps({"host": host}).encode())
    above = tcp.connect(address if last else given["above"], token)
    closing.callback(above.close)
    above.send(MessageKind.LINK, json.dumps({"host": host}).encode())
    late = tcp.timeout_after(
        rendezvous.LINK_S, f"host {host - 1} did not connect within {rendezvous.LINK_S:g} s"
    )

    def idle() -> None:
        if line.readable():
            raise rendezvous.disconnection(line, "the producer")
        late()

    while (called := rendezvous.accept_host(listener, token, idle)) is None:
        pass
    below = called[0]
    closing.callback(below.close)
    beside = (host + 1) % setup.hosts
    for end, number in ((line, 0), (outputs, 0), (below, host - 1), (above, beside)):
        end.peer = f"host {number} ({end.there})"
    return HostAssignment(
        host=host,
        setup=setup,
        seed=int(given["seed"]),
        line=line,
        outputs=outputs,
        below=below,
        above=above,
    )


def _compute(part: HostAssignment) -> str:
    """Run this host's ranks, send their outputs and return a one-line summary."""
    setup, own, threads = part.setup, part.ranks, part.setup.threads
    simulation.warm_up(setup.plasma, setup.far_field())
    slabs, slots = simulation.allocate_state(setup, ranks.shared_zeros)
    edges = halo.slab_boundaries(
        slabs, range(own.start * threads, own.stop * threads), below=part.below, above=part.above
    )
    program = halo.with_halo_exchange(
        functools.partial(simulation.rank_program, setup, part.seed, slabs, slots),
        own,
        threads,
        edges,
        (part.line, part.outputs, part.below, part.above),
    )
    local = ranks.ProcessRanks(program, len(own), name=part.name)
    watch = hosts.ConnectionMonitor((part.line,), (part.below, part.above))
    sent, error = 0, None
    try:
        while (slot := local.next_slot()) is not None:
            for rank in own:
                halo.send_output(
                    part.outputs, slots[rank][slot], lambda: _check_alarm(watch, local)
                )
            sent += 1
    except (NodeLost, StreamError) as e:
        error = e
    finally:
        local.close()
        watch.stop()
    early = _await_final_message(part.line, error)
    return f"{sent} of {len(setup.outputs)} outputs{', stopped early' * early}"


def _await_final_message(line: Connection, error: BillowError | None) -> bool:
    """Wait for the producer's final message and return whether it stopped early.

    Raises:
        NodeLost: The run failed or the producer disconnected.
    """
    if isinstance(error, NodeLost) and not isinstance(error, CutOff):
        raise error
    patience = (
        tcp.wait_forever if error is None else tcp.timeout_after(hosts.GOODBYE_S, "timed out")
    )
    try:
        kind, reason = line.receive(MessageKind.BYE, MessageKind.FAILED, idle=patience)
    except StreamTimeout:
        assert error is not None
        raise error from None
    except StreamError as e:
        raise NodeLost(f"the producer {rendezvous.GONE}") from e
    if kind is MessageKind.FAILED:
        raise NodeLost(tcp.decode_text(reason))
    return error is not None


def _check_alarm(watch: hosts.ConnectionMonitor, local: ranks.ProcessRanks) -> None:
    if watch.alarm.is_set():
        raise CutOff("is disconnected from the producer")
    local.rest(1e-3)
