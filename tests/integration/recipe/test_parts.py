"""Runs that read a domain in parts, and models that are called on parts of it."""

import itertools
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import adios2
import numpy as np
import pytest
import torch
import yaml
from onnxruntime import InferenceSession

import billow
from learners.components.change_scale import update_change_scale
from tests.support.parts import config_of, wave, write_blocks
from workflow.commands.cli.app import main
from workflow.commands.cli.display.final_block import print_summary
from workflow.commands.suggestion import parts
from workflow.data import tiles

pytestmark = pytest.mark.medium


def boxes_read(folder):
    """Return each output's boxes, by reader."""
    lines = (line for file in folder.rglob("*.jsonl") for line in file.read_text().splitlines())
    events = (e for e in map(json.loads, lines) if e.get("event") == "stream/iteration")
    return {event["step"]: event["deal"] for event in events}


@pytest.fixture(scope="module")
def waves(tmp_path_factory):
    return write_blocks(tmp_path_factory.mktemp("parts") / "u.bp5", map(wave, range(30)))


@pytest.fixture(scope="module")
def trained(waves):
    """Its tiles differ in size."""
    return billow.run(config_of(waves, {"x": 3, "y": 2}), out=waves.parent / "run", inline=True)


@pytest.mark.parametrize("is_export", [False, True])
def test_a_model_of_tiles_is_evaluated_and_applied_on_the_whole_domain(
    trained, waves, tmp_path, is_export
):
    model = (
        billow.export(trained, tmp_path / "m.safetensors", allow_failing=True)
        if is_export
        else trained.folder
    )
    outputs = np.array([*map(wave, range(30))], np.float32)[:, None]
    predicted = billow.load_model(model)(outputs[:-1])
    errors = (predicted - outputs[1:]) ** 2
    own = np.sqrt(errors.mean(axis=(1, 2, 3)) / outputs[1:].var(axis=(1, 2, 3))).mean()
    scores = billow.evaluate(model, waves, out=tmp_path / "scores")
    assert scores["samples"] == 29
    assert scores["one_step"]["model"] == pytest.approx(own, rel=1e-3)

    infer = ["infer", model, "--on", waves, "--out", tmp_path / "p.bp5"]
    subprocess.run([sys.executable, "-m", "billow", *infer], check=True)
    with adios2.Stream(str(tmp_path / "p.bp5"), "r") as stream:
        last = [stream.read("prediction/target") for _ in stream.steps() if stream.current_step()]
    np.testing.assert_allclose(last[-1], predicted[-1:], atol=1e-5)


def test_without_data_it_is_scored_by_its_loss(trained, tmp_path, capsys):
    billow.evaluate(trained, out=tmp_path / "scores")
    assert "has kept only parts of its outputs. Pass data" in capsys.readouterr().out


def test_the_integral_is_checked_over_all_tiles(tmp_path):
    heated = (wave(t) + 0.05 * max(0, t - 10) for t in range(20))
    config = config_of(write_blocks(tmp_path / "u.bp5", heated), {"y": 3})
    with pytest.raises(billow.BillowError, match=r"does not keep the integral .* iteration 11"):
        billow.run(config, out=tmp_path / "run", inline=True)


def test_two_readers_share_whole_outputs(waves, tmp_path):
    billow.run(config_of(waves, {"x": 1}), "transforms.count=2", out=tmp_path, inline=True)
    readers = [name for deal in boxes_read(tmp_path).values() for name in deal]
    assert 8 < readers.count("transform-0") < 22


def pulse(time):
    """It stays in tile 27 of 8 x 8, on a background that varies more but is at rest."""
    y, x = np.ogrid[:256, :256]
    bump = np.exp(-((y - 112) ** 2 + (x - 108 - time / 4) ** 2) / 32)
    return 5 * np.sin(2 * np.pi * x / 16) + np.where(bump > 1e-3, bump, 0)


@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_the_tiles_follow_a_local_event_also_after_a_resume(tmp_path, capsys, inline):
    path = write_blocks(tmp_path / "u.bp5", map(pulse, range(30)))
    config = config_of(path, {"x": 8, "y": 8}, conserved=[])
    config["transforms"] |= {"count": 2, "boxes_per_actor": 1}
    config["learners"]["model"]["network"]["periodic"] = False  # its check reads further tiles
    whole = billow.run(config, out=tmp_path / "whole", inline=inline)
    read = {
        n: sorted(itertools.chain(*deal.values())) for n, deal in boxes_read(whole.folder).items()
    }
    assert all(len(boxes) == 2 for boxes in read.values())
    assert all(27 in read[output] for output in range(2, 30))
    assert whole.summary["bytes"]["read"] < 0.06 * whole.summary["bytes"]["offered"]
    print_summary(whole.summary, whole.folder)
    assert " % of it read" in capsys.readouterr().out

    first = billow.run(config, "limits.max_steps=3", out=tmp_path / "split", inline=inline)
    resumed = billow.resume(first, "limits.max_steps=null", inline=inline)
    digests = [billow.load_model(run).about["weights_digest"] for run in (whole, resumed)]
    assert digests[0] == digests[1]


def test_init_finds_the_same_in_slabs_and_writes_tiles(tmp_path, monkeypatch, capsys):
    path = write_blocks(tmp_path / "u.bp5", (wave(t, (300, 260)) for t in range(10)))

    def config():
        assert main(["init", "--from", str(path)]) == 0
        return yaml.safe_load(capsys.readouterr().out)

    whole = config()
    monkeypatch.setattr(tiles, "SLAB_CELLS", 2**13)
    monkeypatch.setattr(parts, "PART_CELLS", 2**13)
    divided = config()
    assert divided["learners"] == whole["learners"]
    assert divided["learners"]["model"]["conserved"] == [0]
    assert (whole["source"]["tiles"], divided["source"]["tiles"]) == ({"x": 1}, {"x": 2, "y": 5})
    run = billow.run(divided, "limits.max_steps=3", out=tmp_path / "run", inline=True)
    assert billow.load_model(run).about["step"] == 3


