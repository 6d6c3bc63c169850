"""The density model and the posterior, against torch.distributions and known distributions."""

import numpy as np
import pytest
import torch
from torch import distributions

from learners.evaluation import metrics
from learners.mixture import CloudMixture, Gaussians
from learners.networks import build_network
from learners.optimizers import Adam
from learners.posterior import CalibratedInversion, to_coordinates, to_moments
from workflow.errors import ConfigError, DataError


@pytest.fixture
def generator():
    return torch.Generator().manual_seed(0)


def fit(model, batch, generator, steps):
    network = build_network(model, 0)
    optimizer = Adam(lr=0.01).build(dict(network.named_parameters()))
    for _ in range(steps):
        network.zero_grad()
        model.losses(network, batch(), generator)["total"].backward()
        optimizer.step()
    return network.requires_grad_(False)


def test_density_samples_and_distance_agree_with_torch(generator):
    logits, mean, std = (torch.rand(s, generator=generator) for s in [(1, 3), *[(1, 3, 2)] * 2])
    std = 0.1 + 0.3 * std
    ours = Gaussians(logits.log_softmax(1), mean, std.square())
    theirs = distributions.MixtureSameFamily(
        distributions.Categorical(logits=logits[0]),
        distributions.Independent(distributions.Normal(mean[0], std[0]), 1),
    )
    points = ours.quasi_sample(2048)
    assert ours.log_density(points.mT)[0] == pytest.approx(theirs.log_prob(points[0]), abs=1e-3)
    assert points[0].var(0) == pytest.approx(theirs.variance, rel=0.02)
    assert ours.distance(points.mT + 0.3, 0.5)[0].tolist() == pytest.approx([0.3, 0.3], abs=0.01)


@pytest.mark.parametrize("shift", [0.0, 0.3, 0.99])
def test_the_distance_counts_the_points_below_each_level(generator, shift):
    points = 3 * torch.randn(1, 2, 100, generator=generator)  # some are beyond the levels
    levels = (torch.arange(48) + shift) / 8 - 3
    below = (points[..., None] < levels).float().mean(dim=2)
    expected = (torch.special.ndtr(levels) - below).abs().sum(dim=2) / 8
    normal = Gaussians(torch.zeros(1, 1), torch.zeros(1, 1, 2), torch.ones(1, 1, 2))
    torch.testing.assert_close(normal.distance(points, shift), expected)


@pytest.mark.medium
def test_two_beams_are_learned_with_their_weights(generator):
    def beams():
        share, lot = (torch.rand(8, n, 1, generator=generator) for n in (1, 128))
        noise = 0.05 * torch.randn(lot.shape, generator=generator)
        return {"particles": (0.1 + 0.8 * share - lot).sign() + noise}

    model, unseen = CloudMixture(features=1, points=128, device="cpu"), beams()
    decoded = model.reconstruct(fit(model, beams, generator, 200), unseen)
    error = (decoded.sort(1).values - unseen["particles"].sort(1).values).abs().mean()
    assert error < 0.15  # one Gaussian: 0.5


@pytest.mark.parametrize("count", [1, 2, 300])
def test_constant_columns_and_outliers_keep_gradients_finite(count, generator):
    model, cloud = CloudMixture(features=3, device="cpu"), torch.full((2, count, 3), 0.7)
    cloud[0, 0, 1] = 1000.0
    network = fit(model, lambda: {"particles": cloud}, generator, 3)
    decoded = model.reconstruct(network, {"particles": cloud})
    torch.testing.assert_close(decoded.mean(1), cloud.mean(1), rtol=1e-4, atol=1e-4)
    torch.testing.assert_close(decoded[..., 0], torch.full((2, 256), 0.7))


def test_focus_weights_the_distance_of_one_column(generator):
    def distance(focus):
        model = CloudMixture(features=2, focus=focus, device="cpu")
        return model.losses(build_network(model, 0), arrays, None)["distance"].item()

    cloud = torch.randn(4, 512, 2, generator=generator)
    arrays = {"particles": torch.stack([cloud[..., 0], cloud[..., 1].sign()], dim=2)}
    assert distance(1) > distance(0)
    assert distance(0) + distance(1) == pytest.approx(7 * distance(None), rel=1e-4)


def test_coordinates_are_invertible():
    moments = torch.tensor([[2.0, -1e-3, 0.0]]), torch.tensor([[-16.0, 0.0, -5.0]])
    torch.testing.assert_close(to_moments(to_coordinates(*moments)), moments)


