"""The manual's script for PBS, on two hosts with OpenSSH."""

import os
import shutil
from contextlib import suppress

import psutil
import pytest

import billow
from tests.integration.test_cluster import ENDLESS, NODES, ROOT, events, hosts, wait_for_event
from tests.integration.test_cluster import site as site
from tests.support.slurm_site import PATH, needs_slurm, wait_for
from workflow.config.loader import dump_config, read_config

SCRIPT = ROOT / "examples/cluster/pbs.sh"
SSHD = shutil.which("sshd", path=PATH)
SERVER = "HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPidFile none\n"
CLIENT = """#!/bin/bash
exec /usr/bin/ssh -F none -i {key} -o UserKnownHostsFile={key}.hosts -o BatchMode=yes "$@"
"""
FAST = "10.78.0"

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    needs_slurm,
    pytest.mark.skipif(not SSHD, reason="needs OpenSSH's server"),
]


@pytest.fixture(autouse=True)
def pbs(site):
    key = site.folder / "key"
    site.run("n1", "ssh-keygen", "-t", "ed25519", "-N", "", "-f", key)
    key.with_suffix(".hosts").write_text(f"n1,n2 {key.with_suffix('.pub').read_text()}")
    (site.folder / "sshd.conf").write_text(SERVER.format(key=key))
    for node in NODES:
        site.run(node, "sh", "-c", "mount -t tmpfs none /run && mkdir /run/sshd")
        site.run(node, SSHD, "-f", site.folder / "sshd.conf")
    (site.cwd / "ssh").write_text(CLIENT.format(key=key))
    (site.cwd / "ssh").chmod(0o755)
    (site.cwd / "nodes").write_text("n1\nn1\nn2\nn2\n")
    site.environment |= {
        "PATH": f"{site.cwd}:{site.environment['PATH']}",
        "PBS_O_WORKDIR": str(site.cwd),
        "PBS_NODEFILE": "nodes",
        "CONFIG": "light.yaml",
        "OUT": "run",
    }


def wait_until_only_sshd_is_left(site):
    wait_for(lambda: all(len(site.processes(node)) == 1 for node in NODES))


def test_the_script_trains_on_all_hosts_and_leaves_no_process(site):
    site.run("n1", "bash", SCRIPT)
    summary = billow.load_run(site.cwd / "run").summary
    assert (summary["status"], summary["frames_seen"]) == ("ended", 52)
    assert sorted(hosts(site.cwd / "run", "learner")) == [*NODES]
    wait_until_only_sshd_is_left(site)


def test_a_job_has_its_network_and_settings_and_ends_with_a_checkpoint(site):
    site.add_network("hsn0", FAST)
    config, folder = site.cwd / "light.yaml", site.cwd / "run"
    config.write_text(dump_config(read_config(config, ENDLESS[:1])))
    assert "no interface ib9" in site.run("n1", "INTERFACE=ib9", "bash", SCRIPT, code=2)

    settings = ["INTERFACE=hsn0", "NCCL_NET=AWS 'Libfabric'", "CUDA_VISIBLE_DEVICES=GPU-of-n1"]
    job = site.start("n1", *settings, "setsid", "--wait", "bash", SCRIPT)
    wait_for_event(folder, "reduce/update")
    (raylet,) = (process for process in site.processes("n2") if process.name() == "raylet")
    assert raylet.environ()["NCCL_NET"] == "AWS 'Libfabric'"
    assert "CUDA_VISIBLE_DEVICES" not in raylet.environ()
    connections = site.run("n2", "ss", "-Htn", "dst", "10.77.0.1").splitlines()
    assert [line.split()[3] for line in connections] == ["10.77.0.2:22"]

    session = os.getsid(site.processes("n1", "/usr/bin/ssh")[0].pid)
    for process in site.processes("n1"):  # as PBS does at the time limit
        with suppress(ProcessLookupError, psutil.NoSuchProcess):
            if os.getsid(process.pid) == session:
                process.terminate()
    job.communicate()
    assert job.returncode == 130
    steps = billow.load_run(folder).summary["training_steps"]
    assert events(folder, "checkpoint/written")[-1]["step"] == steps > 0
    wait_until_only_sshd_is_left(site)
