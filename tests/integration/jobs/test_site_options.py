"""Options of sites' job scripts, on a real Slurm whose nodes have 8 cores, 16 CPUs and 4 GPUs."""

import shlex

import pytest

from tests.integration.test_cluster import WAVES
from tests.support.programs.job_steps import TASK
from tests.support.slurm_site import Site, needs_slurm, wait_for
from workflow.commands.jobs import job, slurm
from workflow.commands.jobs.settings import load_settings
from workflow.commands.jobs.submitted_code import record_code
from workflow.config.loader import read_config

NODES = """GresTypes=gpu
NodeName=n[1-2] Sockets=2 CoresPerSocket=4 ThreadsPerCore=2 RealMemory=32000 Gres=gpu:4"""
PYTHON = '#!/bin/bash\nexec python -m tests.support.programs.job_steps "${@:4}"'
MEMBERS = "{ensemble: {command: [unused], members: 2, concurrency: 2}}"
EACH = "0 1 2 3"

pytestmark = [pytest.mark.release, pytest.mark.timeout(300), needs_slurm]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as made:
        made.boot("nvidia_gpu_env", nodes=NODES)
        yield made


def run_job(site, folder, source="{contact: unused.sst}", **flags):
    """Return the CPUs per task of the simulation, and the GPUs of each of its tasks."""
    python, config = folder / "python", folder / "my.yaml"
    python.write_text(PYTHON)
    python.chmod(0o755)
    config.write_text(f"source: {source}{WAVES}")
    if source != MEMBERS:
        flags["simulation"] = shlex.join(["bash", "-c", TASK, "task"])
    flags |= {"nodes": 2, "simulation_nodes": 1, "python": str(python)}
    settings = load_settings(None, flags)
    job.write_job(folder, read_config(config))
    record_code(folder, settings, read_config(config))
    (folder / job.SCRIPT).write_text(slurm.batch_script(settings, folder, "job"))
    site.run("login", "sbatch", folder / job.SCRIPT)
    wait_for(lambda: not site.run("login", "squeue", "--noheader"), 0.2)

    logs = "".join(file.read_text() for file in folder.glob("job/*.log"))
    assert (folder / job.EXIT_CODE).read_text() == "0\n", logs
    assert "Ignoring" not in logs
    rows = sorted(line.split("|") for line in (folder / "tasks").read_text().splitlines())
    assert [node for kind, node, _, gpus in rows if kind == "ray" and gpus] == ["n1", "n2"]
    tasks = [row for row in rows if row[0] == "task"]
    (cpus,) = {row[2] for row in tasks}
    return cpus, " ".join(row[3] for row in tasks)


@pytest.mark.parametrize(
    ("options", "cpus", "gpus"),
    [
        ("ntasks=4 distribution=block:block hint=nomultithread", "2", EACH),
        ("nodes=1 ntasks-per-node=4 threads-per-core=1", "2", EACH),
        ("ntasks=4 cpus-per-task=3 gpus-per-task=1 cpu-bind=cores", "3", EACH),
        ("ntasks=4 ntasks-per-gpu=2", "4", "0 0 1 1"),
        ("ntasks=1 gpu-bind=closest", "16", "0,1,2,3"),
        ("ntasks=4 cpu-bind=map_cpu:1,3,5,7", "", EACH),
        ("ntasks=4 cpus-per-gpu=2 mem-per-gpu=100", "", EACH),
        ("ntasks=2 exclusive", "8", "0,1 2,3"),
    ],
)
def test_options_of_ranks(site, tmp_path, options, cpus, gpus):
    assert run_job(site, tmp_path, simulation_option=options.split()) == (cpus, gpus)


@pytest.mark.parametrize(
    ("options", "cpus", "gpus"),
    [
        ("exact ntasks=1 gpus-per-task=1 cpus-per-task=1 mem-per-gpu=100", "1", "0 1"),
        ("exclusive mem-per-cpu=100 hint=nomultithread", "4", "0,1 2,3"),
        ("ntasks=2 ntasks-per-gpu=1 gpu-bind=closest cpu-bind=cores", "4", EACH),
        ("gres=gpu:3", "8", "0,1,2 3,0,1"),
    ],
)
def test_options_of_members(site, tmp_path, options, cpus, gpus):
    assert run_job(site, tmp_path, MEMBERS, simulation_option=options.split()) == (cpus, gpus)


@pytest.mark.parametrize(
    ("options", "variables", "cpus", "gpus"),
    [
        ("ntasks=8 gres=gpu:4", "SLURM_HINT=nomultithread", "2", EACH),
        ("ntasks-per-gpu=1 gpus=8", "SLURM_EXACT=1 SRUN_CPUS_PER_TASK=1", "4", EACH),
        ("ntasks-per-node=4 gpus-per-node=4 hint=nomultithread", "SLURM_CPU_BIND=cores", "2", EACH),
        ("ntasks-per-node=4 gpus-per-task=1", "SLURM_CPU_BIND=cores", "4", EACH),
        ("gpus=3 cpus-per-task=4", "OMP_NUM_THREADS=1", "1", "0 0 0 0"),
    ],
)
def test_options_of_the_job(site, tmp_path, options, variables, cpus, gpus):
    flags = {"option": options.split(), "setup": [f"export {variables}"], "simulation_tasks": 4}
    assert run_job(site, tmp_path, **flags) == (cpus, gpus)
