"""Messages over TCP: whole, or an error that says what is wrong; nobody comes without the token."""

import socket
import struct
import threading
from contextlib import closing

import numpy as np
import pytest

from workflow.errors import ConfigError, DataError, StreamBroken, StreamTimeout
from workflow.system import tcp
from workflow.system.tcp import HEADER, Connection, MessageKind

TOKEN = "a token of this test"
PATIENCE_S = 20.0


def patience():
    return tcp.timeout_after(PATIENCE_S, "the test hangs")


@pytest.fixture
def pair():
    """Two ends of one connection over 127.0.0.1."""
    with tcp.listen("127.0.0.1:0") as listener:
        near = socket.create_connection(listener.getsockname()[:2])
        far, _ = listener.accept()
    ends = Connection(near, "the far end"), Connection(far, "the near end")
    yield ends
    for end in ends:
        end.close()


@pytest.fixture
def listener():
    with tcp.listen("127.0.0.1:0") as made:
        yield made


def address(listener):
    return "{}:{}".format(*listener.getsockname()[:2])


def in_a_thread(work):
    """Start work; the function that is returned waits for its result or its error."""
    found = []

    def run():
        try:
            found.append((work(), None))
        except Exception as e:
            found.append((None, e))

    thread = threading.Thread(target=run)
    thread.start()

    def result():
        thread.join(PATIENCE_S)
        value, error = found[0]
        if error is not None:
            raise error
        return value

    return result


def test_a_message_arrives_as_it_was_sent(pair):
    near, far = pair
    array = np.arange(12.0).reshape(3, 4)
    near.send(MessageKind.OUTPUT, b"head", array, np.zeros((2, 0)))
    kind, payload = far.receive(MessageKind.OUTPUT, idle=patience())
    assert kind is MessageKind.OUTPUT
    assert bytes(payload[:4]) == b"head"
    np.testing.assert_array_equal(np.frombuffer(payload, np.float64, 12, 4).reshape(3, 4), array)


def test_a_message_fills_arrays_where_they_are(pair):
    near, far = pair
    sent, taken = np.arange(9, dtype=np.int32), np.zeros((3, 3), np.int32)
    near.send(MessageKind.OUTPUT, sent)
    assert far.head(MessageKind.OUTPUT, idle=patience()) == (MessageKind.OUTPUT, sent.nbytes)
    for row in taken:
        far.fill(row, patience())
    np.testing.assert_array_equal(taken.ravel(), sent)


def test_messages_larger_than_any_buffer_cross_each_other(pair):
    size = 32 << 20
    ends = list(zip(pair, (b"a" * size, b"b" * size), strict=True))
    both = [
        in_a_thread(
            lambda end=end, mine=mine: tcp.exchange(
                [end], MessageKind.MOVERS, [mine], limits=[size], idle=patience()
            )
        )
        for end, mine in ends
    ]
    (theirs,), (ours,) = (wait() for wait in both)
    assert theirs == b"b" * size
    assert ours == b"a" * size


def test_one_exchange_over_two_wires_keeps_them_apart(pair):
    near, far = pair  # a ring of one: what goes up comes back from below
    up, down = tcp.exchange(
        [near, far], MessageKind.FIELD, [b"from near", b""], limits=[16, 16], idle=patience()
    )
    assert (up, down) == (b"", b"from near")


def receive(end):
    end.receive(MessageKind.MOVERS, limit=100, idle=patience())


def exchange(end):
    tcp.exchange([end], MessageKind.MOVERS, [b""], limits=[100], idle=patience())


@pytest.mark.parametrize(
    ("sent", "says"),
    [
        (HEADER.pack(MessageKind.FIELD, 0), "expected message MOVERS but received FIELD"),
        (HEADER.pack(99, 0), "received unknown kind 99"),
        (b"GET / HTTP/1.1\r\n\r\n", "received unknown kind 71"),
        (
            HEADER.pack(MessageKind.MOVERS, 1 << 50),
            "1125899906842624 bytes exceeds the limit of 100",
        ),
    ],
)
@pytest.mark.parametrize("take", [receive, exchange])
def test_what_is_no_message_is_refused_before_room_is_made_for_it(pair, sent, says, take):
    near, far = pair
    near.send_some(memoryview(sent))
    with pytest.raises(DataError, match=f"the near end: .*{says}"):
        take(far)


