"""The manual's script for PBS, on two hosts."""

import pytest

import billow
from tests.integration.test_cluster import NODES, ROOT, hosts
from tests.integration.test_cluster import site as site
from tests.support.slurm_site import needs_slurm, wait_for

# Like ssh, it passes on its input, but neither the variables nor the current folder.
SSH = """#!/bin/bash
exec srun --quiet --nodelist="$1" --chdir=/ env -i HOME="$HOME" PATH=/usr/bin "${@:2}"
"""

pytestmark = [pytest.mark.release, pytest.mark.timeout(900), needs_slurm]


def test_the_script_trains_on_all_hosts_and_leaves_no_process(site):
    (site.cwd / "ssh").write_text(SSH)
    (site.cwd / "ssh").chmod(0o755)
    (site.cwd / "nodes").write_text("n1\nn1\nn2\nn2\n")
    site.environment |= {
        "PATH": f"{site.cwd}:{site.environment['PATH']}",
        "PBS_O_WORKDIR": str(site.cwd),
        "PBS_NODEFILE": "nodes",
        "CONFIG": "light.yaml",
        "OUT": "run",
    }
    site.run("n1", "bash", ROOT / "examples/cluster/pbs.sh")
    summary = billow.load_run(site.cwd / "run").summary
    assert (summary["status"], summary["frames_seen"]) == ("ended", 52)
    assert sorted(hosts(site.cwd / "run", "learner")) == [*NODES]
    wait_for(lambda: not any(map(site.processes, NODES)))
