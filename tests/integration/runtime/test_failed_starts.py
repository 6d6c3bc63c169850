"""A Ray worker that dies before it registers is reported, and no actor waits for it."""

import json
import os
import subprocess
import sys

import pytest

import billow
from tests.support.command_line import BILLOW, started
from tests.support.runs import SMALL, with_numpy_learner
from workflow.runtime.ray_private.versions import is_tested
from workflow.system.processes import new_ray_credentials

pytestmark = pytest.mark.slow

# Loaded by every Python process. DIES is a condition on the worker that is about to run.
SITE = """
import os, runpy, sys

def start_worker(forked):
    def first():
        try:
            os.mkdir(os.environ["MARK"])
        except FileExistsError:
            return False
        return True

    if eval(os.environ["DIES"]):
        print("libsite.so: cannot open shared object file", file=sys.stderr, flush=True)
        os._exit(1)

def run_path(path, run=runpy.run_path, **options):
    if path.endswith("default_worker.py"):
        start_worker(forked=True)
    return run(path, **options)

runpy.run_path = run_path
if any(word.endswith("default_worker.py") for word in sys.orig_argv[1:3]):
    start_worker(forked=False)
"""
REPORT = "died while starting. Its last lines: libsite.so: cannot open shared object file"
RUN = ("run", "small.yaml", "--plain", "--out=run", "limits.max_steps=5", "learners.max_restarts=0")


def faulty_environment(folder, dies):
    (folder / "site").mkdir()
    (folder / "site" / "sitecustomize.py").write_text(SITE)
    path = os.pathsep.join(filter(None, [str(folder / "site"), os.environ.get("PYTHONPATH")]))
    return os.environ | {"PYTHONPATH": path, "DIES": dies, "MARK": str(folder / "mark")}


def finish(folder, *arguments, environment):
    (folder / "small.yaml").write_text(with_numpy_learner(SMALL))
    with started(folder, *arguments, command=BILLOW, cwd=folder, env=environment) as process:
        return process.wait(), " ".join(process.output().split())


def test_a_run_whose_workers_all_die_fails_with_their_last_lines(tmp_path):
    code, output = finish(tmp_path, *RUN, environment=faulty_environment(tmp_path, "True"))
    assert code == 3, output
    reason = " ".join(billow.load_run(tmp_path / "run").summary["reason"].split())
    assert "Ray cannot start any actor" in reason
    assert REPORT in reason


def test_the_doctor_reports_it_too(tmp_path):
    code, output = finish(tmp_path, "doctor", environment=faulty_environment(tmp_path, "True"))
    assert code != 0
    assert REPORT in output


@pytest.mark.parametrize(
    "dies",
    [
        "first()",
        pytest.param("forked", marks=pytest.mark.skipif(not is_tested(), reason="no forks")),
    ],
)
def test_a_run_goes_on_if_later_workers_start(tmp_path, reference_run, dies):
    code, output = finish(tmp_path, *RUN, environment=faulty_environment(tmp_path, dies))
    assert code == 0, output
    assert REPORT in output
    summary = billow.load_run(tmp_path / "run").summary
    healthy = reference_run("limits.max_steps=5", light=True).summary
    assert (summary["restarts"], summary["weights_digest"]) == (0, healthy["weights_digest"])


def test_the_node_of_a_job_reports_to_the_driver(tmp_path):
    environment = faulty_environment(tmp_path, "first()") | new_ray_credentials()
    node = [sys.executable, "-m", "workflow.runtime.ray_node", "--peer=127.0.0.1", "--interface=lo"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*node, "--object-store-mb=100"], env=environment, **pipes) as head:
        address = json.loads(head.stdout.readline())["address"]
        code, output = finish(tmp_path, *RUN, f"--address={address}", environment=environment)
    assert code == 0, output
    assert REPORT in output
