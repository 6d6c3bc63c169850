"""Replay draws on beyond a checkpoint, and a resume from it is still exact."""

from dataclasses import replace

import pytest

from tests.simulation.schedules import CONFIG, Fault, Schedule, execute
from tests.support.runs import small_config
from workflow.driver.checkpoints import resume
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.state.checkpoint import checkpoint_path, list_checkpoints
from workflow.state.journal import read_journal

EVERY = 30
WORK = (
    "source.producer.last=33",
    "source.producer.count=8",  # more than replay holds, so that some are evicted unseen
    "replay.micro_batches=2",
    "replay.batches_per_sample=0.9",
    "replay.batch_size=1",
    "held_out.every=4",
    "held_out.evaluate_every=15",
    "transforms.normaliser={use: 'transforms.normalise:RunningNormaliser'}",
    f"learners.checkpoint_every={EVERY}",
    "learners.keep_checkpoints=9",
)
CALM = Schedule(0, "mean", WORK, ("learners.count=2",), (), 0.02, 1e-4, 2**10)


def values(events, name):
    return [(event["step"], event["value"]) for event in events if event["event"] == name]


def resumed(place):
    """Resume from the second checkpoint, which a failed server delays."""
    saved = resume.read(list_checkpoints(place / "run")[-2])
    folder = resume.prepare_folder(saved, place / "resumed")
    built = plan(small_config(place, *WORK, "learners.count=1", text=CONFIG))
    return Run(built, folder, inline=True, saved=saved).go(), [*read_journal(folder)]


def test_a_whole_block_follows_a_checkpoint_that_has_none_of_it(tmp_path):
    _, events = execute(CALM, tmp_path)
    lengths, curve = (dict(values(events, one)) for one in ("reduce/block", "learner/heldout_loss"))
    for step in (EVERY, 2 * EVERY):
        saved = resume.read(checkpoint_path(tmp_path / "run", step))
        assert lengths[step] >= 5
        assert [one["step"] for one in saved.rest.plain["feed"]["prepared"]] in ([], [step])
        assert saved.facts["held_out_loss"] == pytest.approx(curve[step])


@pytest.mark.parametrize(
    "faults",
    [
        (),
        (Fault(2 * EVERY - 15, 0.1, "shard-1", None),),
        tuple(Fault(2 * EVERY - 15, 0.1, f"learner-{i}", None) for i in range(2)),
    ],
    ids=["none", "server", "learners"],
)
def test_a_resume_ends_like_the_whole_run(tmp_path, faults):
    whole, events = execute(replace(CALM, faults=faults), tmp_path)
    assert whole["restarts"] == len(faults)
    assert any("evicted" in reason for reason in whole["ledger"]["reasons"])
    summary, continued = resumed(tmp_path)
    for key in ("weights_digest", "ledger", "loss_last", "iterations", "validation", "bytes"):
        assert summary[key] == whole[key], key
    for name in ("sample/insert", "stream/iteration"):
        assert values(continued, name) == values(events, name), name
