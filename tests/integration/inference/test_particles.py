"""`billow infer` with the particle models."""

from pathlib import Path

import numpy as np
import pytest
import yaml
from scipy.constants import c, m_e

import billow
from learners.deploy.safetensors_file import export
from tests.integration.inference.cases import infer
from workflow.commands.cli.app import main
from workflow.commands.evaluation.evaluate import find_trained_run, make_samples
from workflow.streams import describe
from workflow.system.progress import Progress

pytestmark = pytest.mark.slow

INVERSION = Path(__file__).parents[3] / "configs" / "khi-inversion.yaml"
CLOUD = [
    {"use": "transforms.subsample:Subsample", "species": "e", "particles": 256},
    {"use": "transforms.phase_space:PhaseSpace", "species": "e", "change": "never"},
]
SPECTRUM = {"use": "transforms.spectrum:LogSpectrum", "frequencies": 8, "name": "spectrum"}


def train(folder, source, chain, model, steps=5):
    config = {
        "name": "particles",
        "source": source,
        "transforms": {"count": 1, "chain": chain},
        "learners": {
            "count": 1,
            "model": model,
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 5e-3},
        },
        "limits": {"steps_after_end": steps},
    }
    billow.run(config, out=folder / "run", inline=True)
    return folder / "run"


def plasma(path, changes):
    """Write a drifting Maxwellian; each change applies to the third of four boxes."""
    rng, x = np.random.default_rng(0), (np.arange(2000) + 0.5) / 250
    with billow.Writer(path) as writer:
        for step, change in enumerate(changes):
            noise = rng.normal(size=(2000, 3))
            noise[1000:1500] = change(noise[1000:1500])
            electrons = {"position": x, "momentum": (0.2 + 0.01 * noise) * m_e * c, "mass": m_e}
            writer.write(step, {"n": np.ones(8)}, particles={"e": {**electrons, "weighting": 1.0}})
    return path


def test_the_default_model_finds_hot_fast_and_two_stream_boxes(tmp_path):
    source = {"contact": str(plasma(tmp_path / "seen.bp5", [np.copy] * 10)), "tiles": {"x": 4}}
    run = train(
        tmp_path, source, CLOUD, {"use": "learners.mixture:CloudMixture", "features": 3}, 100
    )
    changes = [lambda u: 4 * u, lambda u: u + 4, lambda u: np.sign(u[:, :1]) + 0.05 * u]
    for step in infer(run, plasma(tmp_path / "in.bp5", changes), tmp_path / "out.bp5"):
        assert step["anomaly"][2] > 2 * step["anomaly"][[0, 1, 3]].max()
        assert step["prediction/particles"][0].mean() == pytest.approx(0.2, abs=0.003)
        assert step["prediction/particles"][0].std() == pytest.approx(0.01, rel=0.2)


@pytest.fixture(scope="module")
def khi(tmp_path_factory):
    """A folder with a short simulation, and with its particles and radiation as separate series."""
    folder, config = tmp_path_factory.mktemp("khi"), yaml.safe_load(INVERSION.read_text())
    producer = config["source"]["producer"]
    producer |= {"grid": [16, 32], "ranks": 2, "first_step": 10, "last_step": 60, "period": 10}
    producer["radiation"] = {"frequencies": 8, "directions": [[1, 0, 0]]}
    (folder / "khi.yaml").write_text(yaml.safe_dump(config))
    whole = str(folder / "all.bp5")
    assert main(["simulate", str(folder / "khi.yaml"), "--out", whole]) == 0
    offers = describe(whole).records
    for name, of_particles in (("particles", True), ("radiation", False)):
        records = ",".join(r for r in offers if r.startswith("e/") == of_particles)
        assert main(["record", whole, "--out", f"{folder / name}.zarr", "--records", records]) == 0
    return folder


def test_an_inversion_runs_in_each_direction_that_the_source_allows(khi, tmp_path):
    model = {
        "use": "learners.posterior:CalibratedInversion",
        "spectra": {"spectrum": 8},
        "autoencoder": {"use": "learners.mixture:CloudMixture", "features": 3, "points": 32},
    }
    chain = [*CLOUD, SPECTRUM, {"use": "transforms.folds:Fold", "by": "iteration"}]
    run = train(tmp_path, {"contact": str(khi / "all.bp5")}, chain, model)
    both, joined, forward, inverse = (
        infer(run, khi / first, tmp_path / f"{i}.bp5", *more, "--draws=5")[-1]
        for i, (first, *more) in enumerate(
            [
                ["all.bp5"],
                ["particles.zarr", khi / "radiation.zarr"],
                ["particles.zarr"],
                ["radiation.zarr"],
            ]
        )
    )
    assert both["prediction/particles"].shape == (2, 5, 32, 3)
    assert np.isfinite(both["error"]).all()
    np.testing.assert_equal(joined, both)
    np.testing.assert_equal(forward["prediction/spectrum"], both["prediction/spectrum"])
    np.testing.assert_equal(inverse["prediction/particles"], both["prediction/particles"])
    assert "prediction/particles" not in forward
    flows = both["prediction/particles"][..., 0].astype(float)
    ordered = np.abs(flows.mean(axis=2)) / np.sqrt(np.square(flows).mean(axis=2))
    np.testing.assert_allclose(inverse["vortex_score"], (1 - ordered.mean(axis=1)) / 2, atol=1e-6)
    np.testing.assert_equal(forward["latent"], both["latent"])
    assert inverse["latent"].shape == both["latent"].shape == (2, 14)


def test_a_temporal_model_equals_its_recurrent_form(khi, tmp_path):
    history = {"use": "transforms.history:History", "of": "spectrum", "length": 8, "steps": 3}
    sizes = {"steps": 3, "values": 8, "order": 2, "features": 3}
    spec = {"use": "learners.temporal:CloudFromHistory", **sizes}
    run = train(tmp_path, {"contact": str(khi / "all.bp5")}, [*CLOUD, SPECTRUM, history], spec)
    export(run, tmp_path / "model.safetensors")
    model, state = billow.load_model(tmp_path / "model.safetensors"), None
    (samples,) = make_samples(
        [khi / "all.bp5"], find_trained_run(run), Progress(plain=True), seeds=[0]
    )
    steps = infer(run, khi / "radiation.zarr", tmp_path / "out.bp5")
    for step, sample in zip(steps, samples[1::2], strict=True):
        newest = model.tensors({"history": sample.arrays["history"][None]})["history"][:, -1]
        state = model.network.step(state, newest)
        cloud = model.array("particles", model.network.clouds(state))[0]
        np.testing.assert_allclose(step["prediction/particles"][1], cloud, atol=1e-5)
