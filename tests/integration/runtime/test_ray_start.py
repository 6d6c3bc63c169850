"""A Ray head that Billow starts makes no outside request and writes nothing into the home."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest
import ray._private.node
import ray._private.services
import ray._private.utils
from ray.job_config import JobConfig

from tests.support.command_line import started, wait_until
from tests.support.runs import with_numpy_learner
from tests.support.stream_kit import wait_for
from workflow.errors import ConfigError
from workflow.runtime.ray_private import guards
from workflow.runtime.ray_private.versions import is_tested
from workflow.system.processes import is_alive, new_ray_credentials, python_environment

pytestmark = pytest.mark.no_forks

tuned = pytest.mark.skipif(not is_tested(), reason="this Ray starts in its ordinary way")
UNTESTED = "from workflow.runtime.ray_private import versions; versions.TESTED = ()\n"
either_start = pytest.mark.parametrize(
    "prologue", [pytest.param("", id="tuned", marks=tuned), pytest.param(UNTESTED, id="ordinary")]
)

# Loaded by every Python process of the test, so that requests are recorded and never sent.
RECORDER = """
import os, requests

def record(self, method, url, **options):
    with open(os.environ["RECORDED"], "a") as file:
        print(url, file=file)
    raise requests.ConnectionError(url)

requests.Session.request = record
"""
START = """
import os, psutil, ray, signal
from workflow.runtime.node_monitor import AGENTS
from workflow.runtime.ray_private.versions import is_tested
from workflow.runtime.ray_start import start_ray

search_path = os.environ["PYTHONPATH"]
start_ray(None, 80)
assert os.environ["PYTHONPATH"] == search_path
assert ray.get(ray.remote(lambda: requests.Session.request.__name__).remote()) == "record"
assert ray.get(ray.remote(lambda: os.nice(0)).remote()) == os.nice(0)
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
assert ray._raylet.get_authentication_mode() == ray._raylet.AuthenticationMode.TOKEN
assert not [c for c in psutil.Process().children() if "dashboard.py" in " ".join(c.cmdline())]
(raylet,) = (c for c in psutil.Process().children() if c.name() == "raylet")
assert "--minimal" in " ".join(raylet.cmdline())
(agent,) = (c for c in raylet.children() if AGENTS["dashboard agent"].search(" ".join(c.cmdline())))
if is_tested():  # the agent is then only a placeholder
    assert not [region for region in agent.memory_maps() if "aiohttp" in region.path]
family = [psutil.Process(), *psutil.Process().children(recursive=True)]
ports = [c.laddr for p in family for c in p.net_connections() if c.status == "LISTEN"]
assert ports and all(port.ip.endswith("127.0.0.1") for port in ports), ports
ray.shutdown()
"""
# Lists what differs from a stock Ray during a run.
CHANGES = """
import psutil, ray._private.worker
from contextlib import nullcontext, suppress
from workflow.driver.launch import launch

printer = ray._private.worker.print_to_stdstream
commands = set()

def observe(folder, plan):
    def note():
        if ray._private.worker.print_to_stdstream is not printer:
            commands.add("another_printer")
        with suppress(psutil.Error):
            commands.update(" ".join(child.cmdline()) for child in psutil.Process().children())
    return nullcontext(note)

_, summary = launch("small.yaml", "limits.max_steps=5", out="run", inline=False, observer=observe)
assert summary["training_steps"] == 5
changes = {word for word in ("fork_server_main", "launcher.py") if word in " ".join(commands)}
changes |= {"printer"} if "another_printer" in commands else set()
assert ray._private.worker.print_to_stdstream is printer
print(sorted(changes))
"""
CONTROL = """
from ray._common.usage.usage_lib import get_cluster_config_to_report
get_cluster_config_to_report("absent.yaml")
"""
# Runs in a network namespace with only the loopback. Its kernel counts every attempt of any
# process to find a route to another address. The system's name servers are made local.
ISOLATED = """
import socket, subprocess, sys
from pathlib import Path

def lookups():
    names, values = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines()[:2])
    return int(values[names.index("OutNoRoutes")])

subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
for line in Path("/etc/resolv.conf").read_text().splitlines():  # PyTorch resolves host names
    if line.startswith("nameserver"):
        subprocess.run(["ip", "address", "replace", line.split()[1], "dev", "lo"])
subprocess.run([sys.executable, *sys.argv[1:]], check=True)
assert lookups() == 0, lookups()
socket.socket(type=socket.SOCK_DGRAM).connect_ex(("192.0.2.1", 9))
assert lookups() == 1
"""
JOIN_A_NODE = """
import json, os, ray, subprocess, sys
from workflow.runtime.ray_start import start_ray

node = [sys.executable, "-m", "workflow.runtime.ray_node", "--peer=127.0.0.1", "--interface=lo"]
pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
with subprocess.Popen([*node, "--object-store-mb=80"], **pipes) as head:
    start_ray(json.loads(head.stdout.readline())["address"], 80)
    assert ray.get(ray.remote(lambda: os.getpid()).remote()) != os.getpid()
    ray.shutdown()
