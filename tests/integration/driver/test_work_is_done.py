"""A run that exits with 0 has taken every step, on every micro-batch, and lost none silently."""

import numpy as np
import pytest

import billow
from tests.support.blocks import use_long_blocks
from tests.support.runs import use_single_steps
from workflow.errors import NodeLost
from workflow.state.journal import read_journal
from workflow.training import step_history
from workflow.training.replay.batch_scheduler import BatchScheduler

SHORT = "limits.max_steps=14", "replay.batches_per_sample=8"


def steps_of(finished, name="reduce/update"):
    return [event["step"] for event in finished.events(name)]


# ---------------------------------------------------------------- the steps that are due


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_large_batches_take_the_same_steps_on_ray(tmp_path):
    field = np.random.default_rng(0).normal(size=(4, 256, 256)).astype("float32")
    with billow.Writer(tmp_path / "data.bp5") as writer:
        for step in range(40):
            writer.write(step, dict(zip("abcd", np.roll(field, step, -1), strict=True)))
    config = {
        "source": {"contact": str(tmp_path / "data.bp5")},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": [*"abcd"]}]},
        "replay": {"batch_size": 16, "batches_per_sample": 0.5},
        "learners": {
            "optimizer": {"use": "torch.optim:AdamW"},
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": "torch.nn:PReLU"},
            },
        },
        "limits": {"steps_after_end": 12},
    }
    inline, ray = (
        billow.run(config, out=tmp_path / str(i), inline=i).summary for i in (True, False)
    )
    assert ray["training_steps"] == inline["training_steps"] > 12
    assert ray["weights_digest"] == inline["weights_digest"]


@pytest.mark.medium
def test_a_run_that_ends_early_fails(run_light, monkeypatch):
    monkeypatch.setattr(BatchScheduler, "idle", lambda feed: feed.pacing.after_end in (0, 30))
    summary = run_light("limits.steps_after_end=30", inline=True).summary
    assert summary["status"] == "failed"
    assert f"The run took {summary['training_steps']} training steps, but" in summary["reason"]


# ---------------------------------------------------------------- micro-batches


@pytest.mark.medium
@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize("learners", [1, 2, 4, 5])
def test_the_mean_counts_each_micro_batch_once(
    run_small, reference_run, monkeypatch, learners, blocks
):
    settings = *SHORT, "replay.micro_batches=3"
    expected = reference_run(*settings, "learners.count=3").summary
    if blocks:
        use_long_blocks(monkeypatch)
    else:
        use_single_steps(monkeypatch)
    finished = run_small(*settings, f"learners.count={learners}", inline=True)
    assert finished.summary["weights_digest"] == expected["weights_digest"], finished.explain()
    assert finished.summary["ledger"]["drawn"] == 14 * 3 * 4
    assert any(e["value"] > 1 for e in finished.events("reduce/block")) == blocks


def test_a_robust_rule_warns_of_micro_batches_that_it_leaves_out(run_light, caplog):
    settings = "learners.count=3", "replay.micro_batches=4", "reducer.rule=median"
    summary = run_light(*SHORT, *settings, inline=True).summary
    assert "uses only 3 of its 4 micro-batches" in caplog.text
    assert summary["ledger"]["drawn"] == 14 * 3 * 4


# ---------------------------------------------------------------- the loss of all learners


def kill_all(*, at_step, between_steps=True, then=lambda run: None):
    def on_turn(run):
        run.checkpointer.wait()
        due = run.training.steps >= at_step and run.training.between_steps() == between_steps
        if due and not run.restarts.count:
            for member in run.learners.able():
                run.learners.lose(member.node, NodeLost("killed by a test"))
        elif run.restarts.count:
            then(run)

    return on_turn


@pytest.mark.parametrize(
    ("settings", "between_steps"),
    [
        ((), True),
        ((), False),
        (("learners.count=3", "reducer.redundancy=3"), True),
        (("learners.count=3", "reducer.redundancy=3"), False),
        (("reducer.count=2",), False),
    ],
)
@pytest.mark.slow
def test_lost_steps_are_taken_again(run_small, reference_run, settings, between_steps):
    settings = *SHORT, *settings, "learners.checkpoint_every=6"
    clean = reference_run(*settings).summary
    on_turn = kill_all(at_step=10, between_steps=between_steps)
    finished = run_small(*settings, inline=True, on_turn=on_turn)
    summary = finished.summary
    assert summary["steps_lost"] in (4, 5), finished.explain()
    assert summary["steps_redrawn"] == 0
    for key in ("status", "weights_digest", "training_steps", "updates_skipped"):
        assert summary[key] == clean[key]
    for key in ("drawn", "replayed", "trained"):
        assert summary["ledger"][key] == clean["ledger"][key]
    assert steps_of(finished) == [*range(14)]
    everything = read_journal(finished.folder, undone=True)
    assert sum(e["event"] == "reduce/update" for e in everything) == 14 + summary["steps_lost"]


@pytest.mark.medium
def test_the_last_steps_are_taken_again_too(run_small, reference_run):
    finished = run_small(*SHORT, inline=True, on_turn=kill_all(at_step=14))
    assert finished.summary["steps_lost"] == 14
    assert finished.summary["weights_digest"] == reference_run(*SHORT).summary["weights_digest"]


@pytest.mark.medium
def test_batches_too_large_to_keep_are_drawn_anew(run_light, monkeypatch):
    monkeypatch.setattr(step_history, "MIN_STEP_BYTES", 2**40)
    small_buffer = "replay={recent: 2, reservoir: 2, batch_size: 2, batches_per_sample: 2}"
    clean = run_light(small_buffer, inline=True, name="clean").summary
    summary = run_light(small_buffer, inline=True, on_turn=kill_all(at_step=30)).summary
    assert (summary["status"], summary["steps_lost"], summary["steps_redrawn"]) == ("ended", 30, 30)
    assert summary["training_steps"] == clean["training_steps"]
    assert summary["ledger"]["drawn"] == clean["ledger"]["drawn"]
    lost = summary["ledger"]["reasons"]["untrained: run: its updates were lost with the learners"]
    assert 0 < clean["ledger"]["trained"] - summary["ledger"]["trained"] <= lost


@pytest.mark.medium
@pytest.mark.parametrize("kept", [True, False])
def test_a_run_can_be_resumed_while_it_repeats_steps(run_light, monkeypatch, kept):
    def stop(run):
        if run.training.lost and run.training.steps == 3:
            run.ask_to_stop()

    if not kept:
        monkeypatch.setattr(step_history, "MIN_STEP_BYTES", 2**40)
    whole = run_light(inline=True, name="whole", on_turn=kill_all(at_step=20)).summary
    stopped = run_light(inline=True, on_turn=kill_all(at_step=20, then=stop))
    assert stopped.summary["training_steps"] < 20
    resumed = billow.resume(stopped.folder, inline=True).summary
    for key in ("status", "weights_digest", "training_steps", "steps_lost", "ledger_closed"):
        assert resumed[key] == whole[key]
