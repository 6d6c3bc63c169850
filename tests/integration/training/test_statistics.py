"""A model has the statistics of its last batch, and their means stay still unless they cannot."""

import numpy as np
import pytest

import billow

OUTPUTS = 60


def field(t, *, offset=0.0, growth=0.0, drift=0.0):
    wave = 0.3 * np.sin(t / 5) + np.sin(2 * np.pi * (np.arange(16) - t / 2) / 16)
    return offset + drift * t + wave * np.exp(growth * t)


def simulate(**settings):
    for t in range(OUTPUTS):
        yield {"u": field(t, **settings)}


def config(**settings):
    network = {"use": "learners.unet:UNet", "channels": 1, "dimensions": 1, "levels": 0}
    return {
        "source": {"producer": {"use": f"{__name__}:simulate", **settings}},
        "transforms": {
            "count": 1,
            "chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}],
        },
        "replay": {"batch_size": 2, "batches_per_sample": 1},
        "learners": {
            "count": 1,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": network | {"periodic": True},
                "predict_change": True,
                "loss": {"use": "learners.components.losses:RootMeanSquareError"},
            },
            "optimizer": {"use": "learners.optimizers:Soap", "lr": 0.08},
            "schedule": {"use": "learners.torch_optim:InverseSquareRoot"},
            "ema": 0.9,
        },
    }


def targets(count, **settings):
    """Return those of the first training samples. Every sixth output is held out."""
    times = [t for t in range(1, OUTPUTS) if t % 6 not in (3, 4)]
    return np.array([field(t, **settings) for t in times[:count]])


def result(run):
    model = billow.load_model(run.folder)
    prediction = model.predict({"input": field(20, growth=0.1)[None, None]})["target"]
    return run.summary["weights_digest"], run.summary["loss_last"], prediction.tolist()


@pytest.mark.medium
def test_reading_ahead_does_not_enter_the_model(tmp_path):
    runs = [
        billow.run(
            config(growth=0.1),
            *("limits.max_steps=20", f"replay.prefetch={ahead}"),
            inline=True,
            out=tmp_path / str(ahead),
        )
        for ahead in (1, 12)
    ]
    assert result(runs[0]) == result(runs[1])
    moments = billow.load_model(runs[1].folder).moments
    seen = targets(20, growth=0.1)
    assert moments["samples"] == 20
    assert moments["target/m2"] / moments["target/count"] == pytest.approx([seen.var()])
    assert moments["target/mean"] == pytest.approx([seen[0].mean()])
    assert abs(seen.mean() - seen[0].mean()) > 0.05 * seen.std()


@pytest.mark.medium
def test_a_resumed_run_has_the_statistics_of_the_unbroken_one(tmp_path):
    settings = config(growth=0.1, drift=1.0)
    settings["replay"]["prefetch"] = 6
    whole = billow.run(settings, "limits.max_steps=14", inline=True, out=tmp_path / "whole")
    billow.run(settings, "limits.max_steps=11", inline=True, out=tmp_path / "run")
    resumed = billow.resume(tmp_path / "run", "limits.max_steps=14", inline=True)
    assert result(resumed) == result(whole)
    rates = 0.08 / np.sqrt(1 + np.arange(14) / 100)
    assert resumed.learner.lr.value == pytest.approx(rates)


@pytest.mark.medium
def test_ray_delivers_the_same_model_as_an_inline_run(tmp_path, ray_session):
    overrides = "limits.max_steps=25", "learners.count=2", "replay.batches_per_sample=2"
    inline, on_ray = (
        billow.run(config(growth=0.1), *overrides, inline=inline, out=tmp_path / str(inline))
        for inline in (True, False)
    )
    assert on_ray.summary["weights_agree"]
    assert result(on_ray) == result(inline)


@pytest.mark.medium
def test_a_mean_follows_data_that_leaves_it_behind(tmp_path):
    run = billow.run(config(drift=1.0), inline=True, out=tmp_path / "run")
    seen = targets(OUTPUTS, drift=1.0)
    mean = billow.load_model(run.folder).moments["target/mean"]
    assert mean == pytest.approx([seen.mean() - seen.std()])


@pytest.mark.medium
@pytest.mark.parametrize("settings", [{"offset": 1e7}, {"growth": np.log(1e6) / OUTPUTS}])
def test_a_large_offset_and_a_millionfold_growth_are_learned(tmp_path, settings):
    overrides = "replay.batches_per_sample=4", "limits.steps_after_end=100"
    run = billow.run(config(**settings), *overrides, inline=True, out=tmp_path / "run")
    start, truth = (field(t, **settings) for t in (56, 57))  # a held-out pair
    guess = billow.load_model(run.folder).predict({"input": start[None, None]})["target"]
    assert np.linalg.norm(guess - truth) < 0.3 * np.linalg.norm(start - truth)


def test_a_sharded_optimizer_refuses_soap():
    settings = config()
    learners = settings["learners"]
    del learners["ema"], learners["schedule"], learners["model"]["predict_change"]
    with pytest.raises(billow.ConfigError, match="does not support the optimizer Soap"):
        billow.check(settings, "reducer.sends=weights", "reducer.count=2")


@pytest.mark.medium
@pytest.mark.parametrize("keep_best", [False, True])
def test_a_step_limit_fixes_the_validation_samples(tmp_path, keep_best):
    settings = "limits.max_steps=17", "replay.prefetch=6", f"validation.keep_best={keep_best}"
    run = billow.run(config(), *settings, inline=True, out=tmp_path / "run")
    last = [t for t in range(1, OUTPUTS) if t % 6 not in (3, 4)][16]
    assert run.summary["held_out_samples"] == len(range(3, last, 6))