"""
IDLE = """
import ray, signal
from workflow.runtime.ray_start import start_ray

start_ray(None, 80)
print(ray.get(ray.remote(lambda: "ready").remote()), flush=True)
signal.pause()
"""


def recorded(folder, program):
    (folder / "home").mkdir()
    (folder / "sitecustomize.py").write_text(RECORDER)
    (folder / "urls").touch()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    environment |= {
        "HOME": str(folder / "home"),
        "RECORDED": str(folder / "urls"),
        "PYTHONPATH": os.pathsep.join([str(folder), *sys.path]),
    }
    guard = "import requests; assert requests.Session.request.__name__ == 'record'\n"
    subprocess.run([sys.executable, "-c", guard + program], env=environment, check=True)
    return (folder / "urls").read_text().split()


@pytest.mark.medium
@either_start
def test_starting_ray_makes_no_request_and_leaves_the_home_empty(tmp_path, prologue):
    assert recorded(tmp_path, prologue + START) == []
    assert list((tmp_path / "home").iterdir()) == []


def test_the_recorder_sees_what_ray_would_request(tmp_path):
    assert any("meta" in url for url in recorded(tmp_path, CONTROL))


@pytest.mark.slow
@pytest.mark.parametrize("what", ["run", "node"])
def test_no_process_looks_up_a_route_to_an_outside_address(what, tmp_path, small_yaml):
    isolate = ["unshare", "--map-root-user", "--net"]
    if not shutil.which("ip") or subprocess.run([*isolate, "true"]).returncode:
        pytest.skip("needs iproute2 and network namespaces")
    (tmp_path / "small.yaml").write_text(small_yaml)
    run = ["-m", "billow", "run", "small.yaml", "--plain", "limits.max_steps=5"]
    arguments = run if what == "run" else ["-c", JOIN_A_NODE]
    command = [*isolate, sys.executable, "-c", ISOLATED]
    environment = python_environment() | new_ray_credentials()
    with started(tmp_path, *arguments, command=command, cwd=tmp_path, env=environment) as process:
        assert process.wait() == 0, process.output()
    assert "network_util" not in process.output()


@pytest.mark.slow
@either_start
def test_only_a_tested_version_is_started_in_billows_own_way(tmp_path, small_yaml, prologue):
    (tmp_path / "small.yaml").write_text(with_numpy_learner(small_yaml))
    program = [sys.executable, "-c", prologue + CHANGES]
    changes = subprocess.check_output(program, cwd=tmp_path, text=True).strip()
    assert changes == ("[]" if prologue else "['fork_server_main', 'launcher.py', 'printer']")


@pytest.mark.slow
@tuned
def test_no_process_of_ray_outlives_a_killed_driver(tmp_path):
    with started(tmp_path, "-c", IDLE, command=[sys.executable]) as driver:
        wait_until(lambda: "ready" in driver.output(), driver)
        family = psutil.Process(driver.pid).children(recursive=True)
        (raylet,) = [process for process in family if process.name() == "raylet"]
        agents = [
            p for p in raylet.children() if re.search("Agent|agent[./]", " ".join(p.cmdline()))
        ]
        assert len(agents) == 2
        try:
            for child in raylet.children():  # agents and workers
                child.suspend()  # so that it cannot exit by itself, however long the test waits
            driver.kill()
            wait_for(lambda: not any(is_alive(process.pid) for process in family), "end of Ray")
        finally:
            for process in family:
                with suppress(psutil.Error):
                    process.kill()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (ray._private.node.Node, "start_api_server"),
        (ray._private.utils, "get_dashboard_dependency_error"),
        (ray._private.services, "node_ip_address_from_perspective"),
    ],
)
def test_a_ray_whose_requests_cannot_be_prevented_is_refused(monkeypatch, owner, name):
    monkeypatch.delattr(owner, name)
    refused = pytest.raises(ConfigError, match=f"cloud metadata.*{name}.*Install ray==")
    with refused, guards.without_outside_requests("127.0.0.1"):
        pass


def test_the_guards_leave_ray_and_the_environment_as_they_were():
    before = ray._private.node.Node.start_api_server, dict(os.environ)
    with guards.without_outside_requests("127.0.0.1"):
        assert ray._private.node.Node.start_api_server is not before[0]
    assert (ray._private.node.Node.start_api_server, dict(os.environ)) == before


def test_the_method_that_the_job_config_overrides_exists():
    assert JobConfig()._runtime_env_has_working_dir() is False


@tuned
def test_the_private_names_that_billow_replaces_exist():
    assert callable(ray._private.worker.print_to_stdstream)
    assert callable(ray._private.node.Node.start_monitor)
    assert callable(ray._private.node.Node.start_log_monitor)
    assert callable(ray._private.services.node_ip_address_from_perspective)
    assert callable(ray._private.services.start_ray_process)
    assert isinstance(ray._private.ray_constants.RAY_DISABLE_FAILURE_SIGNAL_HANDLER, bool)
    assert callable(ray._private.node.wait_for_persisted_port)
    assert callable(ray._private.node.Node.start_raylet)