@pytest.mark.slow
def test_the_posterior_is_calibrated_although_its_members_can_memorise(generator):
    def pairs(rows):
        signal, noise = (torch.randn(rows, n, generator=generator) for n in (2, 120))
        sign, size = signal[:, :1].sign(), signal[:, 1:]
        spectrum = noise + torch.cat([sign, 0.3 * size], dim=1).repeat(1, 60)
        cloud = torch.randn(rows, 32, 1, generator=generator) * 0.5 + sign[..., None]
        fold = torch.eye(4)[torch.arange(rows) % 4]
        return {
            "particles": cloud * (size[..., None] / 2).exp(),
            "spectrum": spectrum,
            "fold": fold,
        }

    def batch():
        rows = torch.randint(120, (24,), generator=generator)
        return {name: array[rows] for name, array in seen.items()}

    seen, unseen = pairs(120), pairs(300)
    small = CloudMixture(features=1, points=32, components=2, device="cpu")
    model = CalibratedInversion(spectra={"spectrum": 120}, autoencoder=small)
    network = fit(model, batch, generator, 300)
    drawn = model.draw(network, {"spectrum": unseen["spectrum"]}, clouds=49, generator=generator)
    scores = list(map(metrics.quantity_scores, drawn.numpy(), unseen["particles"].numpy()))
    for name in ("covered mean u_x", "covered std u_x"):
        assert 0.68 < np.mean([score[name] for score in scores]) < 0.96
    assert np.mean([score["crps mean u_x"] for score in scores]) < 0.3  # without spectra: 0.7
    with pytest.raises(DataError, match="spectrum"):
        model.draw(network, {}, clouds=1, generator=generator)


@pytest.mark.parametrize("directions", [(1, 1, 1, -1), (-1, -1, -1, -1)])
@pytest.mark.slow
def test_a_direction_is_inferred_if_one_fold_or_every_fold_has_it(directions, generator):
    sign = torch.tensor(directions).repeat(6)[:, None].float()

    def pairs():
        cloud, noise = (torch.randn(24, n, generator=generator) for n in (32, 16))
        return {
            "particles": (sign + 0.2 * cloud)[..., None],
            "spectrum": (sign - sign.mean()) * torch.tensor([1, -1]).repeat(8) + 0.2 * noise,
            "fold": torch.eye(4).repeat(6, 1),
        }

    small = CloudMixture(features=1, points=32, components=2, device="cpu")
    model = CalibratedInversion(spectra={"spectrum": 16}, autoencoder=small)
    network, unseen = fit(model, pairs, generator, 250), pairs()
    flows = model.draw(network, unseen, clouds=20, generator=generator).mean(dim=(2, 3))
    assert (flows[3::4] < 0).float().mean() > 0.9
    mean = unseen["particles"].mean(dim=1)
    torch.testing.assert_close(model.reconstruct(network, unseen).mean(dim=1), mean)
    torch.testing.assert_close(model.encode(network, unseen)[:, :1], mean)


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [
        (CloudMixture, "components", 1),
        (CloudMixture, "latent", 0),
        (CloudMixture, "focus", 6),
        (CalibratedInversion, "folds", 1),
        (CalibratedInversion, "flow_column", 6),
        (CalibratedInversion, "spectra", {}),
        (CalibratedInversion, "end_frequency", 65),
    ],
)
def test_invalid_settings_are_refused(kind, name, value):
    with pytest.raises(ConfigError, match=name):
        kind(**{name: value})


def planar(generator, folds, *, zero_rows):
    """Return a trained posterior's draws, for clouds of which some have a column of zeros."""
    cloud = 1 + 0.2 * torch.randn(8, 16, 2, generator=generator)
    cloud[:zero_rows, :, 1] = 0
    arrays = {"particles": cloud, "spectrum": cloud[:, :4, 0], "fold": torch.eye(4)[folds]}
    small = CloudMixture(features=2, points=16, components=2, device="cpu")
    model = CalibratedInversion(spectra={"spectrum": 4}, autoencoder=small)
    network = fit(model, lambda: arrays, generator, 30)
    return model.draw(network, arrays, clouds=9, generator=generator)


@pytest.mark.medium
@pytest.mark.parametrize("zero_rows", [0, 6, 8])
def test_a_column_is_drawn_as_zero_only_if_it_always_is(zero_rows, generator):
    drawn = planar(generator, [0, 1, 2, 3] * 2, zero_rows=zero_rows)
    assert drawn[..., 1].any() == (zero_rows < 8)
    assert 0 < drawn.abs().max() < 20


def test_a_posterior_that_saw_one_fold_refuses_to_draw(generator):
    with pytest.raises(DataError, match="by: iteration"):
        planar(generator, [2] * 8, zero_rows=0)
