"""A Ray head that Billow starts makes no outside request and writes nothing into the home."""

import os
import subprocess
import sys

import pytest
import ray._private.node
import ray._private.ray_constants
import ray._private.worker
from ray.job_config import JobConfig

from workflow.errors import ConfigError
from workflow.runtime.ray_start import without_api_server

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
from workflow.runtime.ray_start import start_ray

start_ray(None, 80)
assert ray.get(ray.remote(lambda: requests.Session.request.__name__).remote()) == "record"
assert ray.get(ray.remote(lambda: os.nice(0)).remote()) == os.nice(0)
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
assert ray._raylet.get_authentication_mode() == ray._raylet.AuthenticationMode.TOKEN
assert not [c for c in psutil.Process().children() if "dashboard.py" in " ".join(c.cmdline())]
ray.shutdown()
"""
CONTROL = """
from ray._common.usage.usage_lib import get_cluster_config_to_report
get_cluster_config_to_report("absent.yaml")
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


def test_starting_ray_makes_no_request_and_leaves_the_home_empty(tmp_path):
    assert recorded(tmp_path, START) == []
    assert list((tmp_path / "home").iterdir()) == []


def test_the_recorder_sees_what_ray_would_request(tmp_path):
    assert any("meta" in url for url in recorded(tmp_path, CONTROL))


def test_a_ray_whose_requests_cannot_be_prevented_is_refused(monkeypatch):
    monkeypatch.delattr(ray._private.node.Node, "start_api_server")
    with pytest.raises(ConfigError, match="cloud metadata"), without_api_server():
        pass


def test_the_private_names_that_billow_replaces_exist():
    assert callable(ray._private.worker.print_to_stdstream)
    assert isinstance(ray._private.ray_constants.RAY_DISABLE_FAILURE_SIGNAL_HANDLER, bool)
    assert JobConfig()._runtime_env_has_working_dir() is False
