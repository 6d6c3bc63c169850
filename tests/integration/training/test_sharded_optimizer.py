"""Reducers that take the optimizer's step: the weights are those of learners that take it."""

import json
import signal

import numpy as np
import pytest

from tests.support.programs.interrupted_run import strike
from workflow.commands.cli.app import main
from workflow.errors import ConfigError
from workflow.state.checkpoint import read_checkpoint, read_newest_valid

SHORT = "source.producer.last_step=30"
WEIGHTS = "reducer.sends=weights"


@pytest.mark.medium
@pytest.mark.parametrize("count", [1, 3])
def test_however_many_take_the_step_the_weights_are_the_same(run_small, reference_run, count):
    learners = ("learners.count=3", "learners.checkpoint_every=3", SHORT)
    own = reference_run(*learners)
    shared = run_small(*learners, WEIGHTS, f"reducer.count={count}", inline=True, name="shared")
    assert shared.summary["status"] == "ended", shared.explain()
    assert shared.summary["training_steps"] == own.summary["training_steps"] > 5
    assert shared.summary["weights_digest"] == own.summary["weights_digest"]
    one, other = (read_newest_valid(run.folder, read_checkpoint)[0] for run in (own, shared))
    assert one.keys() == other.keys()
    assert all(np.array_equal(one[name], other[name]) for name in one)  # moments, too


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize(
    "fault",
    ["actor: reducer-1", "actor: reducer-0, signal: STOP, duration_s: 4"],
    ids=["killed", "frozen"],
)
def test_a_lost_one_costs_no_step_and_no_bit(run_small, reference_run, fault):
    clean = reference_run("limits.max_steps=12")
    struck = run_small(
        WEIGHTS,
        "reducer.count=2",
        "limits.max_steps=12",
        f"faults=[{{at_step: 5, {fault}}}]",
        inline=False,
        name="struck",
    )
    assert struck.events("fault/inject")
    assert struck.summary["weights_digest"] == clean.summary["weights_digest"], struck.explain()
    assert struck.summary["updates_skipped"] == 0


@pytest.mark.medium
def test_machines_on_which_a_step_differs_have_equal_weights_and_vote(run_small):
    """As CPUs and GPUs: their gradients differ, and so would the weights after a step."""
    three = (
        "learners.count=3",
        "replay.micro_batches=1",
        "reducer.quorum=1",
        "reducer.redundancy=3",
        "reducer.tolerance=1e-4",
        "learners.use=tests.support.plugins.faulty_learners:Drifting",
        "limits.max_steps=9",
    )
    apart = run_small(*three, inline=True, name="apart")
    assert apart.summary["status"] == "failed"
    together = run_small(*three, WEIGHTS, inline=True, name="together")
    assert together.summary["training_steps"] == 9, together.explain()
    assert together.summary["weights_agree"]
    assert all(len(e["agreed"]) == 3 for e in together.events("vote/near"))


@pytest.mark.medium
@pytest.mark.parametrize("then", [WEIGHTS, "reducer.sends=update"])
def test_a_run_that_was_stopped_goes_on_with_the_moments_that_it_had(run_small, tmp_path, then):
    shared = (WEIGHTS, "reducer.count=2")
    whole = run_small(*shared, inline=True, name="whole")
    config, folder = tmp_path / "again.yaml", tmp_path / "stopped"
    config.write_text((whole.folder / "config.yaml").read_text())
    assert strike(config, folder, signal.SIGINT, step=13, inline=True).status == "stopped"
    assert main(["run", "--resume", str(folder), "--plain", "--inline", then]) == 0
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["weights_digest"] == whole.summary["weights_digest"]


def test_reducers_that_check_each_other_send_updates(run_small):
    with pytest.raises(ConfigError, match="cannot be combined with 'sends'"):
        run_small(WEIGHTS, "reducer.replicas=3", inline=True)
