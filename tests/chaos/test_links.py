"""Two hosts joined by two links that fail. Each host is a network namespace with no route out."""

from __future__ import annotations

import ctypes
import os
import shutil
import socket
import subprocess
from contextlib import closing

import numpy as np
import psutil
import pytest

from learners.autoencoder import PointCloudVAE
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.peers.links import multi_link
from learners.peers.transport import ExchangeFailed
from learners.peers.worker import Worker
from learners.reducers.rules import Mean
from tests.support import members as m
from tests.support.members import on_all, until
from workflow.averaging.blocks import Block, Contribution
from workflow.averaging.exchange import Aggregation
from workflow.averaging.schemes import GroupSpec, choose_scheme, obstacles
from workflow.data.types import Batch

pytestmark = pytest.mark.slow

CLONE_NEWNET = 0x40000000
UNSHARE = ("unshare", "--map-root-user", "--net")
LIMIT = "tc qdisc replace dev link{} root tbf rate {} burst 16k limit 4m"
SIZE = 2**21  # values
MB = 2**20


def isolate(state):
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0


def enter(state, pid):
    with open(f"/proc/{pid}/ns/net") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0


def shell(state, command):
    subprocess.run(command, shell=True, check=True)


def links_are_up(state):
    return all(psutil.net_if_stats()[f"link{i}"].isup for i in (0, 1))


def transmitted(state):
    return [psutil.net_io_counters(pernic=True)[f"link{i}"].bytes_sent for i in (0, 1)]


def events(state):
    vars(state).setdefault("events", []).extend(state.transport.events())
    return state.events


def await_event(host, name, address):
    until(lambda: (name, address) in [(n, fields["address"]) for n, fields in host(events)])


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    probe = "ip link add name link0 type veth peer name link1 && " + LIMIT.format(0, "1mbit")
    if not shutil.which("unshare") or subprocess.call([*UNSHARE, "sh", "-c", probe]):
        pytest.skip("needs network namespaces, veth and tbf")
    with closing(m.Server(tmp_path_factory.mktemp("hosts") / "output", *UNSHARE)) as server:
        yield server


@pytest.fixture
def hosts(server):
    a, b = hosts = server.fork(2)
    on_all(hosts, isolate)
    on_all(hosts, shell, "ip link set lo up")
    for i in (0, 1):
        a(shell, f"ip link add name link{i} type veth peer name link{i} netns {b.process.pid}")
        for n, host in enumerate(hosts, 1):
            host(shell, f"ip addr add 10.0.{i}.{n}/24 dev link{i} && ip link set link{i} up")
    for host in hosts:
        until(lambda host=host: host(links_are_up))
    yield hosts
    assert server.clear() == ""


def form(hosts):
    m.form(hosts, "multi_link", addresses=lambda r: (f"10.0.0.{r + 1}", f"10.0.1.{r + 1}"))


def exchange(hosts, size=SIZE):
    """Return the bytes that the first host sent on each link."""
    before = hosts[0](transmitted)
    assert on_all(hosts, m.exchange, [size]) == [size, size]
    return [now - then for now, then in zip(hosts[0](transmitted), before, strict=True)]


def test_the_faster_link_carries_more(hosts):
    for i, rate in enumerate(("8mbit", "32mbit")):
        on_all(hosts, shell, LIMIT.format(i, rate))
    form(hosts)
    slow, fast = exchange(hosts)
    assert 0.05 < slow / (slow + fast) < 0.4  # ideally 0.2


def test_a_cut_during_a_transfer_changes_no_value_and_the_link_is_used_again(hosts):
    a, b = hosts
    form(hosts)
    for i in (0, 1):  # the transfer cannot finish before the cut
        a(shell, LIMIT.format(i, "1mbit"))
    on_all(hosts, m.start, [SIZE])
    until(lambda: min(a(transmitted)) > MB / 3)
    b(shell, "ip link set link0 down")
    a(shell, "tc qdisc del dev link0 root && tc qdisc del dev link1 root")
    assert on_all(hosts, m.finish) == [SIZE, SIZE]
    name, fields = next(one for one in a(events) if one[1]["address"] == "10.0.0.1")
    assert (name, fields["peer"], fields["peer_address"]) == ("link/down", 1, "10.0.0.2")
    assert 0 < fields["resent_bytes"] <= 2 * MB  # of 8
    await_event(b, "link/down", "10.0.0.2")

    b(shell, "ip link set link0 up")
    await_event(a, "link/up", "10.0.0.1")
    b(shell, "ip link set link1 down")
    assert exchange(hosts)[0] > 4 * SIZE


