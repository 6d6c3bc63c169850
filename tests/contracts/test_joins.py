"""A run, an ensemble and the other commands join the same two series alike."""

from contextlib import suppress

import numpy as np
import openpmd_api
import pytest

import billow
from tests.support.sources.recordings import read_frames
from workflow.config.loader import load_config
from workflow.data.types import Frame
from workflow.driver.planning.plan import plan
from workflow.ingest import chain as chains

pytestmark = pytest.mark.medium
STEPS = range(6)
SEEN = set()


def pair(arrays):
    first, second = (array.ravel().astype(np.float32) for _, array in sorted(arrays.items()))
    SEEN.add((first[0].item(), second[0].item()))
    return {"input": first, "target": second}


def write(path, factors, steps=STEPS, boxes=(0, 1)):
    """Give each record the value factor x (10 step + box) in each of two boxes."""
    series = openpmd_api.Series(str(path), openpmd_api.Access.create_linear)
    for step in steps:
        iteration = series.write_iterations()[step]
        for name, factor in factors.items():
            if name.startswith("e/"):
                record = iteration.particles["e"][name[2:]]
            else:
                record = iteration.meshes[name]
                record.axis_labels = ["x"]
            record.reset_dataset(openpmd_api.Dataset(np.dtype(float), [8]))
            for box in boxes:
                record.store_chunk(np.full(4, factor * (10.0 * step + box)), [4 * box], [4])
        iteration.close()
    series.close()
    return path


def config_of(source, stage):
    network = {"use": "torch.nn:Linear", "in_features": 4, "out_features": 4}
    learners = {
        "model": {"use": "learners.supervised:Supervised", "network": network},
        "optimizer": {"use": "torch.optim:SGD", "lr": 0.01},
    }
    return {"source": source, "transforms": {"count": 1, "chain": [stage]}, "learners": learners}


def train(source, stage, out):
    config = config_of(source, stage)
    with suppress(billow.RunFailed):  # only the frames matter
        billow.run(
            config, "replay.batch_size=2", "replay.batches_per_sample=1", out=out, inline=True
        )


def with_secondary(files):
    secondary = {"other": {"contact": str(files[1])}}
    return {"contact": str(files[0]), "secondary_streams": secondary}


def in_a_run(files, stage, out):
    train(with_secondary(files), stage, out)


def in_an_ensemble(files, stage, out):
    train({"ensemble": {"files": [[*map(str, files)]]}}, stage, out)


def offline(files, stage, out):
    chain = plan(load_config(config_of(with_secondary(files), stage))).chain
    for frame in read_frames(files, chain):
        if isinstance(frame, Frame):
            chains.run(chain, frame, seed=0)


@pytest.mark.parametrize("join", [in_a_run, in_an_ensemble, offline])
@pytest.mark.parametrize(
    ("prefix", "options"),
    [
        pytest.param("e/", {}, id="a shared species"),
        pytest.param("", {"boxes": (1, 0)}, id="a shared mesh, and permuted boxes"),
        pytest.param("", {"steps": (0, 2, 3)}, id="a missing output, and an early end"),
        pytest.param("", {"steps": (0, 2, 1, 4, 3, 5)}, id="out of order"),
    ],
)
def test_each_box_gets_its_own_records(tmp_path, join, prefix, options):
    a, b = f"{prefix}a", f"{prefix}b"
    order = options["steps"] if len(options.get("steps", ())) == len(STEPS) else STEPS
    main = write(tmp_path / "a.bp5", {a: 1}, order)
    files = main, write(tmp_path / "b.bp5", {a: 7, b: -1}, **options)
    stage = {"use": f"{__name__}:pair", "records": [a, b], "outputs": ["input", "target"]}
    SEEN.clear()
    join(files, stage, tmp_path / "run")
    values = [10 * step + box for step in options.get("steps", STEPS) for box in (0, 1)]
    assert {(value, -value) for value in values} == SEEN


@pytest.mark.parametrize("join", [in_a_run, in_an_ensemble, offline])
@pytest.mark.parametrize("seed", range(3))
def test_finished_files_may_differ_in_their_order(tmp_path, join, seed):
    rng = np.random.default_rng(seed)
    main = rng.permutation(24)[:22].tolist() if seed else range(24)
    other = rng.permutation(24)[:22].tolist()
    files = write(tmp_path / "a.bp5", {"a": 1}, main), write(tmp_path / "b.bp5", {"b": -1}, other)
    stage = {"use": f"{__name__}:pair", "records": ["a", "b"], "outputs": ["input", "target"]}
    SEEN.clear()
    join(files, stage, tmp_path / "run")
    values = [10 * step + box for step in {*main} & {*other} for box in (0, 1)]
    assert {(value, -value) for value in values} == SEEN


def test_followed_files_in_another_order_get_a_warning(tmp_path, caplog):
    main = write(tmp_path / "a.bp5", {"a": 1}, range(24))
    other = write(tmp_path / "b.bp5", {"b": -1}, [0, 1, 20, *range(2, 20), 21, 22, 23])
    stage = {"use": f"{__name__}:pair", "records": ["a", "b"], "outputs": ["input", "target"]}
    train(with_secondary([main, other]) | {"follow": True}, stage, tmp_path / "run")
    assert "has iteration 2 after 20" in caplog.text
