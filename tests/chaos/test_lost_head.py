"""Ray's head dies under a run: the run ends in words, and can be taken up again.

Symptom elsewhere: the job stays "running" for ever, or ends a minute later in the middle of a line.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import billow
from tests.support.runs import SMALL, with_numpy_learner
from workflow.driver.checkpoints import resume
from workflow.state.journal import read_journal

pytestmark = pytest.mark.slow

ENDS_S = 90  # five looks at the head, a second apart, and what it takes to end Ray without one


def children(parent, name):
    """Processes of that name which a process started."""
    found = []
    for place in Path("/proc").glob("[0-9]*/stat"):
        try:
            known, _, rest = place.read_text().partition("(")[2].rpartition(")")
        except OSError:
            continue  # it has just ended
        if known == name and int(rest.split()[1]) == parent:
            found.append(int(place.parent.name))
    return found


def test_a_run_whose_ray_loses_its_head_says_so_and_can_be_resumed(tmp_path):
    (tmp_path / "small.yaml").write_text(with_numpy_learner(SMALL))
    folder = tmp_path / "runs" / "small"
    longer = ["source.producer.last_step=4000", "learners.checkpoint_every=5"]
    program = Path(sys.executable).with_name("billow")
    command = [program, "run", tmp_path / "small.yaml", "--plain", "--out", folder, *longer]
    run = subprocess.Popen([*map(str, command)], stdout=subprocess.PIPE, text=True)
    while not list((folder / "checkpoints").glob("step-*")):
        assert run.poll() is None, run.communicate()[0]
        time.sleep(0.1)
    (head,) = children(run.pid, "gcs_server")
    os.kill(head, signal.SIGKILL)
    said, _ = run.communicate(timeout=ENDS_S)
    assert run.returncode == 3, said
    assert "Ray's head" in said
    assert billow.load_run(folder).state == "failed"
    assert list(read_journal(folder))[-1]["event"] == "run/end"
    assert resume.find(folder).facts["step"] >= 5
