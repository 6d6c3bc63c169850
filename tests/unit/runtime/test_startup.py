"""Failures and delays while a process is still starting."""

import json
import subprocess
import sys
from types import SimpleNamespace

import pytest

from workflow.runtime import dispatcher
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.runtime.ray_private import launcher

pytestmark = pytest.mark.no_forks


@pytest.mark.parametrize(("started_s", "killed_s"), [(30, 35), (None, dispatcher.STARTUP_S + 5)])
def test_a_timeout_runs_from_the_end_of_an_actors_start(monkeypatch, started_s, killed_s):
    now, killed = 0, []
    monkeypatch.setattr(dispatcher, "time", SimpleNamespace(monotonic=lambda: now))
    calls = dispatcher.Dispatcher(SimpleNamespace(wait=lambda *_: [], kill=killed.append))
    actor = ActorHandle(name="shard-0", kind="shard", engine=None)
    call = ActorFuture(node=actor, method="batch", reference=None, payloads=(), made_at=0)
    calls.expect(call, print, print, within_s=5)
    while not killed and now < 1000:
        now += 1
        if now == started_s:
            actor.host = "here"
        calls.turn(0)
    assert now == killed_s


def worker_command(**context):
    described = [f"{launcher.CONTEXT}{json.dumps(context)}"] if context else []
    scripts = ["/ray/setup_worker.py", "/ray/default_worker.py"]
    return ["python", *scripts, "--node-id=1", *described, "--language=PYTHON"]


@pytest.mark.parametrize("variables", [{}, {"A": "b=c"}])
def test_a_worker_that_needs_only_variables_starts_without_rays_setup_script(variables):
    plain = {"command_prefix": [], "py_executable": "python", "env_vars": variables}
    command = worker_command(**plain if variables else {})
    expected = ["python", "/ray/default_worker.py", "--node-id=1"]
    assert launcher.without_setup(command) == (expected, variables)


@pytest.mark.parametrize(
    "context",
    [
        {"command_prefix": ["cd", "/job", "&&"]},
        {"py_executable": "other"},
        {"env_vars": {"PATH": "/bin:${PATH}"}},
    ],
)
def test_any_other_runtime_environment_is_left_to_ray(context):
    command = worker_command(**context)
    assert launcher.without_setup(command) == (command, {})


@pytest.mark.medium
@pytest.mark.parametrize(
    "module", ["workflow.ingest.actors.transform_actor", "workflow.commands.cli.app"]
)
def test_readers_and_commands_start_without_heavy_imports(module):
    program = f"import sys, {module}; print(*{{'torch', 'zarr', 'numba'}} & sys.modules.keys())"
    assert not subprocess.check_output([sys.executable, "-c", program], text=True).strip()
