"""`billow evaluate`, as a user types it, on a small run and on what PIConGPU wrote."""

import csv
from pathlib import Path

import pytest
import yaml

import billow
from learners.evaluation.regions import regions
from tests.unit.learners.test_regions import SHORT
from workflow import streams
from workflow.commands.cli.app import main
from workflow.commands.evaluation.evaluate import TrainedRun, make_samples
from workflow.config.loader import read_config
from workflow.data import plugins
from workflow.data.types import Hosting
from workflow.system.progress import Progress

ROOT = Path(__file__).parents[3]
GROWTH = ROOT / "configs" / "data" / "picongpu_khi2d_growth.bp5"
INVERSION = {
    "use": "learners.inversion:SpectrumInversion",
    "spectra": {"ahead": 8},
    "autoencoder": {"points": 32, "encoder": [8], "decoder": [8], "latent": 4},
}


@pytest.fixture
def light(small_yaml):
    """The small workflow, whose boxes radiate, and the inversion of that."""
    config = yaml.safe_load(small_yaml)
    config["source"]["producer"] |= {
        "ranks": 4,
        "grid": [8, 32],
        "radiation": {"frequencies": 8, "directions": [[1, 0, 0]]},
    }
    stage = {"use": "transforms.spectrum:LogSpectrum", "frequencies": 8, "name": "ahead"}
    config["transforms"]["chain"].append(stage)
    config["learners"]["model"] = INVERSION
    return yaml.safe_dump(config)


def series(text, path, seed, *, last=40):
    """What the workflow's producer writes with a seed."""
    spec = yaml.safe_load(text)["source"]["producer"] | {"last_step": last}
    producer = plugins.build(spec, "producer")
    with streams.open_writer("bp5", path, producer.series()) as writer:
        for frames in producer.iterations(seed, hosting=Hosting.INLINE):
            writer.put(frames)
    return path


def table(path):
    with path.open() as file:
        return list(csv.DictReader(file))


@pytest.mark.slow
def test_a_run_is_judged_on_a_simulation_that_it_has_not_seen(run_small, light, tmp_path, capsys):
    folder = run_small(inline=True, text=light).folder
    seen, unseen = (series(light, tmp_path / f"{seed}.bp5", seed) for seed in (5, 1001))
    out = tmp_path / "judged"
    command = ["evaluate", str(folder), "--on", str(unseen), "--trained-on", str(seen)]
    assert main([*command, "--out", str(out), "--draws", "9", "--plot", "--plain"]) == 0
    said = capsys.readouterr().out
    assert "By region:" in (out / "evaluation.md").read_text()
    assert "| nearest training sample" in said
    assert (out / "evaluation.md").read_text().splitlines()[-1] in said
    boxes = table(out / "boxes.csv")
    assert len(boxes) == 16 * 4 * 9  # iterations, boxes, guesses
    assert {row["region"] for row in boxes} == {"vortex layer 1", "vortex layer 2"}
    best = min(table(out / "regions.csv"), key=lambda row: float(row["w1_x"] or "inf"))
    assert best["of"] in ("the box itself, drawn again", "one Gaussian")
    assert all(
        (out / f"{name}.png").stat().st_size > 9000 for name in ("clouds", "latents", "errors")
    )
    checkpoint = max((folder / "checkpoints").glob("step-*"))
    assert main(["evaluate", str(checkpoint), "--on", str(unseen), "--draws", "1", "--plain"]) == 0
    assert "| linear model" in capsys.readouterr().out  # fitted to the replay buffer


@pytest.mark.slow
def test_a_posterior_is_evaluated_and_exported_from_its_checkpoint(run_small, light, capsys):
    config = yaml.safe_load(light)
    config["learners"]["model"] = INVERSION | {"use": "learners.posterior:CalibratedInversion"}
    mirror = {"use": "transforms.symmetry:Mirror", "columns": [2, 5]}
    config["transforms"]["chain"] += [mirror, {"use": "transforms.folds:Fold"}]
    run = run_small(inline=True, text=yaml.safe_dump(config))
    assert list(run.summary["baselines"]["baselines"]) == ["random box", "nearest spectrum"]
    assert main(["evaluate", str(run.folder), "--plain"]) == 0
    said = capsys.readouterr().out
    assert all(text in said for text in ("By quantity", "linear model", "sampling floor"))
    (report,) = run.folder.glob("evaluation-*/evaluation.md")
    assert "| vortex layer 2" in report.read_text()  # a reflection in z leaves the flow as it is

    assert (
        main(
            [
                "export",
                str(run.folder),
                "--out",
                str(run.folder / "m.safetensors"),
                "--allow-failing",
            ]
        )
        == 0
    )
    model = billow.load_model(run.folder / "m.safetensors")
    clouds = model.examples["particles"]
    assert model.encode({"particles": clouds}).shape == (len(clouds), 2 * 6 + 4)
    decoded = model.reconstruct({"particles": clouds})
    assert decoded.mean(axis=1) == pytest.approx(clouds.mean(axis=1), abs=1e-6)
    assert model.predict({"particles": clouds})["ahead"].shape == (len(clouds), 8)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("tiles", "expected"), [({}, "??"), ({"y": 8}, "+11--22+"), ({"y": 6}, "+1--2+")]
)
def test_regions_are_found_in_what_picongpu_wrote(tiles, expected):
    """Its own two boxes each contain both flows, as those of a two-stream instability would."""
    config = read_config(ROOT / "configs" / "picongpu-recording.yaml")
    config = config.model_copy(update={"source": config.source.model_copy(update={"tiles": tiles})})
    trained = TrainedRun(checkpoint=ROOT, config=config)
    samples = make_samples([GROWTH], trained, Progress(plain=True), seeds=[1])[0]
    found = regions(samples, "particles")
    assert "".join(SHORT[found[sample.key]] for sample in samples) == 26 * expected


@pytest.mark.medium
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["nowhere", "--on", "x"], "has no usable checkpoint"),
        (["RUN", "--on", "nothing.bp5"], "there is no such recording"),
        (["RUN", "--on", "RUN"], "source.record=true"),
        (["RUN", "--on", str(GROWTH)], "transforms need e/momentum"),
        (["RUN", "--on", str(GROWTH), "--draws", "0"], "--draws"),
        (["RUN", "--on", str(GROWTH), "--out", "RUN"], "already exists"),
    ],
)
def test_what_cannot_be_judged_is_said_in_words(made, capsys, arguments, says):
    given = [str(made) if a == "RUN" else a for a in arguments]
    assert main(["evaluate", *given, "--plain"]) == 2
    assert says in capsys.readouterr().err


@pytest.fixture
def made(run_small):
    """A run of a few steps."""
    return run_small("limits.max_steps=2", inline=True).folder