class AllReduce:
    """Sums the arrays of so many threads."""

    def __init__(self, count):
        self._barrier, self._arrays = threading.Barrier(count, timeout=60), []

    def __call__(self, array):
        self._arrays.append(array)
        self._barrier.wait()
        return sum(self._arrays)


def in_parts(model, state, edges):
    cuts = [[*map(slice, own, own[1:])] for own in edges]
    owned = [*itertools.product(*cuts)]
    all_reduce, joined = AllReduce(len(owned)), np.empty_like(state)

    def predict(cells):
        part = model.part(state.shape[2:], cells)
        assert max(max(halo) for halo in part.halo) <= model.halo
        joined[..., *cells] = part(state[..., *np.ix_(*part.cells)], all_reduce=all_reduce)

    with ThreadPoolExecutor(len(owned)) as pool:
        [*pool.map(predict, owned)]
    return joined


@pytest.mark.parametrize("seed", range(12))
def test_calls_on_all_parts_give_the_whole_grid(trained, seed):
    rng = np.random.default_rng(seed)
    periodic = [bool(flag) for flag in rng.integers(2, size=2)]
    network = {"channels": 1, "width": 4, "reach": 6, "periodic": periodic, "fold": 1 + seed % 3}
    loaded = billow.load_model(trained)
    changed = replace(
        loaded.model,
        network={"use": "learners.gated_net:GatedNet", **network},
        repeated=tuple(int(flag and rng.integers(2)) for flag in periodic),
        cell_sizes=tuple(None if flag else (0.5,) for flag in periodic),
    )
    weights = changed.build().eval()
    for parameter in weights.parameters():
        parameter.data = torch.tensor(rng.normal(0, 0.2, parameter.shape), dtype=torch.float32)
    update_change_scale(weights, torch.ones(1, 1, 2, 2), None)
    model = replace(loaded, model=changed, network=weights)
    grid = rng.integers(60, 80, 2)
    distinct = rng.normal(2, 1, (2, 1, *(grid - changed.repeated))).astype(np.float32)
    state = np.pad(distinct, [(0, 0), (0, 0), *((0, n) for n in changed.repeated)], "wrap")
    edges = [[0, *sorted(rng.choice(range(1, n), rng.integers(3), replace=False)), n] for n in grid]
    whole = model(state)
    assert np.std(whole - state) > 0.01
    np.testing.assert_allclose(in_parts(model, state, edges), whole, atol=1e-4 * np.ptp(whole))


def test_an_export_states_its_halo_and_leaves_the_sums_to_the_caller(trained, tmp_path):
    state = np.float32(wave(40) + np.random.default_rng(0).normal(0, 0.1, (96, 64)))[None, None]
    whole = billow.load_model(trained)(state)
    graph = billow.load_model(
        billow.export(trained, tmp_path / "part.onnx", part=True, allow_failing=True)
    )
    assert (graph.about["halo"], graph.about["conserved"]) == (3, [0])
    np.testing.assert_allclose(in_parts(graph, state, [[0, 30, 96], [0, 64]]), whole, atol=1e-5)

    slabs = [graph(state.take(range(y - 3, y + 27), 2, mode="wrap")) for y in range(0, 96, 24)]
    joined = np.concatenate([slab[:, :, 3:-3] for slab in slabs], axis=2)
    np.testing.assert_allclose(joined - (joined - state).mean(), whole, atol=1e-5)


def with_land(time):
    return np.where(np.arange(96)[:, None] < 40, -9999.0, wave(time))


@pytest.mark.parametrize(
    "form", ["run", "graph", pytest.param("script", marks=pytest.mark.torchscript)]
)
def test_a_part_that_holds_only_fill_values_is_masked(tmp_path, form):
    path = write_blocks(tmp_path / "u.bp5", map(with_land, range(12)))
    config = config_of(path, {"x": 1}, conserved=[])
    config["replay"]["augment"] = []
    run = billow.run(config, out=tmp_path / "run", inline=True)
    state = np.float32(with_land(20))[None, None]
    whole = billow.load_model(run)(state)
    np.testing.assert_equal(np.isnan(whole), state == -9999)
    if form == "run":
        joined = in_parts(billow.load_model(run), state, [[0, 10, 30, 96], [0, 64]])
        np.testing.assert_allclose(joined, whole, atol=1e-5)
    elif form == "graph":
        session = InferenceSession(
            billow.export(run, tmp_path / "part.onnx", part=True, allow_failing=True)
        )
        assert np.isnan(session.run(None, {"input": state[:, :, 7:33]})[0]).all()
    else:
        script = torch.jit.load(
            billow.export(
                run, tmp_path / "part.pt", format="torchscript", part=True, allow_failing=True
            )
        )
        assert script(torch.tensor(state[:, :, 7:33])).isnan().all()


def test_a_part_without_its_halo_or_its_sums_is_refused(trained):
    part = billow.load_model(trained).part((96, 64), [slice(24), slice(None)])
    with pytest.raises(billow.DataError, match=r"must have \(30, 64\) cells"):
        part(np.ones((1, 1, 24, 64), np.float32), all_reduce=lambda sums: sums)
    with pytest.raises(billow.DataError, match="Pass all_reduce"):
        part(np.ones((1, 1, 30, 64), np.float32))
