"""Unrolled, masked and forced surrogates from training to evaluation, export and inference."""

import json
import pickle
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import billow
from learners.deploy.safetensors_file import export
from tests.integration.inference.cases import infer
from tests.support.sources.waves import wave
from workflow.commands.cli.app import main
from workflow.state.checkpoint import list_checkpoints, read_checkpoint

ROOT = Path(__file__).parents[3]
FIELDS = "transforms.fields"
NEXT = {"use": f"{FIELDS}:NextStep", "records": ["u"]}
HEATING = {"use": f"{FIELDS}:Parameters", "names": ["heating"], "append_to": "input"}
UNET = {"use": "learners.unet:UNet", "channels": 1, "dimensions": 1, "width": 2, "levels": 1}


class Exact(nn.Module):
    """The update rule of `forced`."""

    def __init__(self):
        super().__init__()
        self.idle = nn.Parameter(torch.zeros(()))

    def forward(self, x):
        return 0.9 * x[:, :1].roll(1, -1) + x[:, 1:2] * x[:, 2:] + 0 * self.idle


class Resampler(nn.Conv1d):
    def forward(self, x):
        coarse = nn.functional.interpolate(super().forward(x), size=26)
        return nn.functional.interpolate(coarse, size=x.shape[-1])


def mirror(arrays, rng):
    return {name: arrays[name][..., ::-1] for name in ("input", "target") if rng.random() < 2}


def jitter(arrays):
    return {"input": arrays["input"] + np.random.normal()}


def fill(arrays):
    return {"u": np.nan_to_num(arrays["u"])}


def coast(arrays):
    return {"u": np.where(np.arange(len(arrays["u"])) < 2, np.nan, arrays["u"])}


def write(path, fields, **options):
    with billow.Writer(path, **options) as writer:
        for step, u in enumerate(fields):
            writer.write(step, {"u": u})
    return Path(path)


def sea(outputs=30, cells=32, start=0):
    """A sound wave on the air's pressure, beside land that holds a fill value."""
    land = np.arange(cells) < cells // 8
    return [np.where(land, -9999, 101325 + 0.02 * wave(start + i, cells)) for i in range(outputs)]


def forced(path, phase=0.0, outputs=30):
    u, depth, truth = wave(phase), 1 + wave(3) ** 2, []
    heating = 0.1 * np.sin(np.arange(outputs) + phase)
    with billow.Writer(path) as writer:
        for step in range(outputs):
            truth.append(u := 0.9 * np.roll(u, 1) + depth * heating[step])
            static = {} if step else {"depth": depth}
            writer.write(step, {"u": u, **static}, parameters={"heating": heating[step]})
    return np.array(truth), depth, heating


def config(chain, source="train.bp5", network=UNET, **model):
    return {
        "seed": 1,
        "source": {"contact": source} if isinstance(source, str) else source,
        "transforms": {"chain": chain, "count": 1},
        "replay": {"batches_per_sample": 1},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network, **model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.02},
        },
    }


def everything():
    """An ensemble that uses all training options, and stops early."""
    source = {"producer": {"use": "tests.support.sources.waves:Waves"}, "ensemble": {"members": 6}}
    chain = [{**NEXT, "unroll": 2, "validation_unroll": 4}]
    settings = config(chain, source, noise=0.01, predict_change=True)
    settings["learners"] |= {"ema": 0.5, "checkpoint_every": 5, "keep_checkpoints": 1}
    settings["learners"]["optimizer"]["lr"] = 0.1
    return settings | {
        "validation": {"every": 3, "patience": 2},
        "limits": {"steps_after_end": 200},
    }


def train(settings, *overrides, out="run", inline=True):
    return billow.run(settings, *overrides, out=out, inline=inline).summary


def scores(*options, out="scores"):
    assert main(["evaluate", "run", "--plain", "--out", out, *options]) == 0
    return json.loads(Path(out, "vrmse.json").read_text())


def exported(run="run"):
    export(Path(run), Path(f"{run}.safetensors"))
    return billow.load_model(f"{run}.safetensors", trust="tests")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


