"""Field surrogates from the writer to the evaluation."""

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

import billow
from tests.support.command_line import started
from workflow.commands.cli.app import main
from workflow.driver.checkpoints import resume

ROOT = Path(__file__).parents[3]
CONFIG = """
source: {contact: wave.bp5}
transforms:
  chain: [{use: "transforms.fields:NextStep", records: [u]}]
learners:
  model:
    use: learners.supervised:Supervised
    network: {use: "learners.unet:UNet", channels: 1, width: 2, levels: 0, periodic: true}
  optimizer: {use: "torch.optim:AdamW", lr: 0.02}
  schedule: {use: "torch.optim.lr_scheduler:ExponentialLR", gamma: 0.99}
"""
BOXES = ("source.contact=null", f"source.producer={{use: '{__name__}:Counting'}}")


def write(path, steps=range(48), seed=0, grid=(6, 10)):
    """Write noise that moves by one cell per output."""
    u = 300 + np.random.default_rng(seed).normal(size=grid)
    with billow.Writer(path) as writer:
        for i, step in enumerate(steps):
            writer.write(step, {"u": np.roll(u, i, axis=-1)})


@dataclass(frozen=True)
class Counting:
    """Three boxes whose cells hold 100 * iteration + box. Iteration 13 is missing."""

    def offers(self):
        return ("u",)

    def boxes(self):
        return 3

    def series(self):
        grid, units = billow.Grid(shape=(4, 6), spacing_m=(1.0, 1.0)), {"u": billow.Unit(si=1.0)}
        return billow.Series(grid=grid, dt_s=1.0, software="t", meshes=frozenset("u"), units=units)

    def iterations(self, seed, *, hosting):
        boxes = [billow.Box(index=b, offset=(0, 2 * b), extent=(4, 2)) for b in range(3)]
        for i in [*range(13), *range(14, 30)]:
            when = {"stream": "s", "iteration": i, "time_s": float(i), "dt_s": 1.0}
            yield tuple(
                billow.Frame(**when, box=box, arrays={"u": np.full((2, 4), 100.0 * i + box.index)})
                for box in boxes
            )


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    Path("wave.yaml").write_text(CONFIG)
    write("wave.bp5")


def train(*overrides, out="run", inline=True):
    run = billow.run("wave.yaml", *overrides, out=out, inline=inline)
    assert not run.summary["ledger"]["open"]
    return run


def pairs(run, *stores):
    arrays = resume.find(run.folder).rest.arrays
    both = [[arrays[f"{s}/data/{n}"][:, 0, 0, 0] for n in ("input", "target")] for s in stores]
    return {pair for x, y in both for pair in zip(x.tolist(), y.tolist(), strict=True)}


def scores(run, *options, out="scores"):
    assert main(["evaluate", str(run), "--plain", "--out", out, *options]) == 0
    return json.loads(Path(out, "vrmse.json").read_text())


def test_pairs_survive_moving_boxes_and_exclude_gaps_and_held_out_frames():
    run = train(*BOXES, "transforms.assignment=RoundRobin", "replay.batches_per_sample=0.5")
    held = {3, 9, 16, 22, 28}
    trained = {i for i in range(1, 30) if not {i - 1, i} & {13, *held}}
    for targets, stores in [(held, ["held_out"]), (trained, ["replay/0", "replay/1"])]:
        expected = {(100 * (i - 1) + b, 100 * i + b) for i in targets for b in range(3)}
        assert pairs(run, *stores) == expected


def test_boxes_are_assembled_in_place():
    chain = (
        "[{use: 'transforms.fields:Assemble'}, {use: 'transforms.fields:NextStep', records: [u]}]"
    )
    run = train(*BOXES, f"transforms.chain={chain}")
    first = resume.find(run.folder).rest.arrays["held_out/data/target"][0, 0]
    assert first.T.tolist() == [[300, 300, 301, 301, 302, 302]] * 4


