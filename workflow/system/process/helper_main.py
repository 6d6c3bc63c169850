"""Entry point of a `HelperProcess`.

python -m workflow.system.process.helper_main SERVICE CHANNEL_FD attached|detached|hidden
"""

from __future__ import annotations

import os
import pkgutil
import socket
import sys
import traceback

from workflow.system.process.parent_death import exit_with_parent
from workflow.system.processes import reserve_standard_descriptors

# Destructors could end a stream as if it were complete, or crash after a damaged file. So the
# service stays referenced, and the process ends with `os._exit`.
_services: list[object] = []


def main() -> None:
    """Serve calls until the owner leaves; never returns."""
    service_path, channel_fd, mode = sys.argv[1:]
    detached = mode == "detached"
    if mode != "attached" and os.fork():  # an orphan is not among its owner's children
        os._exit(0)
    reserve_standard_descriptors()
    code = 0
    try:
        _serve(service_path, int(channel_fd), detached=detached)
    except EOFError, ConnectionError:
        pass  # the owner has left
    except Exception:
        traceback.print_exc()
        code = 1
    os._exit(code)


def _serve(service_path: str, channel_fd: int, *, detached: bool) -> None:
    if not detached:
        exit_with_parent()
    # NumPy starts threads, so these imports must follow the fork.
    from workflow.system.process.channel import SharedMemoryChannel
    from workflow.system.process.service import Reply, Service
    from workflow.system.warning_spool import send_warnings

    send_warnings()
    channel = SharedMemoryChannel(socket.socket(fileno=channel_fd))
    service: Service = pkgutil.resolve_name(service_path)()
    _services.append(service)
    try:
        channel.send(Reply(os.getpid()))
        if detached:
            first_reply = service.execute(channel.receive())
            exit_with_parent()
            channel.send(first_reply)
        while True:
            service.serve(channel)
    finally:
        service.disconnect()


if __name__ == "__main__":
    main()