def test_a_link_that_is_down_from_the_start_joins_later(hosts):
    hosts[0](shell, "ip link set link0 down")
    form(hosts)
    assert exchange(hosts)[0] == 0
    await_event(hosts[0], "link/down", "10.0.0.1")
    hosts[0](shell, "ip link set link0 up")
    await_event(hosts[0], "link/up", "10.0.0.1")
    assert exchange(hosts)[0] > MB / 4


def test_a_peer_that_leaves_is_noticed_while_a_link_is_down(hosts):
    hosts[0](shell, "ip link set link0 down")
    form(hosts)
    hosts[1](m.close)
    with pytest.raises(ExchangeFailed, match="a peer disconnected"):
        hosts[0](m.exchange, [10])


def give_up_early(state):
    multi_link.UNREACHABLE_S = 0.1


def test_the_exchange_fails_if_all_links_stay_down(hosts):
    form(hosts)
    exchange(hosts)
    on_all(hosts, give_up_early)
    hosts[0](shell, "ip link set link0 down && ip link set link1 down")
    for host in [one.begin(m.exchange, [10]) for one in hosts]:
        with pytest.raises(ExchangeFailed, match="all links to a peer are down"):
            host.result()


def call_without_the_secret(state):
    with socket.create_connection(state.transport.endpoint[0]) as sock:
        sock.sendall(b"\1" + bytes(67))  # rank 1, a challenge and a wrong proof
        return b"".join(iter(lambda: sock.recv(100), b"")), state.transport.group.secret


def test_a_caller_without_the_secret_is_disconnected(hosts):
    form(hosts)
    answer, secret = hosts[0](call_without_the_secret)
    assert len(answer) == 64
    assert secret not in answer
    exchange(hosts, 10)


def make_learner(state, rank, secret):
    model = PointCloudVAE(points=64, features=3, heads=(512, 512), device="cpu")
    name, optimizer = f"learner-{rank}", Adam(lr=1e-3)
    state.learner = Worker(
        TorchLearner(name=name, model=model, optimizer=optimizer, seed=1),
        name=name,
        aggregation=Aggregation(rule=Mean(), gradients=2, optimizer=optimizer),
    )
    state.place = {"rank": rank, "size": 2, "timeout_s": m.NEVER_S, "secret": secret}
    state.offered, state.shape, *_ = state.learner.describe(
        "unused", ["link0", "link1"], None, None
    )
    return state.offered


def learner_listens(state, scheme):
    group = GroupSpec(scheme=scheme, addresses=state.offered.addresses, **state.place)
    return state.learner.listen(group, state.shape)


def learner_trains(state, endpoints):
    assert state.learner.connect(endpoints, None) is None
    rank, inputs = state.place["rank"], [Contribution(str(r), r, (r,)) for r in (0, 1)]
    steps = dict.fromkeys(range(3), inputs)
    clouds = np.random.default_rng(rank).standard_normal((3, 4, 64, 3), np.float32)
    batches = [
        Batch(
            step=s, part=rank, arrays={"particles": clouds[s]}, sample_keys=(), from_now=0, seed=s
        )
        for s in steps
    ]
    block = Block(number=1, steps=steps, aggregators=(0, 1), replicas=1, timeout_s=m.NEVER_S)
    return state.learner.train(block, batches)


def test_learners_lose_no_step_and_no_bit_when_a_link_is_cut(server, hosts):
    def begin(scheme):
        secret = os.urandom(32)
        offered = [host(make_learner, rank, secret) for rank, host in enumerate(hosts)]
        assert choose_scheme(obstacles(offered)) == "multi_link"
        endpoints = on_all(hosts, learner_listens, scheme)
        return [host.begin(learner_trains, endpoints) for host in hosts]

    expected = {host.result().weights for host in begin("gloo")}
    assert len(expected) == 1
    (a,) = server.fork(1)  # operates the first host's links while its learner is busy
    a(enter, hosts[0].process.pid)
    before = np.array(a(transmitted))
    for i in (0, 1):
        a(shell, LIMIT.format(i, "1mbit"))
    begin("multi_link")
    until(lambda: max(a(transmitted) - before) > MB / 16)
    cut = np.argmax(a(transmitted) - before)
    a(shell, f"ip link set link{cut} down")
    a(shell, "tc qdisc del dev link0 root && tc qdisc del dev link1 root")
    reports = [host.result() for host in hosts]
    assert [len(report.steps) for report in reports] == [3, 3]
    assert any(fields.get("resent_bytes") for report in reports for _, fields in report.events)
    assert {report.weights for report in reports} == expected
