"""Errors against exact answers, and baselines against what they must say."""

import csv
from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.stats import mannwhitneyu

from learners.autoencoder import PointCloudVAE
from learners.evaluation import metrics
from learners.evaluation.baselines import (
    NearestSampleBaseline,
    RegionMeanBaseline,
    RidgeBaseline,
    TrainingSet,
    ridge,
)
from learners.evaluation.evaluator import Evaluation, by_region, by_time, compute_errors, markdown
from learners.evaluation.inversion import inversion_scores
from learners.evaluation.predictors import ModelPredictor, Prediction, Scaler
from learners.inversion import SpectrumInversion
from learners.state.snapshots import copy_weights
from workflow.data.types import Box, Member, Sample, SpectrumAxis
from workflow.errors import ConfigError
from workflow.monitor.previews.vortex_map import vortex_map
from workflow.scoring.mixing import vortex_score

ROWS = 8
UNSCALED = Scaler(normaliser=None, moments={})


def sample(cloud, *, row=0, rows=ROWS, iteration=0, **spectra):
    """A box of 4 x 4 cells, the row-th along y."""
    arrays = {"particles": np.asarray(cloud, np.float32)}
    arrays |= {name: np.asarray(s, np.float32) for name, s in spectra.items()}
    return Sample(
        stream="s",
        iteration=iteration,
        time_s=0.0,
        box=Box(index=row, offset=(0, 4 * row), extent=(4, 4)),
        arrays=arrays,
    )


def cloud_at(speed, n=50, seed=0, spread=0.001):
    cloud = spread * np.random.default_rng(seed).standard_normal((n, 3))
    cloud[:, 0] += speed
    return cloud


# ---------------------------------------------------------------- distances


@pytest.mark.parametrize("power", [1, 2])
@pytest.mark.parametrize("copies", [1, 3])
def test_a_shifted_cloud_is_as_far_as_it_was_shifted(power, copies):
    """Also when one has more points than the other."""
    truth = np.random.default_rng(0).normal(size=40)
    shifted = np.stack([np.repeat(truth, copies) + shift for shift in (0.0, 0.3, -2.0)])
    np.testing.assert_allclose(
        metrics.wasserstein(shifted, truth, power), [0, 0.3, 2.0], atol=1e-12
    )


def test_wasserstein_by_hand():
    """A quarter of the mass goes 1 far; or all of one point 3 and 4 far."""
    assert metrics.wasserstein(np.array([0.0, 1.0]), np.array([0, 0, 0, 1.0]), 1) == 0.25
    assert metrics.wasserstein(np.array([0.0, 1.0]), np.array([0, 0, 0, 1.0]), 2) == 0.5
    assert metrics.wasserstein(np.array([7.0]), np.array([4.0, 3.0]), 2) == pytest.approx(12.5**0.5)


def test_chamfer_counts_both_ways():
    truth = np.array([[0.0, 0, 0], [1.0, 0, 0]])
    found = metrics.chamfer(np.array([truth, truth[[0, 0]], truth + np.array([0, 3, 4])]), truth)
    np.testing.assert_allclose(found, [0, 0.5, 10], atol=1e-6)


def test_direction_counts_every_draw_and_no_box_at_rest():
    clouds = np.stack([cloud_at(v) for v in (0.2, 0.1, -0.2, 0.3)])
    assert metrics.direction_accuracy(clouds, cloud_at(0.2)) == 0.75
    assert np.isnan(
        metrics.direction_accuracy(clouds, np.concatenate([cloud_at(0.2), cloud_at(-0.2)]))
    )


def beams(counter, speed=0.2):
    """100 electrons in two cold beams, `counter` of them against the flow."""
    cloud = np.zeros((100, 3))
    cloud[:, 0] = np.where(np.arange(100) < counter, -speed, speed)
    return cloud


def test_the_vortex_score_is_the_counter_streaming_fraction_and_sees_broadening():
    assert vortex_score(np.stack([beams(10), beams(30, -0.5)])) == pytest.approx(0.2)
    assert 0 < vortex_score(cloud_at(0.2)) < vortex_score(cloud_at(0.2, spread=0.003)) < 0.001
    assert vortex_score(np.zeros((5, 3))) == 0