@pytest.mark.parametrize(
    "before", [b"", b"\x09\0\0", HEADER.pack(MessageKind.MOVERS, 100) + b"half"]
)
def test_a_connection_that_closes_anywhere_in_a_message_is_broken(pair, before):
    near, far = pair
    near.send_some(memoryview(before))
    near.close()
    with pytest.raises(StreamBroken, match="the near end was closed"):
        far.receive(MessageKind.MOVERS, idle=patience())


def test_a_cut_ends_a_wait_on_the_other_end(pair):
    near, far = pair
    waiting = in_a_thread(lambda: far.receive(MessageKind.BYE, idle=patience()))
    near.cut()
    with pytest.raises(StreamBroken):
        waiting()


def test_whoever_waits_can_give_up(pair):
    near, _ = pair
    with pytest.raises(StreamTimeout, match="gave up"):
        near.receive(MessageKind.BYE, idle=tcp.timeout_after(0.05, "gave up"))
    with pytest.raises(StreamTimeout, match="gave up"):
        near.send(MessageKind.OUTPUT, bytes(64 << 20), idle=tcp.timeout_after(0.05, "gave up"))


# ---------------------------------------------------------------- who is who


def test_who_knows_the_token_comes_in(listener):
    accepted = in_a_thread(lambda: tcp.accept(listener, TOKEN, idle=patience()))
    caller = tcp.connect(address(listener), TOKEN)
    taken = accepted()
    caller.send(MessageKind.JOIN, b"hello")
    assert taken.receive(MessageKind.JOIN, idle=patience())[1] == b"hello"
    caller.close()
    taken.close()


def test_a_wrong_token_is_refused_and_both_sides_say_so(listener):
    accepted = in_a_thread(lambda: tcp.accept(listener, TOKEN, idle=patience()))
    with pytest.raises(ConfigError, match=": the token is wrong"):
        tcp.connect(address(listener), "another token")
    with pytest.raises(ConfigError, match="was refused: its token is wrong"):
        accepted()


def hear(wire):
    return bytes(wire.receive(MessageKind.HANDSHAKE, idle=patience())[1])


def call(listener):
    """Start a caller. Return the listener's end of its connection, and a wait for the call."""
    called = in_a_thread(lambda: tcp.connect(address(listener), TOKEN))
    listener.setblocking(True)
    return closing(Connection(listener.accept()[0], "the caller")), called


def test_a_false_listener_learns_no_token_and_cannot_use_another_callers_answer(listener):
    (one, first_call), (other, second_call) = call(listener), call(listener)
    with one as first, other as second:
        first.send(MessageKind.HANDSHAKE, b"#CHALLENGE#" + bytes(20))
        answer = hear(first)
        first.send(MessageKind.HANDSHAKE, b"#WELCOME#")
        challenge = hear(first)
        second.send(MessageKind.HANDSHAKE, challenge)
        first.send(MessageKind.HANDSHAKE, hear(second))
        with pytest.raises(ConfigError, match="the token is wrong"):
            first_call()
    with pytest.raises(StreamBroken):
        second_call()
    assert TOKEN.encode() not in answer + challenge


def test_a_malformed_challenge_is_refused(listener):
    end, called = call(listener)
    with end as wire:
        wire.send(MessageKind.HANDSHAKE, bytes(32))
        with pytest.raises(ConfigError, match="the token is wrong"):
            called()


def test_a_silent_peer_ends_the_handshake(listener, monkeypatch):
    monkeypatch.setattr(tcp, "HANDSHAKE_S", 0.2)
    late = "did not finish the handshake in time"
    with (
        socket.create_connection(listener.getsockname()[:2]),
        pytest.raises(StreamTimeout, match=late),
    ):
        tcp.accept(listener, TOKEN, idle=patience())
    with pytest.raises(StreamTimeout, match=late):
        tcp.connect(address(listener), TOKEN)


def test_a_caller_that_speaks_something_else_is_told_apart(listener):
    accepted = in_a_thread(lambda: tcp.accept(listener, TOKEN, idle=patience()))
    with socket.create_connection(listener.getsockname()[:2]) as sock:
        sock.sendall(struct.pack("<16s", b"GET / HTTP/1.1\r\n"))
        with pytest.raises(DataError, match="expected message HANDSHAKE"):
            accepted()


def test_nobody_listens_is_said(listener):
    nobody = address(listener)
    listener.close()
    with pytest.raises(StreamTimeout, match=f"cannot connect to {nobody}"):
        tcp.connect(nobody, TOKEN)


def test_a_taken_address_is_said(listener):
    with pytest.raises(ConfigError, match=r"cannot listen at .*port 0 selects one"):
        tcp.listen(address(listener))
