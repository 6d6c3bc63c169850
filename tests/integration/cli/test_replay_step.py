"""`billow replay-step`: a logged step gives the same weights again, whoever had died in the run."""

import json

import pytest

from workflow.commands.cli.app import main
from workflow.errors import NodeLost

SHORT = "source.producer.last_step=40"
SPARSE = (
    "reducer.compression={use: 'learners.reducers.compression:HardThreshold', density: 0.1, "
    "refresh: 5}"
)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("rule", ["mean", "median"])
def test_a_step_of_a_run_on_ray_that_lost_a_learner_comes_out_the_same(
    run_small, reference_run, capsys, rule
):
    """One before the first checkpoint and one after it.

    With the mean another learner makes the offers of the killed one, with the median none does.
    """
    kill = "faults=[{at_step: 4, actor: learner-1}]"
    common = (SHORT, f"reducer.rule={rule}", "learners.checkpoint_every=8")
    run = run_small(*common, kill, inline=False)
    used = [len(event["used"]) for event in run.events("reduce/update")]
    struck = next(e["step"] for e in run.events("learner/lost"))
    if rule == "mean":
        clean = reference_run(SHORT)
        assert clean.summary["weights_digest"] == run.summary["weights_digest"]
        assert {e["instead_of"] for e in run.events("learner/loss") if "instead_of" in e} == {
            "learner-1"
        }
    assert set(used) == ({2} if rule == "mean" else {1, 2}), run.explain()
    for step, source in ((struck + 1, "the beginning"), (len(used) - 1, "step-0000")):
        assert main(["replay-step", str(run.folder), str(step)]) == 0
        said = capsys.readouterr().out
        assert source in said
        assert "the weights match the journal" in said


@pytest.mark.medium
@pytest.mark.parametrize(
    "how",
    [
        ("learners.count=1", "learners.max_restarts=3"),  # goes back to the checkpoint
        ("learners.count=1", "reducer.sends=weights"),  # does not: reducers have the weights
        ("learners.count=4", "reducer.count=2", SPARSE),
    ],
)
def test_a_step_after_a_learner_was_lost_in_between_comes_out_the_same(run_small, capsys, how):
    def lose(run):
        run.checkpointer.wait()  # checkpoint 4 is complete before the loss
        if run.training.steps == 5 and run.learners.members["learner-0"].active and not lost:
            lost.append(run.learners.members["learner-0"].node)
            run.learners.lose(lost[0], NodeLost("taken away by the test"))

    lost = []
    run = run_small(SHORT, *how, "learners.checkpoint_every=4", inline=True, on_turn=lose)
    assert lost
    back = [4] if "learners.max_restarts=3" in how else []
    assert [e["step"] for e in run.events("learner/rewound")] == back
    for step in (6, run.summary["training_steps"] - 1):
        assert main(["replay-step", str(run.folder), str(step)]) == 0, capsys.readouterr().out


@pytest.mark.medium
def test_a_step_with_a_liar_that_remembers_comes_out_the_same(run_small):
    old = "learners.attacks={1: {use: 'learners.attacks:OldGradient', age: 5}}"
    run = run_small(SHORT, "learners.count=3", "learners.checkpoint_every=8", old, inline=True)
    assert main(["replay-step", str(run.folder), "10"]) == 0


@pytest.mark.medium
def test_a_step_with_a_part_that_too_few_made_comes_out_the_same(run_small):
    """Which part that was stands in the journal: here its makers are honest the second time."""
    run = run_small(
        "learners.count=3",
        "replay.micro_batches=3",
        "reducer.redundancy=3",
        "limits.max_steps=2",
        "reducer.timeout_s=0.5",
        "learners.timeout_s=0.5",
        "learners.use=tests.support.plugins.faulty_learners:Absent",
        inline=True,
    )
    assert [e["unverified"] for e in run.events("reduce/update")] == [["part-0"]] * 2
    config = run.folder / "config.yaml"
    config.write_text(
        config.read_text().replace(
            "tests.support.plugins.faulty_learners:Absent", "learners.learner:TorchLearner"
        )
    )
    assert main(["replay-step", str(run.folder), "1"]) == 0


@pytest.mark.medium
def test_a_step_with_votes_is_taken_again_and_one_that_was_forged_in_the_journal_is_not_believed(
    run_small, capsys
):
    votes = "learners.count=3", "replay.micro_batches=2", "reducer.redundancy=3"
    lie = "learners.attacks={1: {use: 'learners.attacks:SignFlip'}}"
    run = run_small(*votes, lie, SHORT, inline=True)
    assert main(["replay-step", str(run.folder), "9"]) == 0
    journal = run.folder / "journal" / "run.jsonl"
    events = [json.loads(line) for line in journal.read_text().splitlines()]
    for event in events:
        if event["event"] == "weights/digest" and event["step"] == 7:
            event["value"] = "0" * 32
    journal.write_text("".join(json.dumps(event) + "\n" for event in events))
    assert main(["replay-step", str(run.folder), "9"]) == 3
    assert "the first step that differs is 7" in capsys.readouterr().out
    assert main(["replay-step", str(run.folder), "900"]) == 2
    assert "Step 900 is not in the journal of" in capsys.readouterr().err
    for event in events:
        if event["event"] == "vote/deal" and event["step"] == 5:
            event["groups"][0].reverse()
    journal.write_text("".join(json.dumps(event) + "\n" for event in events))
    assert main(["replay-step", str(run.folder), "6"]) == 3
    assert "step 5: the micro-batch assignment does not match the seed" in capsys.readouterr().out


@pytest.mark.medium
def test_a_step_within_a_block_gets_its_own_digest(run_small, reference_run, capsys):
    run = run_small("limits.max_steps=12", inline=True)
    step = next(block["step"] for block in run.events("reduce/block") if block["value"] > 1)
    digest = reference_run(f"limits.max_steps={step + 1}").summary["weights_digest"]
    assert main(["replay-step", str(run.folder), str(step)]) == 0
    assert f"weights after step {step}: {digest}" in capsys.readouterr().out
