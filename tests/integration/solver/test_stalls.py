"""A run that holds up its solver says why, and does not do so for ever."""

import sys
import time
from pathlib import Path

import pytest

from tests.support.command_line import wait_until
from tests.support.solvers import WRITER, start_in, start_writer, write_config
from workflow.state.liveness import read_summary, run_status

pytestmark = pytest.mark.slow

CALLBACK = f"callbacks=[{{use: '{__name__}:stuck_tracker'}}]"


def stuck_tracker(model, samples, step):
    if step >= 15 and not Path("stuck").exists():
        Path("stuck").touch()
        while Path("hang").exists():
            time.sleep(0.1)
    return {"one": 1.0}


def wait_for_status(text, folder, run):
    wait_until(lambda: text in run_status(folder / "run", time.time()).why, run)


@pytest.mark.parametrize("inline", [True, False])
def test_a_stuck_callback_is_named_and_on_ray_replaced(tmp_path, inline):
    write_config(tmp_path)
    (tmp_path / "hang").touch()
    words = ["run", "run.yaml", "--out=run", CALLBACK, "learners.timeout_s=14"]
    words += ["--inline"] if inline else []
    with start_writer(tmp_path) as solver, start_in(tmp_path, "billow", *words) as run:
        wait_for_status("learner-0 has not finished 'run_callbacks' (for ", tmp_path, run)
        if inline:
            (tmp_path / "hang").unlink()
        assert run.wait(120) == 0, run.output()
        assert solver.wait(60) == 0
    assert read_summary(tmp_path / "run")["restarts"] == (0 if inline else 1)
    assert inline or "in stuck_tracker" in run.output()


def test_a_writer_that_deals_its_outputs_to_the_readers_is_named_and_freed(tmp_path):
    write_config(tmp_path)
    settings = {"StepDistributionMode": "RoundRobin", "RendezvousReaderCount": "2"}
    dealing = WRITER.replace('"state.sst"', f'"state.sst", engine_parameters={settings}')
    words = ["run", "run.yaml", "--out=run", "transforms.count=2", "transforms.timeout_s=14"]
    with (
        start_in(tmp_path, "solver", command=[sys.executable, "-c", dealing]) as solver,
        start_in(tmp_path, "billow", *words) as run,
    ):
        wait_for_status("StepDistributionMode=AllToAll", tmp_path, run)
        assert run.wait(120) == 3
        assert solver.wait(60) == 0, solver.output()
    assert "StepDistributionMode" in read_summary(tmp_path / "run")["reason"]
