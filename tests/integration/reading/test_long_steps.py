"""A model whose step spans several outputs."""

import numpy as np
import pytest
import xarray as xr

import billow
from tests.integration.reading import LINEAR, config_of, waves
from transforms.fields import NextStep, Parameters
from workflow.commands.cli.app import main
from workflow.data.contract import DataContract
from workflow.data.types import Box, Frame, Sample, Unit
from workflow.ingest.local.pipeline import Pipeline

RAIN = np.random.default_rng(0).random((25, 4))
HOUR_S = 3600.0


def samples_of(chain, hours, *, summed, contract=None):
    """Return the samples of outputs that are so many hours apart, by their hour."""
    pipeline = Pipeline(chain, seed=0, contract=contract)
    samples = {}
    for hour in range(0, len(RAIN), hours):
        hourly = RAIN[max(0, hour - hours + 1) : hour + 1]
        rain = hourly.sum(axis=0) if summed else hourly.mean(axis=0)
        frame = Frame(
            stream="s",
            iteration=hour,
            time_s=hour * HOUR_S,
            dt_s=HOUR_S,
            box=Box(index=0, offset=(0,), extent=(4,)),
            arrays={
                "soil": np.full(4, hour + 0.0),
                "rain": rain,
            },
            units={"soil": Unit(si=1.0), "rain": Unit(si=1.0, summed=summed)},
            parameters={"inflow": hourly[:, 0].mean()},
        )
        if isinstance(made := pipeline.sample(frame), Sample):
            samples[hour] = made.arrays["input"]
    return samples


def chain_with(**window):
    step = NextStep(records=("soil",), given=("rain",), stride=4, **window)
    return step, Parameters(names=("inflow",), append_to="input")


def test_each_step_of_a_sample_gets_the_forcing_of_all_its_outputs():
    soil, *forcing = samples_of(chain_with(unroll=2), 1, summed=True)[12]
    first, second = RAIN[5:9].mean(axis=0), RAIN[9:13].mean(axis=0)
    assert soil == pytest.approx(4)
    np.testing.assert_allclose(forcing, [first, [first[0]] * 4, second, [second[0]] * 4], 1e-6)


@pytest.mark.parametrize("summed", [True, False])
@pytest.mark.parametrize("hours", [2, 4])
def test_data_at_any_interval_that_divides_the_step_gives_the_same_input(hours, summed):
    contract = DataContract(step=(1, HOUR_S), stride=4)
    trained = samples_of(chain_with(), 1, summed=summed)
    found = samples_of(chain_with(), hours, summed=summed, contract=contract)
    assert [*found] == [*range(4, 25, hours)]
    for hour, inputs in found.items():
        np.testing.assert_allclose(inputs, trained[hour], rtol=1e-6)


def write(path, hours, count=40):
    u = waves(count * hours)[::hours]
    time = xr.Variable("time", hours * np.arange(count), {"units": "hours since 2020-01-01"})
    fields = {"u": (("time", "x"), u), "depth": ("x", np.linspace(1, 2, 32))}
    xr.Dataset(fields, {"time": time}).to_netcdf(path)
    return u


def source_of(path):
    fields = {"u": {"axes": ["time", "x"]}, "depth": {"axes": ["x"], "static": True}}
    return {"contact": str(path), "layout": {"time": "time", "fields": fields}}


@pytest.mark.medium
def test_a_trained_model_takes_finer_and_coarser_data(tmp_path):
    write(tmp_path / "6.nc", 6)
    network = LINEAR | {"in_channels": 3}
    window = {"records": ["u"], "given": ["depth"], "stride": 2, "history": 2}
    config = config_of(source_of(tmp_path / "6.nc"), network, **window)
    run = billow.run(config, out=tmp_path / "run", inline=True)
    assert "given inputs after it are unknown" not in str(run.summary)
    model = billow.load_model(run.folder)
    for hours, stride in ((12, 1), (4, 3)):
        u = write(path := tmp_path / f"{hours}.nc", hours)
        scores = billow.evaluate(run.folder, path, rollout=1, out=tmp_path / f"scores-{hours}")
        assert scores["samples"] == len(u) - 2 * stride
        inputs = np.array([u[-1 - stride], u[-1], np.linspace(1, 2, 32)])
        np.testing.assert_allclose(model.rollout(path, 1)[0], model(inputs[None]), atol=1e-5)
        infer = "infer", run.folder, "--on", path, "--out", tmp_path / f"{hours}.bp5"
        assert main([*map(str, infer)]) == 0
    write(tmp_path / "5.nc", 5)
    with pytest.raises(billow.BillowError, match="divides the step"):
        billow.evaluate(run.folder, tmp_path / "5.nc", out=tmp_path / "refused")


@pytest.mark.slow
@pytest.mark.parametrize(("hours", "stride"), [(1, 4), (4, 1)])
def test_fine_tuning_for_a_longer_step_is_as_good_as_training_anew(tmp_path, hours, stride):
    def error(name, hours, stride, *overrides):
        u = write(path := tmp_path / f"{name}.nc", hours, count=80)
        network = {"use": "learners.gated_net:GatedNet", "channels": 1, "dimensions": 1}
        network["periodic"] = True
        config = config_of(source_of(path), network, records=["u"], stride=stride)
        config["learners"]["model"] |= {
            "predict_change": True,
            "loss": {"use": "learners.components.losses:RootMeanSquareError"},
        }
        config["learners"] |= {
            "optimizer": {"use": "learners.optimizers:Soap", "lr": "auto"},
            "schedule": {"use": "learners.torch_optim:InverseSquareRoot"},
        }
        limits = "learners.cooldown=true", "limits.steps_before_end=40", "limits.steps_after_end=40"
        billow.run(config, *limits, *overrides, out=tmp_path / name, inline=True)
        return np.std(billow.load_model(tmp_path / name)(u[:-stride, None])[:, 0] - u[stride:])

    error("short", 1, 1)
    tuned = error("tuned", hours, stride, f"learners.model.init_from={tmp_path / 'short'}")
    assert tuned < 2 * error("new", hours, stride)
