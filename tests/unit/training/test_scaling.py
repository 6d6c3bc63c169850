"""`billow scale` changes who computes, and no bit of the result."""

import pytest

from tests.support.blocks import use_long_blocks
from workflow.commands.cli.app import main
from workflow.driver import scaling

SHORT = ("limits.max_steps=16", "replay.batches_per_sample=8", "learners.checkpoint_every=4")
MEAN = ("learners.count=3",)
VOTES = ("learners.count=4", "reducer.redundancy=3", "replay.micro_batches=2")


@pytest.mark.medium
@pytest.mark.parametrize("peers", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("settings", "least"), [(MEAN, 1), (VOTES, 3)], ids=["mean", "votes"])
def test_shrinking_and_growing(run_small, reference_run, monkeypatch, peers, settings, least):
    expected = reference_run(*SHORT, *settings).summary["weights_digest"]
    monkeypatch.setattr(scaling, "POLL_S", 0)
    if peers:
        use_long_blocks(monkeypatch)
    requests = [(4, least - 1, 2), (4, least, 0), (8, 5, 0)]

    def scale(run):
        while requests and run.training.steps >= requests[0][0]:
            _, learners, code = requests.pop(0)
            assert main(["scale", str(run.folder), f"--learners={learners}"]) == code
        while any(m.starting for m in run.learners.members.values()):  # or the run might end first
            run.dispatcher.turn(0.1)

    run = run_small(*SHORT, *settings, inline=True, on_turn=scale)
    assert run.summary["weights_digest"] == expected, run.explain()
    assert (run.summary["learners_alive"], run.summary["restarts"]) == (5, 0)
    assert run.summary["weights_agree"]
    assert not run.events("reduce/rolled_back")
    assert len({e["learner"] for e in run.events("learner/loss") if e["step"] == 6}) == least
    assert main(["scale", str(run.folder), "--learners=4"]) == 2
