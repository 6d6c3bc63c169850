"""Jobs at a site that has Billow only in an Apptainer container, and its MPI solver outside."""

import os
import shutil
import subprocess
from contextlib import suppress

import numpy as np
import psutil
import pytest
import yaml

import billow
from tests.integration import test_compiled as compiled
from tests.integration.jobs.image import build_image
from tests.integration.test_cluster import (
    NODES,
    WAVES,
    events,
    finish,
    hosts,
    submit,
    wait_for_event,
)
from tests.integration.test_cluster import site as site
from tests.integration.test_wheel import wheel as wheel
from tests.support.slurm_site import LOCAL, needs_slurm, wait_for
from workflow.system.process import host

APPTAINER = os.environ.get("BILLOW_APPTAINER")
OUTPUTS = 120
MEMBER = """
import pathlib, socket, sys
import numpy as np

def simulate(speed):
    pathlib.Path(f"member-{speed}").write_text(f"{socket.gethostname()} {sys.prefix}")
    for step in range(12):
        yield {"u": np.sin(np.arange(16.0) - speed * step)}
"""

pytestmark = [
    pytest.mark.release,
    pytest.mark.no_forks,
    pytest.mark.timeout(1500),
    needs_slurm,
    pytest.mark.skipif(not APPTAINER, reason="needs BILLOW_APPTAINER"),
]


@pytest.fixture(scope="module")
def image(wheel, tmp_path_factory):
    folder = tmp_path_factory.mktemp("container") / "image"
    build_image(folder, wheel.parent)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(autouse=True)
def container(site, image):
    """Take Billow from the hosts, and give them a profile with the container."""
    words = [APPTAINER, "--silent", "exec", "--no-privs", "--no-home", str(image)]
    (site.cwd / "site.yaml").write_text(yaml.safe_dump({"container": " ".join(words)}))
    del site.environment["PYTHONPATH"]
    site.environment |= {
        "PATH": "/usr/sbin:/usr/bin",
        "BILLOW_PROFILE": "site.yaml",
        "APPTAINER_CONFIGDIR": str(site.folder / "apptainer"),
    }
    site.command = ("bash", host.SCRIPT, *words, "billow")
    site.run("n1", "test", "-e", "/opt/billow", code=1)
    site.run("n1", *words, "bash", "-c", "type srun", code=1)
    return words


def name_of(process):
    with suppress(psutil.NoSuchProcess):
        return process.name()
    return None


def assert_nothing_left(site):
    wait_for(lambda: not any(map(site.processes, NODES)))
    for node in NODES:
        assert not site.run(node, "find", LOCAL, "-name", "billow-host*", "-o", "-name", "ray*")


@pytest.mark.skipif(not compiled.PREFIX, reason="needs BILLOW_MPI_PREFIX")
def test_a_job_trains_on_an_mpi_solver_over_ucx_and_survives_a_requeue(site, container):
    shutil.copytree(compiled.EXAMPLES, site.cwd, dirs_exist_ok=True)
    source = site.cwd / "heat.cpp"
    source.write_text(source.read_text().replace('"WAN"', '"UCX"'))
    make = ["make", "heat_cpp", f"PREFIX={compiled.PREFIX}"]
    subprocess.run(make, cwd=site.cwd, env=compiled.ENVIRONMENT, check=True)
    site.environment |= {
        "UCX_TLS": "tcp",  # the hosts have one kernel, but no common memory
        "OMPI_MCA_mpi_yield_when_idle": "1",
    }
    site.run("login", "srun", "--mpi=pmix", "-N2", "./heat_cpp", "sample.bp", "BP5", 24)
    site.run("login", *container, "sh", "-c", "billow init --from sample.bp >heat.yaml")

    options = ["--nodes", 2, "--time", 30, "--simulation", f"./heat_cpp state SST {OUTPUTS}"]
    options += ["--simulation-tasks", 2, "--simulation-option", "mpi=pmix"]
    options += ["source.contact=state.sst", "source.stream.parameters.DataTransport=UCX"]
    options += ["--setup", "export SST_UCX_PROGRESS_THREAD=1 SstVerbose=2"]
    options += ["learners.count=2", "replay.stall_budget=null", "replay.batches_per_sample=2"]
    options += ["replay.batch_size=2", "limits.steps_after_end=200"]
    folder, job = submit(site, "heat.yaml", *options)
    wait_for_event(folder, "reduce/update")
    for node in NODES:
        assert "heat_cpp" in map(name_of, site.processes(node))
    site.run("login", "scancel", "--batch", "--signal=USR1", job)

    summary = finish(folder)
    assert "Restarts=1" in site.run("login", "scontrol", "show", "job", job)
    assert 0 < events(folder, "run/resume")[0]["step"] < summary["training_steps"]
    assert summary["iterations"] > OUTPUTS
    assert sorted(hosts(folder, "learner")) == [*NODES]
    assert summary["weights_agree"]
    assert "DataTransport=ucx" in (folder / "job/simulation.log").read_text()
    assert "exit code 0" in site.billow("status", folder)
    truth = compiled.solution()[:, None]
    predicted = billow.load_model(folder).predict({"input": truth[:-1]})["target"]
    assert (predicted - truth[1:]).std() < 0.5 * np.diff(truth, axis=0).std()
    assert_nothing_left(site)


def test_generators_run_in_the_container_and_changed_code_is_named(site):
    code = site.cwd / "mine.py"
    code.write_text(MEMBER)
    source = {"producer": {"use": "mine:simulate"}, "ensemble": {"parameters": {"speed": [1, 2]}}}
    (site.cwd / "waves.yaml").write_text(yaml.safe_dump({"source": source}) + WAVES)
    folder, job = submit(site, "waves.yaml", "--nodes", 2, "--option", "hold", "learners.count=1")
    code.write_text(MEMBER.replace("12", "13"))
    site.run("login", "scontrol", "release", job)

    assert finish(folder)["iterations"] == 2 * 13
    places = sorted(file.read_text() for file in site.cwd.glob("member-*"))
    assert places == [f"{node} /opt/billow" for node in NODES]
    assert f"runs as it is now: {code}" in (folder / "job/job.log").read_text()
    assert_nothing_left(site)


@pytest.mark.parametrize(
    ("option", "message"), [("--cleanenv", "pass on the environment"), ("--pid", "process IDs")]
)
def test_a_container_that_is_too_isolated_is_refused(site, container, option, message):
    line = " ".join([*container[:-1], option, container[-1]])
    assert message in site.billow("submit", "light.yaml", "--slurm", "--container", line, code=2)
