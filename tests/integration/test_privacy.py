"""With default settings and the usual umask, other users and hosts get no stream, page or token."""

import json
import os
import re
import socket
import stat
import sys
import urllib.error
import urllib.request
from pathlib import Path

import psutil
import pytest

import billow
from tests.support.command_line import wait_until
from tests.support.runs import SMALL, small_config
from tests.support.solvers import start_in, start_writer, write_config
from workflow.commands.jobs.job import write_job
from workflow.driver.source.live_streams import LiveStreams
from workflow.streams.adios.engine import bindings
from workflow.streams.sst.access import SHARE
from workflow.system.network import INTERFACE, local_addresses

NO_READER = {"RendezvousReaderCount": "0"}
SECRET = "hunter2hunter2"


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def public_files_with(text, folder):
    """Return the names of the files below a folder that hold a text, and that others may read."""

    def is_public(file):
        below = [parent for parent in file.parents if folder in parent.parents]
        return file.stat().st_mode & 0o044 and all(p.stat().st_mode & 0o011 for p in below)

    files = [file for file in folder.rglob("*") if file.is_file()]
    holders = [file for file in files if text.encode() in file.read_bytes()]
    assert holders
    return {file.name for file in holders if is_public(file)}


def ports_below(folder):
    """Return the ports at which the processes that work in a folder listen on all addresses."""
    there = [p for p in psutil.process_iter(["cwd"]) if p.info["cwd"] == str(folder)]
    listening = [c for p in there for c in p.net_connections() if c.status == "LISTEN"]
    return {c.laddr.port for c in listening if c.laddr.ip == "0.0.0.0"}


def answers(address, port):
    with socket.socket() as client:
        client.settimeout(0.2)
        return client.connect_ex((address, port)) == 0


@pytest.mark.medium
def test_a_local_stream_is_private_on_both_ends(tmp_path):
    write_config(tmp_path)
    contact = tmp_path / "state.sst"
    (tmp_path / "hold-5").touch()
    with start_writer(tmp_path) as solver:
        wait_until(contact.exists, solver)
        of_writer = ports_below(tmp_path)
        assert of_writer
        assert not any(answers("127.0.0.2", port) for port in of_writer)
        with start_in(tmp_path, "driver", "run", "run.yaml", "--inline", "--out", "run") as run:
            wait_until((tmp_path / "at-5").exists, run)
            of_reader = ports_below(tmp_path) - of_writer
            assert of_reader
            assert not any(answers("127.0.0.2", port) for port in of_reader)
            assert not public_files_with(contact.read_text().split()[-1], tmp_path)
            (tmp_path / "hold-5").unlink()
            assert run.wait() == 0, run.output()


@pytest.mark.medium
def test_a_stream_can_be_shared_with_users_and_hosts(tmp_path, monkeypatch):
    others = [item for item in local_addresses().items() if item[0] != "127.0.0.1"]
    address, interface = (others or [("127.0.0.1", "lo")])[0]
    monkeypatch.setenv(SHARE, "1")
    monkeypatch.setenv(INTERFACE, interface)
    monkeypatch.chdir(tmp_path)
    with billow.Writer("state.sst", engine_parameters=NO_READER):
        key = Path("state.sst").read_text().split()[-1]
        assert public_files_with(key, tmp_path) == {"state.sst", "state.writer"}
        assert {answers(address, port) for port in ports_below(tmp_path)} == {True}


def test_the_contact_of_a_jobs_own_simulation_is_private(tmp_path):
    config = small_config(tmp_path, f"source={{contact: {tmp_path}/diags/state.sst}}")
    LiveStreams(config).reserve_contacts()
    adios = bindings.ADIOS()
    io = adios.DeclareIO("solver")
    io.SetEngine("SST")
    io.SetParameters({**NO_READER, "NetworkInterface": "lo", "DataTransport": "WAN"})
    engine = io.Open(f"{tmp_path}/diags/state", bindings.Mode.Write)
    try:
        assert not public_files_with("ADIOS2-SST", tmp_path)
    finally:
        engine.Close()


@pytest.mark.medium
def test_the_contact_of_any_member_of_an_ensemble_is_private(tmp_path):
    program = "import os, time; os.mknod('output.sst', 0o644); time.sleep(60)"
    source = {"ensemble": {"members": 1, "command": [sys.executable, "-c", program]}}
    write_config(tmp_path)
    arguments = ["run", "run.yaml", f"source={json.dumps(source)}", "--inline", "--out", "run"]
    with start_in(tmp_path, "driver", *arguments) as run:
        wait_until((tmp_path / "run/members/0-1/output.sst").exists, run)
        assert stat.S_IMODE((tmp_path / "run/members/0-1").stat().st_mode) == 0o700


@pytest.mark.medium
def test_the_tokens_of_the_page_and_of_join_are_in_no_public_file(tmp_path, monkeypatch):
    monkeypatch.delenv("BILLOW_TOKEN", raising=False)
    (tmp_path / "small.yaml").write_text(SMALL)
    arguments = ["small.yaml", "source.producer.hosts=2", "--page", "--out", "run"]
    log = tmp_path / "run/logs/producer-1.log"
    with start_in(tmp_path, "driver", "run", *arguments) as run:
        wait_until(lambda: log.exists() and "billow join" in log.read_text(), run)
        children = psutil.Process(run.pid).children()
        try:
            of_join = re.search(r"BILLOW_TOKEN=(\w+)", log.read_text())[1]
            server, of_page, _ = (tmp_path / "run/page.url").read_text().rsplit("/", 2)
            assert not public_files_with(of_join, tmp_path)
            assert not public_files_with(of_page, tmp_path)
            assert of_page not in str([child.cmdline() for child in children])
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            direct.open(f"{server}/{of_page}/metrics").close()
            with pytest.raises(urllib.error.HTTPError, match="403") as refusal:
                direct.open(f"{server}/metrics")
            refusal.value.close()
        finally:
            (page,) = (child for child in children if "page.server_main" in str(child.cmdline()))
            page.kill()  # it would outlive the run
            run.terminate()
            run.wait()


@pytest.mark.parametrize(
    ("setting", "is_private"),
    [
        (f"api_key={SECRET}", True),
        (f"store=https://me:{SECRET}@host/db", True),
        ("password=1234", True),
        ("d_token=64", False),
        ("pad_token=zeros", False),
    ],
)
def test_the_folder_of_a_job_is_private_if_its_config_has_a_credential(
    tmp_path, setting, is_private
):
    write_job(tmp_path / "run", small_config(tmp_path, f"learners.model.{setting}"))
    public = public_files_with(setting.partition("=")[2], tmp_path)
    assert ("config.yaml" not in public) == is_private
