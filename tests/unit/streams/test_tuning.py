"""Options of the sockets that the engine opens."""

import socket

from workflow.streams.sst.tuning import NoDelaySockets


def test_a_connection_that_replaces_another_is_tuned_at_the_next_step():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sockets = NoDelaySockets()
        for _ in range(3):
            with socket.create_connection(listener.getsockname()) as connection:
                assert not connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                sockets.turn()
                assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