def test_auc_is_the_mann_whitney_statistic_and_nan_is_wrong():
    rng = np.random.default_rng(0)
    high, low = rng.integers(2, 9, 30).astype(float), rng.integers(0, 6, 20).astype(float)
    assert metrics.auc(high, low) == pytest.approx(mannwhitneyu(high, low).statistic / 600)
    assert metrics.auc(np.array([1.0, np.nan]), np.array([0.0, np.nan])) == 0.25
    assert np.isnan(metrics.auc(high, low[:0]))


def test_inversion_scores_show_errors_that_pooled_draws_would_hide():
    boxes = [  # region, truth, draws
        ("vortex layer 1", beams(10), [beams(0), beams(20)]),  # pooled, these are exact
        ("vortex layer 2", beams(4, -0.2), [beams(6, -0.2), beams(6)]),
        ("bulk, to +x", beams(1), [beams(8), beams(8)]),
        ("unknown", beams(0), [beams(40), beams(40)]),
    ]
    results = [
        {"of": "model", "region": region}
        | compute_errors(Prediction(clouds=np.stack(draws)), sample(truth), "particles")
        for region, truth, draws in boxes
    ]
    scores = inversion_scores(results)
    assert (scores.direction, scores.mixed_boxes, scores.vortex_auc) == (7 / 8, 2, 0.5)
    assert (scores.counter_error, scores.counter_error_of_mean) == pytest.approx((0.06, 0.01))
    with pytest.raises(ValueError, match="only of"):
        inversion_scores(results, "ridge")


# ---------------------------------------------------------------- the posterior


@pytest.mark.parametrize("draws", [9, 19, 30])
def test_a_perfect_posterior_covers_as_often_as_it_says(draws):
    """The truth is one more draw of the same."""
    rng = np.random.default_rng(1)
    found = []
    for _ in range(2000):
        clouds = rng.normal(size=(draws + 1, 5, 3)) + rng.normal(size=(draws + 1, 1, 3))
        found.append(metrics.coverage(clouds[1:], clouds[0]))
    assert np.mean(found) == pytest.approx(metrics.nominal_coverage(draws), abs=0.015)
    assert metrics.nominal_coverage(draws) == pytest.approx(0.8, abs=0.01)


def test_a_posterior_that_is_too_sure_does_not_cover():
    truth = cloud_at(0.2)
    sure = np.stack([cloud_at(0.1, seed=i) for i in range(19)])
    vague = np.stack([cloud_at(0.2 + 0.01 * (i - 9), seed=i) for i in range(19)])
    assert metrics.coverage(sure, truth) < 0.9
    assert metrics.interval_width(sure) < 0.001 < 0.1 < metrics.interval_width(vague) < 0.18
    assert np.isnan(metrics.coverage(sure[:1], truth))


# ---------------------------------------------------------------- baselines


def flow(speeds, seed=0):
    return [sample(cloud_at(v, seed=seed + i), row=i) for i, v in enumerate(speeds)]