@pytest.mark.medium
@pytest.mark.parametrize("unroll", [1, 3])
def test_an_exact_model_has_no_error_under_forcing(unroll):
    forced("train.bp5")
    chain = [{**NEXT, "given": ["depth"], "unroll": unroll}, HEATING]
    settings = config(chain, network={"use": f"{__name__}:Exact"})
    assert train(settings, "transforms.normaliser=null")["loss_last"] < 1e-12
    assert max(step["model"] for step in scores()["steps"].values()) < 1e-5
    forced("a.bp5", 1.0, 9)
    truth, depth, heating = forced("b.bp5", 2.0, 12)
    both = scores("--on", "a.bp5", "--on", "b.bp5", out="both")
    assert (both["samples"], both["simulations"], both["steps"]["8"]["samples"]) == (19, 2, 2)
    assert both["rollout"]["model"] < 1e-5
    inputs = {"given": depth[None, None], "parameters": {"heating": heating[None, 1:]}}
    rollout = exported().rollout(truth[None, :1], 11, **inputs)
    np.testing.assert_allclose(rollout[0, :, 0], truth[1:], atol=1e-5)
    last = infer("run", "b.bp5", Path("out.bp5"))[-1]
    np.testing.assert_allclose(last["prediction/target"][0, 0], truth[-1], atol=1e-5)
    assert "forecast/target" not in last  # the next heating is unknown


@pytest.mark.medium
def test_a_small_wave_beside_land_is_learned_and_predicted():
    write("train.bp5", sea())
    summary = train(
        config([{**NEXT, "unroll": 2}], predict_change=True), "limits.steps_after_end=40"
    )
    assert summary["baselines"]["value"] < 0.4 * summary["baselines"]["baselines"]["persistence"]
    truth = np.array(sea(6, start=0.5))
    found = scores("--on", str(write("test.bp5", truth)))
    assert found["rollout"]["model"] < 0.5 * found["rollout"]["persistence"]
    rollout = exported().rollout(truth[None, :1], 2)[0, :, 0]
    np.testing.assert_allclose(rollout, np.where(truth < 0, np.nan, truth)[1:3], rtol=0, atol=0.008)
    steps = infer("run", "test.bp5", Path("out.bp5"))
    np.testing.assert_allclose(steps[0]["forecast/target"][0, 0], rollout[0], rtol=1e-12)
    assert max(step["anomaly"][0] for step in steps[1:]) < 0.3


@pytest.mark.medium
def test_a_rollout_takes_land_as_the_named_fill_value_or_as_a_mask():
    land = np.arange(32) < 4
    write("train.bp5", [np.where(land, 0, wave(i)) for i in range(9)])
    train(config([{"use": f"{FIELDS}:Mask", "fill_value": 0}, NEXT]))
    model = exported()
    expected = model.rollout(np.where(land, np.nan, wave(0))[None, None], 2)
    assert np.isnan(expected).sum() == 8
    for state in (np.where(land, 0, wave(0)), np.ma.array(wave(0), mask=land)):
        np.testing.assert_equal(model.rollout(state[None, None], 2), expected)


@pytest.mark.medium
def test_the_fill_value_of_a_state_at_rest_is_no_anomaly():
    write("train.bp5", [np.where(np.arange(32) < 4, 1e20, min(i, 1) * wave(i)) for i in range(9)])
    train(config([NEXT]))
    assert max(step["anomaly"][0] for step in infer("run", "train.bp5", Path("out.bp5"))[1:]) < 2


def test_a_mask_that_a_transform_makes_is_known_to_the_export():
    write("train.bp5", [wave(i) for i in range(9)])
    train(config([{"use": f"{FIELDS}:Coarsen", "factor": 2}, {"use": f"{__name__}:coast"}, NEXT]))
    state = coast({"u": wave(0, 16)})["u"][None, None]
    np.testing.assert_equal(np.isnan(exported().rollout(state, 1)[0]), np.isnan(state))


