"""A private Redis server with one list, for the jobs of `billow bench peers`."""

from __future__ import annotations

import secrets
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

NAME = "redis"  # of the contestant
QUEUE = "outputs"
ADDRESS = Path("redis.url")  # in the folder of the job, which only its owner can read
POLL_S = 0.05


@contextmanager
def serving() -> Iterator[Any]:
    """Start a server on the loopback, and yield a client."""
    with socket.create_server(("127.0.0.1", 0)) as trial:
        port = trial.getsockname()[1]
    password = secrets.token_hex()
    settings = Path("redis.conf")
    settings.write_text(f'bind 127.0.0.1\nport {port}\nsave ""\nrequirepass {password}\n')
    with subprocess.Popen(["redis-server", settings]) as server:
        try:
            draft = ADDRESS.with_suffix(".new")
            draft.write_text(f"redis://:{password}@127.0.0.1:{port}")
            draft.rename(ADDRESS)
            yield connect()
        finally:
            server.terminate()


def connect() -> Any:
    """Wait for the server of this folder, and return a client."""
    import redis

    while True:
        try:
            client = redis.Redis.from_url(ADDRESS.read_text(), socket_timeout=None)
            client.ping()
        except FileNotFoundError, redis.ConnectionError:
            time.sleep(POLL_S)
        else:
            return client