def training(rows=60, seed=0):
    """Clouds whose drift is the light's first number, and light that is twice the drift."""
    rng = np.random.default_rng(seed)
    drifts = rng.uniform(-1, 1, rows)
    return [
        sample(cloud_at(d, seed=i), row=i % ROWS, iteration=i // ROWS, light=[2 * d, 0.0])
        for i, d in enumerate(drifts)
    ]


def test_baselines_say_what_they_must():
    known = TrainingSet(training(), UNSCALED, cloud="particles", spectra=("light",))
    seen, unseen = known.samples[7], sample(cloud_at(0.5, seed=99), light=[1.0, 0.0])
    guess = NearestSampleBaseline(known).guess(seen, "")
    np.testing.assert_array_equal(guess.clouds[0], seen.arrays["particles"])
    np.testing.assert_array_equal(guess.spectra["light"], seen.arrays["light"])
    guess = RidgeBaseline(known, seed=0).guess(unseen, "")
    assert guess.clouds[0][:, 0].mean() == pytest.approx(0.5, abs=0.02)
    assert guess.clouds[0].std(axis=0) == pytest.approx([0.001] * 3, abs=5e-4)
    assert guess.spectra["light"] == pytest.approx([1.0, 0.0], abs=0.05)


@pytest.mark.parametrize("features", [3, 40])
def test_ridge_is_least_squares_with_a_penalty(features):
    rng = np.random.default_rng(0)
    inputs, targets = rng.normal(size=(10, features)), rng.normal(size=(10, 2))
    centred = inputs - inputs.mean(axis=0)
    penalty = np.sqrt(0.01 * np.square(centred).sum() / features) * np.eye(features)
    padded = np.vstack([targets - targets.mean(axis=0), np.zeros((features, 2))])
    expected = np.linalg.lstsq(np.vstack([centred, penalty]), padded)[0]
    np.testing.assert_allclose(ridge(inputs, targets)[1], expected, atol=1e-9)


def test_the_mean_of_a_region_is_of_that_region():
    samples = [*flow([0.2, 0.4]), *flow([0.6], seed=5)]
    names = {s.key: "a" if s.box.index == 0 else "b" for s in samples}
    samples = [sample(s.arrays["particles"], row=s.box.index, light=[s.box.index]) for s in samples]
    mean = RegionMeanBaseline(samples, names, cloud="particles", spectra=("light",), seed=0)
    assert mean.guess(samples[0], "b").clouds[0][:, 0].mean() == pytest.approx(0.4, abs=0.001)
    assert mean.guess(samples[0], "b").spectra["light"] == 1.0
    assert mean.guess(samples[0], "elsewhere").clouds is None


# ---------------------------------------------------------------- the whole

SMALL = PointCloudVAE(features=3, encoder=(8,), latent=4, decoder=(8,), points=16, device="cpu")


def judged(model, samples, **more):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        state = copy_weights(model.build())
    found = Evaluation(
        samples, model=model, state=state, normaliser=None, moments={}, draws=9, seed=0, **more
    )
    found.go(lambda done: None)
    return found


@pytest.mark.medium
def test_every_guess_is_judged_on_every_box_and_the_box_itself_is_the_best():
    samples, again = (
        training(40, seed=1),
        [
            sample(
                cloud_at(s.arrays["light"][0] / 2, seed=500 + i),
                row=s.box.index,
                iteration=s.iteration,
                light=s.arrays["light"],
            )
            for i, s in enumerate(training(40, seed=1))
        ],
    )
    model = SpectrumInversion(spectra={"light": 2}, autoencoder=SMALL)
    found = judged(model, samples, again=again, training=training())
    assert len(found.rows) == 40 * 9
    whole = {row["of"]: row for row in by_region(found.rows) if row["region"] == "all"}
    best = sorted(whole, key=lambda who: whole[who]["w1_x"])[:2]
    assert best == ["one Gaussian", "the box itself, drawn again"]  # the clouds are Gaussian
    assert ["LOSES" in line for line in found.verdicts()] == [True] * 3
    assert "nan" not in "".join(found.verdicts())  # of a baseline that predicts no spectrum
    assert whole["linear model"]["spectrum_square"] < 0.1 < whole["model"]["spectrum_square"]
    times = by_time(found.rows)
    assert [row["iterations"] for row in times[::9]] == [f"{i} to {i}" for i in range(5)]
    assert "| nearest training sample" in markdown(times)
    crps = {scores["of"]: scores["crps_x"] for scores in found.inversion()}
    assert crps["linear model"] < crps["nearest training sample"] < 0.1 < crps["model"]


def test_an_autoencoder_alone_is_judged_by_what_it_decodes():
    found = judged(SMALL, training(16), training=training())
    assert {row["of"] for row in found.rows} == {
        "its autoencoder",
        "mean of the region",
        "box mean",
        "one Gaussian",
        "the box itself, drawn again",
    }
    assert all(np.isfinite(row["w1_x"]) for row in found.rows)


@pytest.mark.medium
@pytest.mark.parametrize(("features", "panels"), [(1, 1), (3, 3)])
def test_plots_of_an_autoencoder_have_no_empty_panel(features, panels, tmp_path, monkeypatch):
    figures = []
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda f, *_, **__: figures.append(f))
    model = PointCloudVAE(features=features, latent=1, points=16, device="cpu")
    samples = [sample(cloud_at(0.2, seed=i)[:, :features], row=0, iteration=i) for i in range(4)]
    judged(model, samples).draw(tmp_path, "title")
    assert [len(figure.axes) for figure in figures] == [panels, 2, 1, 3, 3]
    for axes in (axes for figure in figures for axes in figure.axes):
        has_lines = any(len(line.get_xdata()) for line in axes.lines)
        assert axes.patches or axes.collections or axes.images or has_lines


