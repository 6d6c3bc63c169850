"""Billow leaves the process of its caller as it was: see "Your process" in docs/api.md."""

import json
import os
import secrets
import subprocess
import sys

import pytest

from workflow.system.processes import python_environment

pytestmark = pytest.mark.no_forks

# What may differ until the call returns.
PLUGINS = ("process search path",)
INLINE = (
    *PLUGINS,
    *("handler SIGINT", "handler SIGTERM", "handler SIGUSR", "process hooks", "process logging"),
    *("variable BILLOW_", "variable CUBLAS_", "variable ROCBLAS_"),
)
ON_RAY = (*INLINE, "handler SIG", "limit ", "process collector", "process random", "variable RAY_")
VISITS = {
    "file_writer": (),
    "stream_writer": (),
    "optimizers": (),
    "dataset": (),
    "trained_model": (),
    "inline_run": INLINE,
    "inline_run_of_a_stream": INLINE,
    "inline_run_of_our_solver": INLINE,
    "failing_run": INLINE,
    "run_on_ray": ON_RAY,
}
CLUSTER_AFTER_LOCAL_RUN = """
import json, os, subprocess, sys
from pathlib import Path
import billow
from tests.support.guest_visits import CONFIG, PLUGINS

Path("mine.py").write_text(PLUGINS)
credentials = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": sys.argv[1]}
words = "-m workflow.runtime.ray_node --peer=127.0.0.1 --interface=lo --object-store-mb=100".split()
pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
with subprocess.Popen([sys.executable, *words], env=os.environ | credentials, **pipes) as node:
    address = json.loads(node.stdout.readline())["address"]
    billow.run(CONFIG, "limits.max_steps=2", out="local")
    os.environ.update(credentials)
    run = billow.run(CONFIG, "limits.max_steps=2", f"cluster.address={address}", out="cluster")
assert run.summary["training_steps"] == 2
"""


def execute(folder, *words):
    inherited = python_environment().items()
    clean = {name: text for name, text in inherited if not name.startswith(("RAY_", "CUBLAS_"))}
    command = [sys.executable, "-P", *words]
    return subprocess.check_output(command, cwd=folder, env=clean, text=True)


@pytest.mark.medium
@pytest.mark.parametrize("visit", VISITS)
def test_the_process_is_the_same_before_and_after(visit, tmp_path):
    output = execute(tmp_path, "-m", "tests.support.guest_visits", visit)
    changes = json.loads(output.splitlines()[-1])
    assert changes["after"] == {}
    assert [name for name in changes["during"] if not name.startswith(VISITS[visit])] == []
    assert bool(changes["during"]) == bool(VISITS[visit])


@pytest.mark.slow
def test_a_local_run_does_not_spoil_the_token_of_a_cluster(tmp_path):
    execute(tmp_path, "-c", CLUSTER_AFTER_LOCAL_RUN, secrets.token_hex(32))
    assert sorted(set(os.listdir(tmp_path)) & {"local", "cluster"}) == ["cluster", "local"]