@pytest.mark.medium
def test_the_times_of_an_adaptive_step_are_never_guessed(caplog):
    times_s, u, truth = np.cumsum(0.01 + 0.05 * np.sin(np.arange(20)) ** 2), wave(0), []
    with billow.Writer("train.bp5") as writer:
        for step, time_s in enumerate(times_s):
            truth.append(u := 0.9 * np.roll(u, 1) + wave(3) * time_s)
            writer.write(step, {"u": u, "depth": wave(3)}, time=time_s)
    chain = [
        {**NEXT, "given": ["depth"], "tolerance": None},
        {**HEATING, "names": [], "time": True},
    ]
    train(config(chain, network={"use": f"{__name__}:Exact"}), "transforms.normaliser=null")
    assert scores()["rollout"] is None
    model, state = exported(), truth[0][None, None]
    inputs = {"given": wave(3)[None, None], "time_s": times_s[None, 1:5]}
    rollout = model.rollout(state, 4, **inputs, parameters={"heating": 1})
    np.testing.assert_allclose(rollout[0, :, 0], truth[1:5], atol=1e-5)
    assert "does not take the parameters ['heating']" in caplog.text
    for wrong, message in [
        ({"time_s": times_s[0]}, "at the end of each step"),
        ({"given": np.ones((1, 2, 32))}, "takes 3 channels"),
        ({"given": np.ones((1, 1, 16))}, "state's grid"),
        ({"given": np.ones((1, 1, 32), complex)}, "is complex"),
    ]:
        with pytest.raises(billow.DataError, match=message):
            model.rollout(state, 4, **inputs | wrong)


@pytest.mark.medium
def test_other_quantities_and_time_steps_are_refused(capsys):
    def series(path, names="xy", **options):
        fields = [dict.fromkeys(names, wave(i)) for i in range(8)]
        return str(write(path, fields, **{"units": {"u": "m/s"}} | options))

    train(config([NEXT], series("train.bp5"), {**UNET, "channels": 2}))
    for path, words in [
        (series("flux.bp5", units={"u": "kg/m^2/s"}), "unit m^-2 kg s^-1"),
        (series("turned.bp5", "xz"), "components ['u/x', 'u/z']"),
        (series("slow.bp5", dt=3.0), "these outputs are 3 s"),
        (series("fine.bp5", spacing=0.5), "grid spacing is 0.5 m in x"),
    ]:
        for command in ("evaluate", "infer") if path.startswith("f") else ("evaluate",):
            assert main([command, "run", "--on", path, "--out", "out.bp5"]) == 2
            assert words in capsys.readouterr().err


@pytest.mark.medium
def test_inference_fills_nan_as_the_run_did_and_draws_nothing_at_random(caplog):
    fields = [np.where(np.arange(32) < 4, np.nan, wave(i)) for i in range(9)]
    write("train.bp5", fields)
    first, *others = ({"use": f"{__name__}:{name}"} for name in ("fill", "mirror", "jitter"))
    train(config([first, NEXT, *others]))
    steps = infer("run", "train.bp5", Path("out.bp5"))
    direct = exported().predict({"input": np.nan_to_num(fields)[:-1, None]})["target"]
    np.testing.assert_allclose([s["prediction/target"][0] for s in steps[1:]], direct, atol=1e-5)
    assert not np.isinf([step["anomaly"] for step in steps]).any()
    assert "jitter is random, so it is left out" in caplog.text


@pytest.mark.medium
def test_fine_tuning_can_keep_the_statistics():
    write("train.bp5", [wave(i) for i in range(9)])
    write("warm.bp5", [5 + wave(i) for i in range(9)])
    train(config([NEXT]))
    before = exported().moments
    train(config([NEXT], "warm.bp5", init_from="run.safetensors", keep_statistics=True), out="new")
    np.testing.assert_equal(exported("new").moments, before)


@pytest.mark.medium
def test_early_stopping_keeps_the_best_average_also_when_resumed(capsys):
    whole = train(everything(), out="whole")
    best = whole["best"]
    assert (whole["training_steps"], best["stale"]) == (best["step"] + 10, 2)
    train(everything(), "limits.max_steps=7")
    billow.resume("run", f"limits.max_steps={best['step'] + 5}", inline=True)
    resumed = billow.resume("run", "limits.max_steps=null", inline=True).summary
    assert (resumed["best"], resumed["weights_digest"]) == (best, whole["weights_digest"])
    _, kept = list_checkpoints(Path("run"))
    state, _, facts = read_checkpoint(kept)
    model = exported()
    assert model.about["step"] == facts["step"] == best["step"]
    np.testing.assert_equal(
        model.network.last.weight.detach().numpy(), state["average/last.weight"]
    )
    Path("test.yaml").write_text(json.dumps(everything() | {"seed": 2}))
    found = scores("--on", "test.yaml")
    assert (found["samples"], found["simulations"]) == (54, 6)
    assert f"training step {best['step']}," in capsys.readouterr().out