@pytest.mark.medium
def test_the_figure_and_the_latents_are_of_single_boxes(tmp_path, monkeypatch):
    figures = {}
    monkeypatch.setattr(
        "matplotlib.figure.Figure.savefig", lambda f, path, **_: figures.update({path.name: f})
    )
    counter = [0, 10, 10, 0, 0, 10, 10, 0]
    flows = [0.2, 0.2, -0.2, -0.2, -0.2, -0.2, 0.2, 0.2]
    samples = [sample(beams(counter[i], flows[i]), row=i, light=[i, 1]) for i in range(8)]
    found = judged(SpectrumInversion(spectra={"light": 2}, autoencoder=SMALL), samples)
    axis = SpectrumAxis(omega=np.array([0.5, 20]), unit="omega_pe", direction=(-1.0, 0.0, 0.0))
    found.draw(tmp_path, "title", {"light": axis})
    kinds = {"Receding": (0, 7), "Approaching": (3, 4), "Vortex": (1, 2, 5, 6)}
    for axes, (kind, boxes) in zip(figures["boxes.png"].axes[:3], kinds.items(), strict=True):
        omega, spectrum = axes.lines[0].get_data()
        assert axes.get_title().startswith(f"{kind}\nbox {spectrum[0]:.0f},")
        assert spectrum[0] in boxes
        assert omega.tolist() == [0.5, 20]
    found.write(tmp_path)
    table = [*csv.DictReader((tmp_path / "latents.csv").read_text().splitlines())]
    assert [round(100 * float(box["true_vortex_score"])) for box in table] == counter
    assert table[0]["latent_0"] == table[7]["latent_0"] != table[3]["latent_0"]


@pytest.mark.parametrize(("period", "late"), [(50, "50 to 50"), (None, "1 to 1")])
def test_times_of_an_ensemble_are_those_of_its_members(period, late):
    members = [
        Member(index=index, step=step, iteration=period and period * step)
        for index in range(3)
        for step in range(2)
    ]
    samples = [replace(sample(beams(10), iteration=i), member=m) for i, m in enumerate(members)]
    times = by_time(judged(SMALL, samples).rows)
    assert {(row["iterations"], row["boxes"]) for row in times} == {("0 to 0", 3), (late, 3)}


def test_the_vortex_map_places_boxes_and_leaves_gaps():
    places = [(2, 30), (0, 10), (1, 40), (1, 40)]
    samples = [sample(cloud_at(0.2), row=row, iteration=number) for row, number in places]
    found = vortex_map(samples, [0.3, 0.0, 0.1, 0.2], [0.6, 0.0, 0.2, 0.4])
    expected = np.full((3, 4), np.nan)
    expected[[0, 1, 2], [0, 3, 2]] = 0.0, 0.15, 0.3
    np.testing.assert_allclose([found.truth, found.model], [expected, 2 * expected])
    assert (found.time, found.space) == (("iteration", 5, 45), ("y [cells]", 0, 12))


def test_a_model_that_answers_nothing_is_refused():
    class Mute:
        def needs(self):
            return {"particles": (None, 3)}

    with pytest.raises(ConfigError, match="Mute"):
        ModelPredictor(Mute(), {}, UNSCALED, draws=1, seed=0)


class Copying:
    """Returns the cloud that it is given, or NaN for a backward flow along z."""

    cloud, focus = "particles", 2

    def needs(self):
        return {"particles": (None, 3)}

    def build(self):
        return torch.nn.Linear(1, 1)

    def reconstruct(self, network, arrays):
        return arrays["particles"] + 0 * arrays["particles"][..., 2:].sqrt()

    def draw(self, network, arrays, *, clouds, generator):
        return arrays["particles"][:, None].expand(-1, clouds, -1, -1)


def test_a_model_can_neither_skip_hard_boxes_nor_see_what_it_must_infer(tmp_path):
    samples = [sample(cloud_at(u)[:, ::-1].copy(), row=i) for i, u in enumerate([0.5, -0.5])]
    found = judged(Copying(), samples)
    reconstruction, inversion, failures = found.verdicts()
    assert reconstruction.startswith("Reconstruction, W1 of u_z: model inf")
    assert reconstruction.endswith("LOSES to: box mean, one Gaussian.")
    assert inversion.startswith("Inversion, CRPS of u_z: model 0.5,")
    assert "not finite: 1." in failures
    found.write(tmp_path)
    assert "| inf" in (tmp_path / "evaluation.md").read_text()
