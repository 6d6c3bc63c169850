"""The run of `billow init` on Ray. `.ci/versions` repeats it on the oldest versions."""

import pytest

import billow
from tests.support.command_line import started

pytestmark = [pytest.mark.medium, pytest.mark.no_forks]

SMALLER = (
    "source.ensemble.members=3",
    "source.producer.last_step=600",
    "learners.schedule.total_iters=30",
    "validation.evaluate_every=5",
)


def test_it_trains_replaces_a_learner_resumes_and_exports(tmp_path):
    def complete(*arguments):
        with started(tmp_path, *arguments, cwd=tmp_path) as process:
            assert process.wait() == 0, process.output()
        return process.output()

    (tmp_path / "my.yaml").write_text(complete("init"))
    kill = "faults=[{at_step: 5, actor: learner-1}]"
    output = complete("run", "my.yaml", *SMALLER, kill, "limits.max_steps=20", "--out=run")
    words = " ".join(output.split())
    assert "-> ADIOS2 SST ->" in words
    assert "3 learners -> rule mixed_trimmed_mean; on Ray" in words
    assert "as the config's `faults` orders" in words
    assert "stalled" not in words
    first = billow.load_run(tmp_path / "run").summary
    assert (first["training_steps"], first["restarts"], first["frames_lost"]) == (20, 1, 0)

    resumed = billow.resume(tmp_path / "run", "limits.max_steps=30", inline=True).summary
    unbroken = billow.run(
        tmp_path / "my.yaml", *SMALLER, "limits.max_steps=30", out=tmp_path / "inline", inline=True
    ).summary
    assert resumed["training_steps"] == 30
    assert resumed["weights_digest"] == unbroken["weights_digest"]
    assert resumed["loss_last"] < resumed["loss_first"]
    curve = billow.load_run(tmp_path / "inline").tables["learner/heldout_loss"]["value"]
    assert curve[-1] < 0.8 * curve[0]  # the page shows the model learning

    complete("export", "run", "--out=model.safetensors", "--allow-failing")
    weights = billow.load_model(tmp_path / "model.safetensors").network.parameters()
    assert all(values.isfinite().all() for values in weights)
