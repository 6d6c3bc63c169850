"""What is defined in one place reaches all who use it."""

import numpy as np
import pytest

import billow
from workflow.commands.cli.display.final_block import print_summary
from workflow.migrations.summaries import current_summary
from workflow.monitor.run_stats import WARNING, RunStats, WarningList
from workflow.monitor.wording import explain_metric
from workflow.scoring import field_scores
from workflow.state.journal import ACTORS

NETWORK = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
CONFIG = {
    "source": {"producer": {"use": f"{__name__}:waves"}},
    "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
    "replay": {"batch_size": 2, "batches_per_sample": 1},
    "learners": {
        "model": {"use": "learners.supervised:Supervised", "network": NETWORK},
        "optimizer": {"use": "torch.optim:SGD", "lr": 0.01},
    },
}
SHAPE = np.sin(np.arange(16.0))


def waves():
    for step in range(14):
        yield {"u": SHAPE + 0.5 * step}


@pytest.mark.medium
def test_a_new_score_is_one_entry(tmp_path, capsys, request):
    score = field_scores.FieldScore("MAE", "an error", lambda truth, guess: truth.crps(guess[None]))
    field_scores.FIELD_SCORES.append(score)
    request.addfinalizer(field_scores.FIELD_SCORES.pop)
    run = billow.run(CONFIG, out=tmp_path / "run", inline=True)
    found = run.summary["other_scores"][-1]
    expected = np.abs(SHAPE - SHAPE.mean()).mean() / SHAPE.std()
    assert found["baselines"]["mean"] == pytest.approx(expected, rel=1e-4)
    assert billow.evaluate(run)["one_step"]["model MAE"] == pytest.approx(found["value"], rel=1e-4)
    print_summary(run.summary, run.folder)
    assert "MAE of target" in capsys.readouterr().out
    assert explain_metric(found["metric"]) == "MAE is an error."


@pytest.mark.parametrize("actor", ACTORS)
def test_the_monitor_counts_the_restart_of_any_actor(actor):
    stats = RunStats()
    stats.add({"t": 0.0, "source": "run", "event": f"{ACTORS[actor]}/lost", "node": "a"})
    assert stats.restarts == 1


def test_only_older_runs_are_judged_by_their_words():
    summary = {"reason": "NodeLost: gone"}
    assert [current_summary(summary | more)["kind"] for more in ({}, {"kind": ""})] == [
        "NodeLost",
        "",
    ]
    event = {"t": 0.0, "event": WARNING, "why": "shard-0 was lost: gone"}
    for stored, kind in ({}, "lost shard-0"), ({"kind": ""}, ""):
        warnings = WarningList()
        warnings.add(event | stored)
        assert [warning.kind for warning in warnings.kinds.values()] == [kind]
