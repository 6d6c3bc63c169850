"""billow.dataset on files, live streams and producers, with DataLoader workers and DDP."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from torch.utils.data import DataLoader, IterableDataset

import billow
from tests.support.runs import SMALL
from workflow.driver.dataset.launch import dataset_config
from workflow.state.journal import read_journal
from workflow.system.processes import python_environment

pytestmark = pytest.mark.filterwarnings(
    "ignore:This DataLoader will create", "ignore:.*use of fork:DeprecationWarning"
)

ROOT = Path(__file__).parents[3]
STEPS = 30
PATTERN = np.arange(24.0).reshape(4, 6) / 24
LIVE_WRITER = """
import sys, numpy, billow
with billow.Writer("live.sst") as writer:
    for step in range(30):
        writer.write(step, {"u": numpy.eye(4) + step})
    if sys.argv[1:]:
        raise SystemExit(1)
"""


def config_of(contact):
    return {
        "name": "own",
        "seed": 1,
        "source": {"contact": str(contact)},
        "transforms": {"chain": [{"use": "transforms.fields:Channels", "records": ["u"]}]},
        "replay": {"batch_size": 4, "recent": 2, "batches_per_sample": 3},
    }


@contextmanager
def python(*arguments, **options):
    env = python_environment() | {"GLOO_SOCKET_IFNAME": "lo"}
    env["PYTHONPATH"] = f"{ROOT}{os.pathsep}{env['PYTHONPATH']}"
    with subprocess.Popen([sys.executable, *arguments], env=env, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    path = tmp_path_factory.mktemp("dataset") / "u.bp5"
    with billow.Writer(path) as writer:
        for step in range(STEPS):
            writer.write(step, {"u": 300 + step + PATTERN})
    return config_of(path)


@pytest.fixture(scope="module")
def whole(files, tmp_path_factory):
    with billow.dataset(files, out=tmp_path_factory.mktemp("run")) as data:
        return data, list(data)


def assert_physical(batches):
    for batch in batches:
        written = [[300 + key.iteration + PATTERN] for key in batch.sample_keys]
        np.testing.assert_allclose(batch.denormalise("target"), written, atol=1e-3)


@pytest.mark.medium
def test_batches_are_the_written_fields_normalised(whole):
    data, batches = whole
    assert isinstance(data, IterableDataset)
    assert_physical(batches)
    seen = np.array([300 + step + PATTERN for step in range(STEPS) if step % 6 != 3])
    last = batches[-1]["target"]
    physical = data.denormalise("target", last)
    mean = seen.mean() - seen.std()  # the first mean, as far as the rising data has pushed it
    np.testing.assert_allclose(last, (physical.numpy() - mean) / seen.std(), atol=1e-4)
    np.testing.assert_allclose(data.normalise("target", physical), last, atol=1e-4)
    with pytest.raises(billow.DataError, match="batch axis"):
        batches[0].denormalise("target", last[0])


@pytest.mark.medium
def test_ledger_counts_the_rows_and_held_out_data_stays_apart(whole):
    data, batches = whole
    trained = {key.iteration for batch in batches for key in batch.sample_keys}
    held_out = (data.held_out().denormalise("target")[:, 0, 0, 0] - 300).round().tolist()
    assert sorted([*trained, *held_out]) == list(range(STEPS))
    summary, ledger = data.summary, data.summary["ledger"]
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert (ledger["trained"], ledger["held_out"], ledger["drawn"]) == (25, 5, 4 * len(batches))
    assert ledger["replayed"] > len(batches)
    assert billow.load_run(data.folder).tally.steps == len(batches) == 3 * 24


@pytest.mark.medium
@pytest.mark.parametrize("start", ["fork", pytest.param("spawn", marks=pytest.mark.slow)])
def test_workers_yield_the_same_sequence_once(files, whole, start):
    Path("own.yaml").write_text(yaml.safe_dump(files))
    with billow.dataset("own.yaml") as data:
        loader = DataLoader(data, batch_size=None, num_workers=2, multiprocessing_context=start)
        batches = list(loader)
        with pytest.raises(billow.DataError, match="no batches left"):
            list(data)
    assert_physical(batches)
    for batch, expected in zip(batches, whole[1], strict=True):
        assert torch.equal(batch["target"], expected["target"])


@pytest.mark.medium
def test_a_new_loop_continues_and_closing_settles_the_ledger(files, whole):
    with billow.dataset(files) as data:
        batches = [*islice(data, 3), *islice(DataLoader(data, batch_size=None), 4)]
    assert [batch.sample_keys for batch in batches] == [batch.sample_keys for batch in whole[1][:7]]
    summary = data.summary
    assert (summary["status"], summary["training_steps"]) == ("stopped", 7)
    assert summary["ledger_closed"]
    with pytest.raises(billow.DataError, match="closed"):
        iter(data)


@pytest.mark.medium
def test_a_function_names_its_outputs(files, tmp_path, monkeypatch):
    Path("own_stage.py").write_text("def minus(arrays):\n    return {'v': -arrays['u']}\n")
    monkeypatch.syspath_prepend(tmp_path)
    config = {**files, "transforms": {"chain": [{"use": "own_stage:minus"}]}}
    with pytest.raises(billow.ConfigError, match="as in outputs"):
        billow.dataset(config)
    with billow.dataset(config, "transforms.chain.0.outputs=[v]") as data:
        batch = next(iter(data))
    expected = [-300 - key.iteration - PATTERN for key in batch.sample_keys]
    np.testing.assert_allclose(batch.denormalise("v"), expected, atol=1e-3)


def test_loggers_are_not_ignored_silently(files, caplog):
    dataset_config(files, "loggers=[{use: 'billow.loggers:MLflow'}]", ranks=1, ray=False)
    assert "does not start the loggers" in caplog.text


def test_unusable_settings_are_refused(files, monkeypatch):
    with pytest.raises(billow.ConfigError, match="Move them to a module"):
        billow.dataset(files, "transforms.chain.0.use=__main__:Mine")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(billow.ConfigError, match="init_process_group"):
        billow.dataset(files)
    assert not Path("runs").exists()


@pytest.mark.slow
def test_a_crashed_simulation_is_an_error_not_an_end():
    with (
        python("-c", LIVE_WRITER, "crash"),
        billow.dataset(config_of("live.sst")) as data,
        pytest.raises(billow.RunFailed, match="producer was lost"),
    ):
        list(data)


@pytest.mark.slow
def test_an_ensemble_feeds_the_dataset_and_the_page(files):
    member = Path("member.py").absolute()
    member.write_text(LIVE_WRITER.replace('"live.sst"', ""))
    ensemble = {
        "command": [sys.executable, str(member)],
        "parameters": {"alpha": {"min": 0, "max": 1}},
        "members": 4,
    }
    config = {**files, "source": {"ensemble": ensemble}}
    with billow.dataset(config) as data:
        rows = {key for batch in data for key in batch.sample_keys}
    assert (len(rows), data.summary["held_out_samples"]) == (90, 30)
    assert billow.load_run(data.folder).tally.ensemble.words() == "4 of 4 members done"


@pytest.mark.slow
def test_closing_does_not_wait_for_a_writer():
    with billow.dataset(config_of("never.sst")) as data:
        assert not data.held_out()
    assert data.summary["status"] == "stopped"


@pytest.mark.slow
def test_a_killed_server_is_an_error(files):
    data = billow.dataset(files)
    batches = iter(data)
    while not (starts := [e for e in read_journal(data.folder) if e["event"] == "run/start"]):
        data.held_out()
    os.kill(starts[0]["pid"], signal.SIGKILL)
    with pytest.raises(billow.RunFailed, match="has died"):
        list(batches)


@pytest.mark.slow
def test_ray_gives_the_same_batches(files, whole):
    with billow.dataset(files, ray=True) as data:
        for batch, expected in zip(data, whole[1], strict=True):
            assert torch.equal(batch["target"], expected["target"])
    assert data.summary["ledger_closed"]


@pytest.mark.slow
def test_ranks_get_different_samples_and_equally_many_batches(files):
    configs = {"live": config_of("live.sst"), "files": files, "producer": yaml.safe_load(SMALL)}
    Path("configs.json").write_text(json.dumps(configs))
    with ExitStack() as stack:
        stack.enter_context(python("-c", LIVE_WRITER))
        ranks = [
            stack.enter_context(python("-m", "tests.support.programs.dataset_ranks", r))
            for r in "01"
        ]
        assert [rank.wait(300) for rank in ranks] == [0, 0]
    results = [json.loads(Path(f"rank-{rank}.json").read_text()) for rank in "01"]
    for name in configs:
        first, second = (result[name]["rows"] for result in results)
        assert len(first) == len(second) > 10
        assert set(np.ravel(first)).isdisjoint(np.ravel(second))
        summary = results[1][name]["summary"]
        assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    for result in results:
        assert "differ in seed" in result["errors"][0]
        assert "missing.bp5" in result["errors"][1]
    left = billow.load_run("left").summary
    assert (left["status"], left["training_steps"], left["ledger_closed"]) == ("stopped", 2, True)


@pytest.mark.slow
def test_the_example_beats_persistence():
    example = ROOT / "examples" / "own_loop.py"
    assert len(example.read_text().splitlines()) < 60
    with python(example, stdout=subprocess.PIPE, text=True) as process:
        output, _ = process.communicate(timeout=300)
    assert process.returncode == 0
    error, persistence = map(float, re.findall(r"\d\.\d+e[+-]\d+", output))
    assert error < 0.05 * persistence


@pytest.mark.medium
def test_habits_from_other_datasets_are_explained(whole):
    _, batches = whole
    with pytest.warns(UserWarning, match="batch_size=None"):
        assert next(iter(DataLoader(batches, batch_size=3)))["target"].shape[:2] == (3, 4)
