"""A reader talks to both generations of SST, and disturbs no program that is not its writer."""

import re
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest

from tests.integration.streams.test_bursts import outputs_of
from tests.support import stream_kit as kit
from workflow import streams
from workflow.errors import OtherGeneration, StreamBroken
from workflow.streams.sst import generations
from workflow.streams.sst.contact import read_contact
from workflow.streams.sst.routes import PORT, integer_attributes
from workflow.system.processes import python_environment

pytestmark = pytest.mark.medium

PLAIN = """
import os, sys, time, adios2, numpy
library = adios2.Adios()
io = library.declare_io("io")
io.set_engine("SST")
io.set_parameters({{"NetworkInterface": "lo", "RendezvousReaderCount": "{readers}"}})
with adios2.Stream(io, "{name}", "w") as stream:
    for step in range(5):
        while os.path.exists("hold"):
            time.sleep(0.05)
        stream.begin_step()
        stream.write("u", numpy.full(4, float(step)), [4], [0], [4])
        stream.end_step()
print(adios2.__version__)
"""
WRITER = """
import adios2, billow, numpy
with billow.Writer("{name}.sst") as writer:
    for step in range(5):
        writer.write(step, {{"u": numpy.full(4, float(step))}})
print(adios2.__version__)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextmanager
def solver(script=PLAIN, *, name="u", readers=1, is_older=False, **variables):
    environment = (
        generations.older_environment() if is_older else python_environment()
    ) | variables
    command = [sys.executable, "-c", script.format(name=name, readers=readers)]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            kit.wait_for(lambda: read_contact(name)[0], "the contact file")
            yield process
        finally:
            process.kill()


def values(name="u", **options):
    with closing(streams.open_reader("sst", f"{name}.sst", name="a", apart=True, **options)) as one:
        return [next(iter(frame.arrays.values()))[0] for frame, _ in outputs_of(one)]


@pytest.mark.parametrize("script", [PLAIN, WRITER], ids=["plain", "Writer"])
def test_solvers_of_both_generations_are_read_in_turn(script):
    for name, is_older in [("old", True), ("new", False)]:
        with solver(script, name=name, is_older=is_older) as process:
            assert values(name) == [0, 1, 2, 3, 4]
            assert generations.is_older(process.communicate()[0]) is is_older
            assert process.returncode == 0


@pytest.mark.parametrize("script", [PLAIN, WRITER], ids=["plain", "Writer"])
def test_without_the_older_library_the_error_names_it_and_the_solver_lives(script, monkeypatch):
    with solver(script, is_older=True) as process:
        with monkeypatch.context() as patch:
            patch.setattr(generations, "OLDER", Path("absent"))
            with pytest.raises(OtherGeneration, match=re.escape("'adios2==2.12.*'")):
                values(deadline_s=None, contact=read_contact("u")[0])
        assert values() == [0, 1, 2, 3, 4]
        assert process.wait(kit.PATIENCE_S) == 0


def test_a_wrong_guess_at_a_writer_on_another_host_is_an_error_that_names_the_remedy():
    reader = (
        "from workflow import streams; from workflow.streams.adios import guard;"
        "from workflow.streams.sst import generations as g; guard.declare_helper();"
        "g.local_writer = lambda contact: None; g.OLDER = g.Path('absent');"
        "streams.open_reader('sst', 'u.sst', name='a')"
    )
    with solver(is_older=True):
        command = [sys.executable, "-c", reader]
        done = subprocess.run(command, env=python_environment(), capture_output=True, text=True)
    assert re.search(r"ConfigError: .* Start the simulation again.*adios2==2.12", done.stderr)


def test_a_stale_contact_leaves_the_new_owner_of_its_port_alone():
    with solver(name="dead"):
        stale = read_contact("dead")[0]
    port = integer_attributes(stale.text)[PORT]
    for _ in range(20):  # it has several listeners, which take the ports at random
        time.sleep(1)  # for another ID
        with solver(ADIOS2_PORT_RANGE=f"{port}:{port + 2}") as stranger:
            listens = (one.laddr.port for one in psutil.Process(stranger.pid).net_connections())
            if port not in listens:
                Path("u.sst").unlink()
                continue
            with pytest.raises(StreamBroken, match="no longer listens"):
                values("dead", contact=stale)
            assert values() == [0, 1, 2, 3, 4]
            assert stranger.wait(kit.PATIENCE_S) == 0
            return
    pytest.fail("no solver took the port")


def test_no_port_of_a_waiting_reader_answers_at_another_address():
    def ports():
        connections = psutil.Process(reader.receiver_pid).net_connections()
        return [one.laddr.port for one in connections if one.status == "LISTEN"]

    def answers(address, port):
        with socket.socket() as client:
            client.settimeout(0.5)
            return client.connect_ex((address, port)) == 0

    Path("hold").touch()
    with solver(readers=0):
        contact = read_contact("u")[0]
        options = {"name": "a", "contact": contact, "apart": True, "admission": "polled"}
        with closing(streams.open_reader("sst", "u.sst", **options)) as reader:
            kit.wait_for(lambda: not reader.is_admitted(0) and len(ports()) >= 3, "the request")
            time.sleep(0.5)
            assert not any(answers("127.0.0.2", port) for port in ports())
            assert all(answers("127.0.0.1", port) for port in ports())
