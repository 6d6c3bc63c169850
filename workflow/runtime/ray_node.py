"""Run one Ray node of a batch job until standard input closes, then remove all that it started.

The node prints one JSON line when it is ready, for each stop signal, and if one of Ray's processes
ends. It survives those signals and the loss of the head, so that the driver can still collect a
checkpoint.
"""

from __future__ import annotations

import argparse
import json
import os
import select
import shutil
import signal
import socket
import sys
from contextlib import suppress

from workflow.errors import BillowError
from workflow.runtime import memory, ray_folders, ray_start
from workflow.runtime.placement import ROLE, SHARED, SIMULATION, TRAINING
from workflow.system import gpus
from workflow.system.network import node_address
from workflow.system.process.descendants import owning_descendants
from workflow.system.process.signals import STOPS, StopWaiting


def main() -> None:
    """Run the node and exit the process."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--head", help="address of the head to join (default: become the head)")
    parser.add_argument("--first", help="the head's Slurm node; others read its address from stdin")
    parser.add_argument("--peer", required=True, help="a host that must be able to reach this one")
    parser.add_argument("--interface")
    parser.add_argument("--object-store-mb", type=int, required=True)
    parser.add_argument("--replay-mb", type=int, help="room for frames; 0 for a share of the node")
    parser.add_argument("--roles", type=json.loads, default={}, help="by Slurm node name")
    parser.add_argument("--simulation-gpus", type=int, default=0, help="on a shared node")
    options = parser.parse_args()
    name = os.environ.get("SLURMD_NODENAME", socket.gethostname())
    role = options.roles.get(name, TRAINING)
    store_mb = options.object_store_mb
    if options.replay_mb is not None:
        store_mb = memory.store_mb(store_mb, options.replay_mb, has_replay=role != SIMULATION)
    own = [] if role == SIMULATION else gpus.listed() or []
    unlisted_gpus = role != SIMULATION and not own and gpus.has_hardware()
    os.environ |= gpus.only(own[options.simulation_gpus :] if role == SHARED else own)
    for number in STOPS:  # for the threads that imports have started
        signal.signal(number, lambda *_: _report(node=name, event="signal"))
    signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)  # Ray's processes inherit the mask
    head, peer = options.head, options.peer
    if options.first not in (None, name):
        if not (head := sys.stdin.readline().strip()):
            return  # the head did not start
        peer = head.rpartition(":")[0]
    folder = None
    try:
        folder = ray_folders.new_node_folder()
        with owning_descendants():
            address, alive = ray_start.start_node(
                head=head,
                address=node_address(peer=peer, interface=options.interface),
                folder=str(folder),
                object_store_mb=store_mb,
                labels={ROLE: role},
                stopping=_input_closed,
                on_loss=lambda why: _report(node=name, event="loss", why=why),
            )
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPS)
            _report(
                node=name,
                event="ready",
                address=address,
                pid=os.getpid(),
                unlisted_gpus=unlisted_gpus,
            )
            while alive() and not _input_closed(0.2):
                pass
    except StopWaiting:
        pass
    except Exception as e:  # Ray raises many kinds
        _report(node=name, event="error", why=str(e) if isinstance(e, BillowError) else repr(e))
    finally:
        if folder is not None:
            shutil.rmtree(folder.parent, ignore_errors=True)
        ray_start.clean_up()
    os._exit(0)  # Ray's destructors would wait for the head


def _input_closed(within_s: float = 0.0) -> bool:
    return bool(select.select([0], [], [], within_s)[0]) and not os.read(0, 4096)


def _report(**fields: object) -> None:
    with suppress(OSError):
        os.write(1, f"{json.dumps(fields)}\n".encode())


if __name__ == "__main__":
    main()
