"""What every transport between learners guarantees, with one process per member.

Timeouts are an hour unless a test sets them, so a failure that is not noticed at once is a hang.
"""

from __future__ import annotations

import gc
from contextlib import closing
from dataclasses import replace

import psutil
import pytest
import torch

from learners.peers.transport import ExchangeFailed, ExchangeTimeout
from tests.support import members as m
from tests.support.members import form, on_all, until

LARGE = 2**22  # values; more than the socket buffers hold


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with closing(m.Server(tmp_path_factory.mktemp("members") / "output")) as server:
        yield server


@pytest.fixture(params=m.TRANSPORTS)
def scheme(request):
    return request.param


@pytest.fixture
def members(server, scheme):
    yield server.fork(3)
    assert server.clear() == ""


def fail_and_regroup(members, scheme):
    """Each member's current call fails, and they can then work in a new group."""
    for member in members:
        with pytest.raises(ExchangeFailed) as caught:
            member.result()
        assert caught.type is ExchangeFailed
        member(m.close)
    regroup(members, scheme)


def regroup(members, scheme):
    form(members, scheme)
    assert set(on_all(members, m.exchange, [7])) == {7 * (len(members) - 1)}


def sent_bytes(state):
    return state.transport.sent_bytes


@pytest.mark.medium
def test_outstanding_exchanges_arrive_intact(members, scheme):
    form(members, scheme)
    buckets = [[1], [300_001, 0, 5], [], [0], [17] * 40, [2**18], [3]]
    for sizes in buckets:
        on_all(members, m.start, sizes)
    total = sum(map(sum, buckets)) * (len(members) - 1)
    assert set(on_all(members, m.finish)) == {total}
    assert set(on_all(members, sent_bytes)) == {4 * total}


def test_members_may_only_send_only_receive_or_do_neither(members, scheme):
    form(members, scheme)
    for a, b in [(0, 1), (0, 1), (1, 0), (len(members) - 1, 0)]:
        counts = on_all(members, m.exchange, [1000], torch.float32, [(a, b)])
        assert counts == [1000 * (rank == b) for rank in range(len(members))]


def test_other_types_arrive_or_are_refused(members, scheme):
    form(members, scheme)
    for dtype in (torch.float64, torch.int32, torch.int64):
        if scheme == "shared_memory":
            with pytest.raises(ValueError, match="only float32 buffers from allocate"):
                members[0](m.start, [5], dtype)
        else:
            assert set(on_all(members, m.exchange, [5, 0], dtype)) == {5 * (len(members) - 1)}


def test_a_group_of_one(members, scheme):
    regroup(members[:1], scheme)


@pytest.mark.medium
@pytest.mark.parametrize("rank", [0, -1])
def test_a_peer_killed_during_a_transfer(members, scheme, rank):
    form(members, scheme)
    on_all(members, m.exchange, [1])
    victim = members.pop(rank)
    victim(m.start, [LARGE])
    victim.freeze()
    on_all(members, m.start, [LARGE])
    for member in members:
        member.begin(m.exchange, [1])
    victim.process.kill()
    fail_and_regroup(members, scheme)


@pytest.mark.medium
@pytest.mark.parametrize("scheme", ["gloo"])
def test_a_peer_killed_during_a_sum(members, scheme):
    form(members, scheme)
    assert on_all(members, m.add_up, LARGE) == [[sum(range(len(members) + 1))]] * len(members)
    victim = members.pop()
    victim.freeze()
    for member in members:
        member.begin(m.add_up, LARGE)
    victim.process.kill()
    fail_and_regroup(members, scheme)


@pytest.mark.parametrize("rank", [0, -1])
def test_a_peer_killed_before_connecting(members, scheme, rank):
    endpoints = m.listen_all(members, scheme)
    victim = members.pop(rank)
    victim.freeze()
    for member in members:
        member.begin(m.connect, endpoints)
    victim.process.kill()
    fail_and_regroup(members, scheme)


def test_a_peer_closes_while_the_others_wait_for_it(members, scheme):
    form(members, scheme)
    for member in members[1:]:
        member.begin(m.exchange, [1000])
    members[0](m.close)
    members[0].begin(m.exchange, [1000])
    fail_and_regroup(members, scheme)


@pytest.mark.medium
@pytest.mark.parametrize("killed", [False, True])
def test_a_peer_leaves_while_another_waits_for_a_third(members, scheme, killed):
    if len(members) < 3:
        pytest.skip("needs three GPUs")
    form(members, scheme)
    on_all(members, m.exchange, [1])
    busy, waiting, leaving = members
    waiting(m.start, [10], torch.float32, [(0, 1)])
    waiting.begin(m.finish)
    leaving.process.kill() if killed else leaving(m.close)
    assert waiting.pipe.poll(m.PATIENCE_S)
    busy.begin(m.exchange, [10])
    fail_and_regroup([waiting, busy], scheme)


@pytest.mark.medium
@pytest.mark.parametrize("connected", [False, True])
def test_a_frozen_peer_causes_a_timeout(members, scheme, connected):
    waiting, frozen = pair = members[:2]
    endpoints = m.listen_all(pair, scheme)
    if connected:
        on_all(pair, m.connect, endpoints)
    frozen.freeze()
    waiting(m.set_timeout, 0.1)
    call = (m.exchange, [10]) if connected else (m.connect, endpoints)
    with pytest.raises(ExchangeTimeout, match=r"0\.1 s"):
        waiting(*call)
    waiting(m.close)
    frozen.process.resume()
    frozen(m.close)
    regroup(pair, scheme)


def test_a_member_of_another_group_cannot_join(members, scheme):
    first, second = m.groups(scheme, 2)
    specs = [first, replace(second, secret=bytes(32))]
    endpoints = [member(m.listen, spec) for member, spec in zip(members, specs, strict=False)]
    on_all(members[:2], m.set_timeout, 0.3)
    for member in [one.begin(m.connect, endpoints) for one in members[:2]]:
        with pytest.raises(ExchangeFailed):
            member.result()


def test_it_listens_only_on_the_given_addresses(members, scheme):
    form(members, scheme)
    sockets = [one for member in members for one in member.process.net_connections()]
    listening = {one.laddr.ip for one in sockets if one.status == psutil.CONN_LISTEN}
    expected = {"shared_memory": set(), "multi_link": {"127.0.0.1", "127.0.0.2"}}
    assert listening == expected.get(scheme, {"127.0.0.1"})


def discard(state):
    gc.disable()  # resources must not wait for a collection
    state.transport.close()
    state.transport.close()
    vars(state).clear()


@pytest.mark.medium
def test_closing_releases_files_and_threads(members, scheme):
    def usage():
        return [n for x in members for n in (x.process.num_fds(), x.process.num_threads())]

    before = usage()
    m.listen_all(members, scheme)
    on_all(members, discard)
    for _ in range(3):
        regroup(members, scheme)
        members[1](m.start, [1000])
        members[1].begin(m.finish)
        members[0](m.close)
        with pytest.raises(ExchangeFailed):
            members[1].result()
        on_all(members, discard)
    until(lambda: all(now <= then for now, then in zip(usage(), before, strict=True)))
