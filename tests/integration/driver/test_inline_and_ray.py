"""The same graph in one thread and on Ray gives the same numbers."""

import numpy as np
import pytest
from safetensors.numpy import load_file

pytestmark = pytest.mark.usefixtures("ray_session")


def weights(finished):
    newest = max((finished.folder / "checkpoints").iterdir())
    return load_file(newest / "weights.safetensors")


def trained_rows(finished):
    """(learner, part, loss) of every step: equal only if samples, order and weights are equal."""
    return [
        (e["step"], e["learner"], e["part"], e["value"]) for e in finished.events("learner/loss")
    ]


@pytest.mark.medium
def test_inline_and_ray_end_with_the_same_weights(run_small):
    inline = run_small(inline=True, name="inline")
    on_ray = run_small(inline=False, name="ray")
    assert inline.summary["status"] == "ended", inline.explain()
    assert on_ray.summary["status"] == "ended", on_ray.explain()
    assert inline.summary["training_steps"] > 40
    in_blocks = sum(e["value"] for e in on_ray.events("reduce/block"))
    assert in_blocks == on_ray.summary["training_steps"]
    assert sorted(trained_rows(inline)) == sorted(trained_rows(on_ray))
    assert inline.summary["weights_digest"] == on_ray.summary["weights_digest"]
    one, other = weights(inline), weights(on_ray)
    assert one.keys() == other.keys()
    assert all(np.array_equal(one[name], other[name]) for name in one)
    for name in ("samples", "held_out_samples", "loss_first", "loss_last"):
        assert inline.summary[name] == on_ray.summary[name]


@pytest.mark.slow
def test_a_single_reader_that_takes_iterations_unasked_gives_the_same_weights(run_light):
    overrides = ("transforms.count=1", "source.producer.last_step=40")
    inline = run_light(*overrides, inline=True, name="inline")
    on_ray = run_light(*overrides, "transforms.prefetch=16", inline=False, name="ray")
    assert on_ray.summary["status"] == "ended", on_ray.explain()
    assert on_ray.summary["ledger_closed"], on_ray.summary["ledger"]["open"]
    assert sorted(trained_rows(inline)) == sorted(trained_rows(on_ray))
    assert inline.summary["weights_digest"] == on_ray.summary["weights_digest"]
    for name in ("samples", "held_out_samples", "loss_first", "loss_last"):
        assert inline.summary[name] == on_ray.summary[name]


@pytest.mark.slow
def test_losses_come_back_to_replay_at_the_same_step_on_ray(run_small):
    overrides = (
        "source.producer.last_step=40",
        "replay.reservoir=3",
        "replay.keep=Everyone",
        "replay.draw=ByLoss",
        "replay.evict=ByLoss",
    )
    inline = run_small(*overrides, inline=True, name="inline")
    on_ray = run_small(*overrides, "replay.memory_mb=0.005", inline=False, name="ray")
    assert on_ray.summary["status"] == "ended", on_ray.explain()
    assert sorted(trained_rows(inline)) == sorted(trained_rows(on_ray))
    assert inline.summary["weights_digest"] == on_ray.summary["weights_digest"]


@pytest.mark.slow
def test_a_run_on_ray_over_sst_closes_its_ledger_and_learns(run_small):
    """Of each box it has only what it learns from sent: 64 electrons, in 8 ranges."""
    finished = run_small(
        "source.producer.last_step=120",
        "transforms.chain.0.ranges=8",
        "transforms.chain.0.by=uniform",  # drawing by weight also reads all weights
        "transforms.plasma_preview=false",
        inline=False,
    )
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert summary["stream_state"] == "ended"
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert summary["frames_produced"] == summary["frames_seen"] == 2 * 56
    assert summary["frames_lost"] == 0
    read = 112 * 64 * 7  # numbers: momentum, that of the step before, weighting
    assert summary["bytes"]["read"] == 4 * read < 0.03 * summary["bytes"]["offered"]
    assert summary["weights_agree"]
    assert summary["learners_alive"] == 2
    assert summary["loss_last"] < 0.8 * summary["loss_first"]
    assert {"driver", "learner", "transform", "shard", "producer", "rank"} == set(
        summary["peak_memory_bytes"]
    )
    for name in ("config.yaml", "manifest.json", "summary.json", "journal", "checkpoints"):
        assert (finished.folder / name).exists()


@pytest.mark.slow
def test_a_stop_that_is_asked_for_ends_between_steps_with_a_checkpoint(run_light):
    finished = run_light("limits.max_steps=20", inline=False)
    summary = finished.summary
    assert summary["status"] == "stopped"
    assert summary["training_steps"] == 20
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert (finished.folder / "checkpoints" / "step-000020").is_dir()
