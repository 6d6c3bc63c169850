"""Queries inside a job do not depend on the user's defaults or on hidden partitions."""

import os
import subprocess
import sys

import pytest

from workflow.commands.jobs import gpu_shares, slots
from workflow.commands.jobs.job import CODE, CONFIG, EXIT_CODE
from workflow.commands.jobs.slurm import SCRIPT, SlurmJob
from workflow.commands.jobs.slurm_commands import cpus_per_node
from workflow.config.template import TEMPLATE
from workflow.errors import ConfigError
from workflow.system import gpus


@pytest.fixture
def fake(tmp_path, monkeypatch):
    """Return a function that replaces a Slurm command with a shell line, on the node n1."""
    for name in (gpus.HIP, gpus.ROCR, "SLURM_GPUS_PER_NODE", "BILLOW_ATTEMPT"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURMD_NODENAME", "n1")
    monkeypatch.setenv(gpus.CUDA, "0,1,2,3")

    def write(name, line):
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)

    return write


def test_only_nodes_that_left_the_job_count_as_failed(fake, monkeypatch):
    monkeypatch.setenv("SQUEUE_PARTITION", "other")
    fake("squeue", '[ -n "$SQUEUE_PARTITION" ] || echo n1,n2')
    fake("scontrol", 'echo "$3" | tr , "\\n"')
    assert [slots._works(node) for node in ("n1", "n2", "n3")] == [True, True, False]
    fake("squeue", "exit 1")
    assert slots._works("n3")


@pytest.mark.parametrize(
    ("sinfo", "count"),
    [
        ('[ -n "$SINFO_PARTITION" ] || echo gpu:2', 2),
        ('case "$*" in *--all*) echo gpu:2;; esac', 2),
        ("true", 4),
    ],
    ids=["filtered", "hidden", "unlisted"],
)
def test_gpus_are_counted_in_any_partition(fake, monkeypatch, sinfo, count):
    monkeypatch.setenv("SINFO_PARTITION", "other")
    fake("sinfo", sinfo)
    fake("scontrol", "true")
    assert gpu_shares.job_gpus(["n1", "n2"]).per_node == count


@pytest.mark.parametrize(("gres", "variables"), [("(null)", {gpus.HIP: "0,1"}), ("gpu:2", {})])
def test_unlisted_gpus_are_taken_unless_slurm_manages_them(
    fake, monkeypatch, tmp_path, gres, variables
):
    for node, gpu_id in enumerate([0, 4711, 4712]):
        (tmp_path / str(node)).mkdir()
        (tmp_path / f"{node}/gpu_id").write_text(f"{gpu_id}\n")
    monkeypatch.setattr(gpus, "AMD_NODES", tmp_path)
    monkeypatch.delenv(gpus.CUDA)
    fake("sinfo", f"echo '{gres}'")
    expected = gpu_shares.JobGpus(per_node=2 * len(variables), variables=variables)
    assert gpu_shares.job_gpus(["n1"]) == expected


@pytest.mark.parametrize(
    ("of_job", "on_node", "count"), [("48(x2)", "96", 48), ("72(x2),36", "72", 36), ("", "8", 8)]
)
def test_a_step_asks_for_no_more_cpus_than_the_job_has(monkeypatch, of_job, on_node, count):
    monkeypatch.setenv("SLURM_JOB_CPUS_PER_NODE", of_job)
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", on_node)
    assert cpus_per_node() == count


def test_a_refused_requeue_says_how_to_continue(fake, tmp_path):
    fake("scontrol", 'echo "$* is disabled" >&2; exit 1')
    with pytest.raises(ConfigError, match=f"requeue 7 is disabled.*--out {tmp_path} --continue"):
        SlurmJob("7", tmp_path).requeue()


WARNED_JOB = """
import signal, sys
from workflow.commands.jobs import job_main

job_main.Supervisor._attempt = lambda self: signal.raise_signal(signal.SIGUSR1)
sys.exit(job_main.main())
"""


@pytest.mark.medium
@pytest.mark.parametrize(("scontrol", "code"), [("kill $PPID; exit 143", 130), ("exit 1", 3)])
def test_a_requeue_that_ends_scontrol_has_not_failed(fake, tmp_path, scontrol, code):
    (tmp_path / "job").mkdir()
    (tmp_path / CONFIG).write_text(TEMPLATE)
    (tmp_path / CODE).write_text('{"version": 1, "files": {}}')
    fake("squeue", f"echo '7|RUNNING|n1|1:00|{tmp_path / SCRIPT}'")
    fake("scontrol", scontrol)
    assert subprocess.run([sys.executable, "-c", WARNED_JOB, tmp_path]).returncode == code
    assert (tmp_path / EXIT_CODE).exists() == (code == 3)
