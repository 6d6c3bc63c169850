"""Ray's folders, the advice about limits, and the link that a run cannot lose."""

import resource
import socket
from types import SimpleNamespace

import pytest

from tests.support.runs import small_config
from workflow.errors import MachineLimit
from workflow.runtime import head_monitor, ray_executor, ray_folders
from workflow.system import limits
from workflow.system.network import INTERFACE

THRESHOLD = "RAY_local_fs_capacity_threshold"


@pytest.fixture
def link(tmp_path, monkeypatch):
    (tmp_path / "memory").mkdir()
    monkeypatch.setattr(ray_folders, "MEMORY", tmp_path / "memory")
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path / "scratch"))
    link = ray_folders.make_spill_link()
    (link / "ray_spilled_objects_1").mkdir()
    return link


def test_a_full_disk_matters_only_once_ray_spills(link, monkeypatch):
    monkeypatch.setenv(THRESHOLD, "0")
    assert ray_folders.spill_problem(link) == ""
    (link / "ray_spilled_objects_1" / "old").touch()
    monkeypatch.setenv(THRESHOLD, "2")
    assert ray_folders.spill_problem(link) == ""


def test_spilling_is_diverted_from_a_full_disk_and_old_objects_stay(link, tmp_path, monkeypatch):
    objects = link / "ray_spilled_objects_1"
    (objects / "old").write_text("frame")
    monkeypatch.setenv(THRESHOLD, "0")
    for _ in range(2):  # a node and the driver may both notice
        assert f"cannot spill to {tmp_path / 'scratch'}:" in ray_folders.spill_problem(link)
    (objects / "new").write_text("weights")
    assert (objects / "old").read_text() == "frame"
    assert (objects / "new").resolve().is_relative_to(tmp_path / "memory")
    ray_folders.remove_spill_link(link)
    assert not list(tmp_path.glob("*/*"))


def test_a_temporary_folder_that_cannot_be_written_is_named(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path / "file" / "below"))
    with pytest.raises(MachineLimit, match=r"file/below.*Set RAY_TMPDIR"):
        ray_folders.make_spill_link()


@pytest.mark.parametrize(
    ("failure", "address_bytes", "advice"),
    [
        ("OSError: [Errno 24] Too many open files", resource.RLIM_INFINITY, "`ulimit -n`"),
        ("DefaultCPUAllocator: can't allocate memory", 2**32, "`ulimit -v` allows a process 4.0"),
        ("DefaultCPUAllocator: can't allocate memory", resource.RLIM_INFINITY, None),
        ("KeyError: 'u'", 2**32, None),
    ],
)
def test_a_limit_is_named_only_if_it_may_be_the_cause(monkeypatch, failure, address_bytes, advice):
    given = {resource.RLIMIT_AS: (address_bytes,) * 2, resource.RLIMIT_NOFILE: (256, 256)}
    monkeypatch.setattr(resource, "getrlimit", given.get)
    text = limits.with_advice(failure)
    assert advice in text if advice else text == failure
    assert limits.with_advice(text) == text


@pytest.mark.parametrize(("stream", "vital"), [("ib0", "ib0:"), ("ib1", "ib0 or ib1:")])
def test_the_links_of_ray_and_the_stream_are_named(tmp_path, monkeypatch, caplog, stream, vital):
    monkeypatch.setattr(ray_executor, "local_addresses", lambda: {"10.0.0.1": "ib0"})
    monkeypatch.setenv(INTERFACE, stream)
    events = {}
    journal = SimpleNamespace(write=lambda name, **fields: events.update({name: fields}))
    ray_executor._name_vital_links(small_config(tmp_path), "10.0.0.1", journal)
    assert (events["link/vital"]["ray"], events["link/vital"]["stream"]) == ("ib0", stream)
    assert f"The run cannot lose {vital}" in caplog.text


def test_a_head_that_stops_listening_is_not_queried(monkeypatch):
    monkeypatch.setattr(head_monitor, "EVERY_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as head:
        monitor = head_monitor.HeadMonitor(f"127.0.0.1:{head.getsockname()[1]}", own=False)
        for _ in range(2):  # the first probe has then been recorded
            head.accept()[0].close()
    assert not monitor.answers()
    monitor.close()