@pytest.mark.medium
@pytest.mark.parametrize("history", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_resumed_run_ends_with_the_same_weights(history):
    write("wave.bp5", range(0, 400, 10))
    longer = [
        f"{key}.history={history}" for key in ("transforms.chain.0", "learners.model.network")
    ]
    whole = train(*longer, out="whole").summary
    train(*longer, "limits.max_steps=5")
    for limit in (8, 11, "null"):
        resumed = billow.resume("run", f"limits.max_steps={limit}", inline=True).summary
    assert (resumed["weights_digest"], resumed["ledger"]) == (
        whole["weights_digest"],
        whole["ledger"],
    )


@pytest.mark.medium
def test_the_model_beats_persistence_on_validation_samples_and_unseen_data(capsys):
    train("limits.steps_after_end=60")
    write("unseen.bp5", seed=1)
    own, unseen = scores("run"), scores("run", "--on", "unseen.bp5", "--plot", out="unseen")
    assert [*own["steps"]] == [*map(str, range(1, 44, 6))]
    assert unseen["steps"]["10"]["persistence"] == 0  # once around the grid
    assert unseen["one_step"]["samples"] == 47
    for found in (own, unseen):
        assert found["one_step"]["model"] < 0.4 * found["one_step"]["persistence"]
    write("sparse.bp5", range(0, 40, 2))
    assert main(["evaluate", "run", "--on", "sparse.bp5"]) != 0
    said = " ".join(capsys.readouterr().err.split())
    assert "1 s and 1 iterations in a step, but these outputs are 2 s" in said


def test_validation_that_leaves_no_training_pair_is_refused():
    with pytest.raises(billow.ConfigError, match="none could be trained on"):
        train("validation.every=2")


@pytest.mark.medium
@pytest.mark.parametrize("grid", [(9,), (3, 4, 5)])
def test_init_writes_a_config_for_a_source_without_particles(grid, capsys):
    write("wave.bp5", range(0, 40, 5), grid=grid)
    assert main(["init", "--from", "wave.bp5"]) == 0
    Path("wave.yaml").write_text(capsys.readouterr().out)
    summary = train("limits.steps_after_end=10").summary
    assert summary["loss_last"] < summary["loss_first"]


@pytest.mark.medium
def test_init_unrolls_a_long_series_and_gives_the_model_its_static_fields(capsys):
    with billow.Writer("wave.bp5") as writer:
        for step in range(50):
            depth = {} if step else {"depth": np.arange(8.0)}
            writer.write(step, {"u": np.sin(np.arange(8) - step), **depth})
    assert main(["init", "--from", "wave.bp5"]) == 0
    Path("wave.yaml").write_text(capsys.readouterr().out)
    arrays = resume.find(train("limits.max_steps=12").folder).rest.arrays
    assert arrays["replay/0/data/input"].shape[1:] == (5, 8)
    assert arrays["replay/0/data/target"].shape[1:] == (4, 1, 8)


@pytest.mark.slow
def test_the_kuramoto_sivashinsky_example_beats_persistence():
    example = ROOT / "examples" / "kuramoto_sivashinsky.py"
    assert len(example.read_text().splitlines()) < 40
    shorter = "source.ensemble.members=3", "limits.steps_after_end=50"
    script = f"from {example.stem} import *; billow.run(config, *{shorter}, out='run', inline=True)"
    subprocess.run(
        [sys.executable, "-c", f"import sys; sys.path.append('{example.parent}'); {script}"],
        check=True,
    )
    errors = json.loads(Path("run/summary.json").read_text())["baselines"]
    assert errors["value"] < 0.7 * errors["baselines"]["persistence"]


@pytest.mark.slow
def test_a_live_stream_on_ray_gives_the_weights_of_the_file_inline(tmp_path, ray_session):
    script = f"from {__name__} import write; write('live.sst')"
    with started(tmp_path, script, command=(sys.executable, "-c")):
        live = train(f"source.contact={tmp_path}/live.sst", out="live", inline=False)
    assert live.summary["weights_digest"] == train().summary["weights_digest"]


@pytest.mark.slow
def test_pairs_stay_right_when_a_transform_actor_is_killed(ray_session):
    run = train(*BOXES, "faults=[{at_step: 10, actor: transform-0}]", inline=False)
    assert len(run.transform.lost)
    trained, held = pairs(run, "replay/0", "replay/1"), pairs(run, "held_out")
    assert {y - x for x, y in trained | held} == {100}
    assert not {y for _, y in held} & {value for pair in trained for value in pair}


@pytest.mark.slow
def test_the_fno_example_beats_persistence(monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "disabled")  # neuraloperator imports wandb
    example = ROOT / "examples" / "gray_scott_fno.py"
    assert len(example.read_text().splitlines()) < 60
    subprocess.run([sys.executable, example], check=True)
    (run,) = Path("runs").iterdir()
    subprocess.run([sys.executable, "-m", "billow", "evaluate", run, "--out", "scores"], check=True)
    errors = json.loads(Path("scores/vrmse.json").read_text())["one_step"]
    assert errors["model"] < 0.7 * errors["persistence"]
