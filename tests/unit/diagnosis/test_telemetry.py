"""The sources of telemetry against the real kernel, and their way into the run folder."""

import os
import signal
import socket
import subprocess
import time
from contextlib import closing

import pytest

from workflow.errors import DataError
from workflow.monitor.diagnosis import activity
from workflow.monitor.diagnosis.agent import start_agent
from workflow.monitor.diagnosis.channel import Channel
from workflow.monitor.diagnosis.collector import EVENTS, Collector
from workflow.monitor.diagnosis.connections import Connections
from workflow.monitor.diagnosis.counters import HostCounters, ProcessCounters
from workflow.monitor.diagnosis.probes import Prober
from workflow.monitor.diagnosis.store import TelemetryReader, TelemetryWriter
from workflow.votes.ballots import BallotFault

POLL = {"step": 1, "faults": {"a": BallotFault.LOST.value, "b": BallotFault.OUTVOTED.value}}


def eventually(get):
    deadline = time.monotonic() + 120
    while not (value := get()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return value


def test_tcp_bytes_are_counted_by_peer():
    peers = {"127.0.0.77": "server", "127.0.0.78": "client"}
    with socket.create_server(("127.0.0.77", 0)) as listener, closing(Connections()) as tcp:
        client = socket.create_connection(listener.getsockname(), source_address=("127.0.0.78", 0))
        with client, listener.accept()[0] as server:
            tcp.sample(peers)
            client.sendall(bytes(12345))
            server.recv(12345, socket.MSG_WAITALL)
            server.sendall(b"ok")
            client.recv(2)
            found = tcp.sample(peers)
    assert found["server"]["sent_bytes"] == found["client"]["received_bytes"] == 12345
    assert found["server"]["received_bytes"] == 2


def test_missing_sources_are_named_and_the_others_are_read(tmp_path):
    port = tmp_path / "sys/class/infiniband/mlx5_0/ports/1/counters"
    port.mkdir(parents=True)
    (port / "symbol_error").write_text("5\n")
    (port / "link_downed").write_text("N/A (no PMA)\n")
    counters = HostCounters(["eth0"], tmp_path)
    (port / "symbol_error").write_text("12\n")
    assert counters.sample() == {"infiniband": {"mlx5_0/1/symbol_error": 7}}
    assert set(counters.missing) == {"nic", "protocols", "pressure"}


def test_waits_and_gradients_in_progress_are_visible():
    activity.publish()
    with closing(ProcessCounters(os.getpid())) as process:
        with activity.computing():
            time.sleep(0.01)
            assert process.sample()["computing_s"] >= 0.01
        activity.wait_for(7)
        time.sleep(0.01)
        found = process.sample()
        activity.wait_for(None)
    assert found["gradients"] == 1
    assert found["waits_s"]["learner-7"] >= 0.01


def test_lost_probes_are_counted():
    a, b = (Prober("127.0.0.1", mtu=1500, token=b"12345678") for _ in range(2))
    with closing(a), closing(b):
        b.set_peers({"a": a.endpoint})
        for arrives in (True, False, False, True):
            a.set_peers({"b": b.endpoint} if arrives else {})
            a.send()
            if arrives:
                found = eventually(lambda: (s := b.sample().get("a", {})).get("received") and s)
    assert (found["received"], found["lost"]) == (1, 2)


def test_datagrams_without_the_secret_are_ignored():
    channels = [Channel("127.0.0.1", secret) for secret in (b"right", b"wrong", b"right")]
    for i in (1, 2):
        channels[i].send({"from": i}, channels[0].endpoint)
    assert eventually(lambda: [message for message, _ in channels[0].receive()]) == [{"from": 2}]
    for channel in channels:
        channel.close()


@pytest.mark.medium
def test_an_agent_sees_a_suspended_process_and_exits_when_told():
    collector = Collector("127.0.0.1")
    settings = {"host": "here", "address": "127.0.0.1", "interfaces": [], "parent": os.getpid()}
    settings |= {"collector": collector.endpoint, "secret": collector.secret.hex()}

    def suspended():
        reports = collector.snapshot()["reports"]
        return any(r["processes"].get("shard-0", {}).get("states") == "TTTT" for r in reports)

    with subprocess.Popen(["sleep", "300"]) as sleeper, start_agent(settings) as agent:
        try:
            sleeper.send_signal(signal.SIGSTOP)
            collector.note("shard/join", {"node": "shard-0", "host": "here", "pid": sleeper.pid})
            eventually(suspended)
            collector.close()
            assert agent.wait(60) == 0
        finally:
            sleeper.kill()
            agent.kill()


@pytest.mark.parametrize(
    ("event", "fields", "expected"),
    [
        ("learner/lost", {"learner": "a", "cause": "death", "why": "its weights"}, [("a", "died")]),
        ("shard/lost", {"node": "a", "cause": "timeout"}, [("a", "timed_out")]),
        ("learner/lost", {"learner": "a", "cause": "consequence"}, []),
        ("learner/leave", {"learner": "a"}, []),
        ("producer/lost", {"cause": "death"}, [("producer", "died")]),
        ("vote/fault", POLL | {"standing": "verified"}, [("b", "outvoted")]),
        ("vote/fault", POLL | {"standing": "unresolved"}, []),
        ("reduce/disputed", {"learner": "a", "by": ["b"]}, [("a", "disputed")]),
        ("learner/diverged", {"why": "no majority"}, []),
    ],
)
def test_observations_of_the_run(event, fields, expected):
    assert event in EVENTS
    with closing(Collector("127.0.0.1")) as collector:
        collector.note(event, fields)
        assert [fact[:2] for fact in collector.snapshot()["facts"]] == expected


def test_storage_is_bounded_and_a_follower_misses_nothing(tmp_path):
    follower, followed = TelemetryReader(tmp_path), []
    for t in range(600):
        if t % 250 == 0:  # as after a resume
            writer = TelemetryWriter(tmp_path, max_bytes=8000)
        writer.write({"t": t, "padding": "x" * 50})
        followed += [snapshot["t"] for snapshot in follower.read()]
    assert followed == list(range(600))
    assert 6000 < sum(file.stat().st_size for file in tmp_path.glob("*/*")) <= 8000
    kept = [snapshot["t"] for snapshot in TelemetryReader(tmp_path).read()]
    assert kept == list(range(kept[0], 600))


def test_damaged_lines_are_counted_and_newer_formats_refused(tmp_path):
    TelemetryWriter(tmp_path, max_bytes=8000).write({"t": 1})
    (file,) = tmp_path.glob("*/*")
    file.write_text(file.read_text() + 'oops\n[]\n{"format": 2}')
    reader = TelemetryReader(tmp_path)
    assert (list(reader.read()), reader.damaged) == ([{"t": 1}], 2)
    file.write_text(file.read_text() + "\n")
    with pytest.raises(DataError, match="format 2"):
        list(reader.read())


def test_a_stage_reports_both_passes_as_one_gradient():
    activity.publish()
    with closing(ProcessCounters(os.getpid())) as process:
        with activity.busy():
            time.sleep(0.01)
            assert process.sample()["computing_s"] >= 0.01
        assert not process.sample().keys() & {"gradients", "computing_s"}
        with activity.computing(earlier_s=3.0, stage=2):
            pass
        found = process.sample()
    assert (found["gradients"], found["stage"]) == (1, 2)
    assert found["compute_s"] >= 3.0