@pytest.mark.parametrize(
    ("model", "overrides", "message"),
    [
        ({"pushforward": True}, (), "unroll of 2 or more"),
        (
            {"noise": 0.1},
            ("transforms.normaliser.use=transforms.normalise:RunningNormaliser",),
            "one scale",
        ),
        ({}, ("learners.ema=0.9", "reducer.sends=weights"), "update the whole model"),
    ],
)
def test_options_that_cannot_work_are_refused(model, overrides, message):
    write("train.bp5", [wave(i) for i in range(9)])
    with pytest.raises(billow.ConfigError, match=message):
        train(config([NEXT], **model), *overrides)


@pytest.mark.medium
def test_a_batch_keeps_its_mask_and_statistics_when_a_trainer_moves_it():
    write("train.bp5", [np.ma.masked_equal(u, -9999) for u in sea(9)])
    with billow.dataset(config([NEXT])) as data:
        batch = next(iter(data))
    expected = np.array([sea()[row.iteration] for row in batch.sample_keys])[:, None]
    rebuilt = type(batch)({name: tensor.clone() for name, tensor in batch.items()})
    for moved in (batch.to("cpu", torch.float64), pickle.loads(pickle.dumps(rebuilt))):
        assert moved["target"].isfinite().all()
        np.testing.assert_equal(moved.valid("target").numpy(), expected > 0)
        physical = moved.denormalise("target").nan_to_num(-9999)
        np.testing.assert_allclose(physical, expected, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_ray_stops_at_the_same_step_with_the_same_best_weights(ray_session):
    inline, on_ray = (
        train(everything(), "learners.count=2", out=str(inline), inline=inline)
        for inline in (True, False)
    )
    assert inline["reason"].startswith("validation.patience")
    assert (on_ray["best"], on_ray["weights_digest"]) == (inline["best"], inline["weights_digest"])


@pytest.mark.slow
def test_large_masked_float64_frames_are_unrolled_by_reference_and_resumed(ray_session):
    with billow.Writer("train.bp5", parameters={"heating": 0.1}) as writer:
        for step, u in enumerate(sea(16, 2**15)):
            writer.write(step, {"u": u} | ({} if step else {"depth": wave(0, 2**15)}))
    chain = [{**NEXT, "given": ["depth"], "unroll": 2}, {**HEATING, "time": True}]
    settings = config(chain, network={**UNET, "extra_channels": 3})
    settings["replay"]["batch_size"] = 2
    copies = train(
        settings, "replay.use=tests.support.plugins.large_frames:CopyingShard", out="copies"
    )
    train(settings, "limits.max_steps=4")
    assert any(Path("run").glob("checkpoints/*/frames/*.bin"))
    resumed = billow.resume("run", "limits.max_steps=null").summary
    assert resumed["weights_digest"] == copies["weights_digest"]
    assert scores()["one_step"]["model"] < 1


@pytest.mark.slow
def test_onnx_agrees_with_torch_on_other_grids_with_masks_and_offsets():
    write("train.bp5", sea(12, 64))
    network = {
        "use": f"{__name__}:Resampler",
        "in_channels": 1,
        "out_channels": 1,
        "kernel_size": 1,
    }
    chain = [{**NEXT, "unroll": 2}, {"use": f"{FIELDS}:Patch", "size": 24}]
    train(config(chain, network=network, predict_change=True))
    assert main(["export", "run", "--out", "model.onnx", "--allow-failing"]) == 0
    in_onnx, in_torch = billow.load_model("model.onnx"), exported()
    for cells in (16, 46, 64, 82, 256):
        state = np.array(sea(1, cells))[None]
        found, expected = (model.rollout(state, 2) for model in (in_onnx, in_torch))
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-7)
        assert np.isnan(found).sum() == 2 * (cells // 8)
