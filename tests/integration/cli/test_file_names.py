"""No result of `billow evaluate`, `infer` or `check` depends on the name or folder of a file."""

import csv
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import yaml

import billow
from tests.support.sources.foreign_series import write_series
from workflow.commands.cli.app import main
from workflow.commands.evaluation.evaluate import find_trained_run, make_samples
from workflow.commands.inference.source import Source
from workflow.driver.checks import dry_run
from workflow.driver.launch import load_plan
from workflow.ingest.local.offline import find_recordings
from workflow.system.progress import Progress

STEPS = 6
CHAIN = [
    {"use": "transforms.subsample:Subsample", "species": "e", "particles": 8},
    {"use": "transforms.columns:Columns", "records": ["momentum/x", "momentum/y"]},
]
MODEL = {"use": "learners.mixture:CloudMixture", "points": 8, "features": 2}


def config(source):
    learners = {"count": 1, "model": MODEL, "optimizer": {"use": "torch.optim:Adam"}}
    return {"seed": 1, "source": source, "transforms": {"chain": CHAIN}, "learners": learners}


def write(path):
    rng = np.random.default_rng(0)
    with billow.Writer(path) as writer:
        for step in range(STEPS):
            electrons = {"position": rng.random((50, 2)), "momentum": rng.normal(size=(50, 3))}
            writer.write(step, {"rho": np.ones((4, 4))}, particles={"e": electrons})
    return path


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return write(tmp_path_factory.mktemp("data") / "first.bp5")


@pytest.fixture(scope="module")
def run(data):
    source = {"contact": str(data)}
    return billow.run(config(source), "limits.max_steps=2", out=data.parent / "run", inline=True)


def copy(path, to):
    return Path(shutil.copytree(path, to))


def clouds(paths, run):
    trained = find_trained_run(run.folder)
    (samples,) = make_samples(paths, trained, Progress(plain=True), seeds=[1])
    assert len({sample.key for sample in samples}) == len(samples)
    return np.stack([sample.arrays["particles"] for sample in samples])


@pytest.mark.medium
def test_scores_do_not_depend_on_the_file_name(run, data, tmp_path):
    tables = []
    for index, path in enumerate([data, copy(data, tmp_path / "renamed.bp5")]):
        out = tmp_path / str(index)
        command = ["evaluate", str(run.folder), "--on", str(path), "--out", str(out)]
        assert main([*command, "--draws", "2", "--plain"]) == 0
        tables.append(list(csv.DictReader((out / "boxes.csv").read_text().splitlines())))
    assert tables[0] == tables[1]
    assert {row["stream"] for row in tables[0]} == {"test-0"}


def test_files_of_one_name_get_different_draws(run, data, tmp_path):
    both = clouds([data, copy(data, tmp_path / data.name)], run)
    np.testing.assert_array_equal(both[:STEPS], clouds([data], run))
    assert not np.array_equal(both[:STEPS], both[STEPS:])


def test_a_simulated_config_does_not_depend_on_its_file_name(run, small_yaml, tmp_path):
    found = []
    for name in ("a.yaml", "b.yaml"):
        small = yaml.safe_load(small_yaml)
        small["source"]["producer"]["last_step"] = 12
        (tmp_path / name).write_text(yaml.safe_dump(small))
        found.append(clouds([tmp_path / name], run))
    np.testing.assert_array_equal(*found)


def test_the_dry_run_does_not_depend_on_file_names(data, tmp_path):
    found = []
    for path in (data, copy(data, tmp_path / "renamed.bp5")):
        file = tmp_path / f"{path.stem}.yaml"
        file.write_text(yaml.safe_dump(config({"contact": str(path)})))
        found.append(dry_run._first_sample(load_plan(file), dry_run.Sizes()).arrays)
    np.testing.assert_equal(*found)


def test_inference_joins_recordings_in_any_order_under_a_fixed_name(tmp_path):
    first = write_series(tmp_path / "a.bp5", [10, 30, 20], records=("momentum", "mass"))
    other = write_series(tmp_path / "b.bp5", [20, 10, 30], records=("weighting",))
    chain = [SimpleNamespace(needs=lambda: ("e/momentum", "e/weighting"), makes=dict)]
    iterations = [*filter(None, Source([first, other], chain, {}, 10).read())]
    assert [iteration.number for iteration in iterations] == [10, 30, 20]
    for frame in (frame for iteration in iterations for frame in iteration.frames):
        assert frame.stream == "infer-0"
        assert {"e/momentum/x", "e/weighting"} <= frame.arrays.keys()


def test_restart_generations_are_read_in_numerical_order(tmp_path):
    for name in ("journal", *(f"recording/epoch-{n}.zarr" for n in ("1", "10", "2", "1-light"))):
        (tmp_path / name).mkdir(parents=True)
    found = [[path.stem for path in series] for series in find_recordings(tmp_path)]
    assert found == [["epoch-1", "epoch-1-light"], ["epoch-2"], ["epoch-10"]]
