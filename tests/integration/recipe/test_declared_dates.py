"""The same dates give a model the same times, from whichever date a file counts."""

import sys

import numpy as np
import pytest
import torch
import xarray as xr
import yaml

import billow
from tests.integration.inference.cases import infer
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config

LAYOUT = {"time": "time", "fields": {"u": {"axes": ["time", "x"]}}}
OUTPUTS = 12


class Tide(torch.nn.Module):
    """The exact model of `write`."""

    def __init__(self):
        super().__init__()
        self.unused = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return x[:, :1] + torch.cos(x[:, 1:] / 7200) + 0 * self.unused


def write(path, first_hour, since=None, seed=0, calendar="standard"):
    """By default, the file counts from its first output, as xarray has it."""
    since = first_hour if since is None else since
    hours = first_hour + np.arange(OUTPUTS)
    u = np.random.default_rng(seed).normal(size=8) + np.cumsum(np.cos(hours / 2))[:, None]
    unit = {"units": f"hours since 2020-01-01 {since:02}:00", "calendar": calendar}
    xr.Dataset({"u": (("time", "x"), u)}, {"time": ("time", hours - since, unit)}).to_netcdf(path)
    return path


def train(folder, source, inline=True):
    chain = [
        {"use": "transforms.fields:NextStep", "records": ["u"]},
        {"use": "transforms.fields:Parameters", "time": True, "names": [], "append_to": "input"},
    ]
    config = {
        "source": {"layout": LAYOUT, **source},
        "transforms": {"chain": chain, "normaliser": None},
        "replay": {"batch_size": 2, "batches_per_sample": 1},
        "validation": {"every": 4},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": {"use": Tide}},
            "optimizer": {"use": "torch.optim:SGD", "lr": 1e-9},
        },
    }
    return billow.run(config, out=folder / "run", inline=inline)


def assert_exact(run):
    losses = run.learner.loss.value
    assert len(losses) > OUTPUTS / 2
    assert max(losses) < 1e-9
    assert run.summary["baselines"]["value"] < 1e-4


@pytest.mark.medium
@pytest.mark.parametrize("calendar", ["standard", "360_day"])
def test_a_model_counts_from_the_date_of_its_training(tmp_path, calendar):
    run = train(tmp_path, {"contact": str(write(tmp_path / "train.nc", 0))})
    other = write(tmp_path / "other.nc", 5, calendar=calendar)
    billow.export(run, out=tmp_path / "model.safetensors", allow_failing=True)
    for model in (run, tmp_path / "model.safetensors"):
        out = tmp_path / f"{model is run}"
        scores = billow.evaluate(model, [other], rollout=2, out=out, trust="tests")
        assert scores["rollout"]["model"] < 1e-4
    steps = infer(tmp_path / "run", other, tmp_path / "predicted.bp5")
    assert max(step["error"].max() for step in steps[1:]) < 1e-4
    with pytest.raises(billow.DataError, match="takes the time since 2020-01-01 00:00"):
        billow.load_model(run, trust="tests")(np.zeros((1, 1, 8), "f4"), parameters={})


@pytest.mark.parametrize(
    ("way", "inline"),
    [("trajectories", True), ("files", True), pytest.param("files", False, marks=pytest.mark.slow)],
)
def test_members_count_from_one_date(tmp_path, way, inline, request):
    if not inline:
        request.getfixturevalue("ray_session")
    files = [str(write(tmp_path / f"m{i}.nc", 3 * i, seed=i)) for i in range(4)]
    sources = {
        "trajectories": {"contact": f"{tmp_path}/m*.nc", "layout": LAYOUT | {"files": way}},
        "files": {"ensemble": {"files": files}},
    }
    assert_exact(train(tmp_path, sources[way], inline))


@pytest.mark.medium
def test_commands_with_other_dates_fail_with_the_setting_that_mends_it(tmp_path):
    for i in range(4):
        write(tmp_path / f"m{i}.nc", 3 * i, seed=i)
    copy = [sys.executable, "-c", "import shutil, sys; shutil.copy(*sys.argv[1:])"]
    ensemble = {"command": [*copy, f"{tmp_path}/m{{member}}.nc", "u.nc"], "output": "u.nc"}
    source = {"ensemble": ensemble | {"members": 4}}
    with pytest.raises(billow.BillowError, match=r"Set source\.layout\.since to '2020-01-01"):
        train(tmp_path / "refused", source)
    assert_exact(train(tmp_path, source | {"layout": LAYOUT | {"since": "2020-01-01"}}))


@pytest.mark.parametrize(("starts", "files"), [((6, 6, 6), "trajectories"), ((0, 12, 24), None)])
def test_init_compares_dates(tmp_path, starts, files):
    for i, start in enumerate(starts):
        write(tmp_path / f"part{i}.nc", start, since=min(start, 11 * i, 3 + i), seed=i)
    config = yaml.safe_load(suggest_config(take_inventory(tmp_path / "part*.nc")))
    assert config["source"]["layout"].get("files") == files


def test_an_unreadable_date_among_others_is_refused(tmp_path):
    write(tmp_path / "part0.nc", 0)
    write(tmp_path / "part1.nc", 12, since=99)
    with pytest.raises(billow.BillowError, match="'2020-01-01 99:00' is no date"):
        train(tmp_path, {"contact": f"{tmp_path}/part*.nc"})
