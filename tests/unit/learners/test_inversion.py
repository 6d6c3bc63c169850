"""The inversion of spectra: exact way back, every term alive on every learner, the paper's size."""

from __future__ import annotations

import itertools
from pathlib import Path

import numpy as np
import pytest
import torch

from learners.autoencoder import PointCloudVAE
from learners.components.coupling import CouplingNetwork
from learners.components.losses import mmd
from learners.flows import Conditional, Joint
from learners.inversion import SpectrumInversion
from learners.learner import TorchLearner
from learners.mixture import CloudMixture
from learners.optimizers import Adam
from workflow.config.loader import read_config
from workflow.data import plugins
from workflow.data.types import Batch, Key
from workflow.errors import ConfigError
from workflow.scoring.mixing import counter_fraction

CONFIGS = Path(__file__).parents[3] / "configs"
SMALL = PointCloudVAE(encoder=(8, 16), latent=10, decoder=(8,), points=16, device="cpu")
EVERY_TERM = {
    "latent_mmd_weight": 0.1,
    "reverse_mmd_weight": 0.1,
    "cycle_weight": 0.1,
}
MODELS = [
    SpectrumInversion(spectra={"spectrum": 7}, autoencoder=SMALL, flow=flow, **EVERY_TERM)
    for flow in (Joint(hidden=16), Conditional(hidden=16, summary=5, layers=()))
]


@pytest.fixture(autouse=True)
def one_thread():
    """The tensors here are too small to share, and cores may be busy."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture(params=MODELS, ids=lambda model: type(model.flow).__name__)
def model(request):
    return request.param


def built(model, seed=0):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return model.build()


def normal(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def arrays(rows, seed=0):
    return {"particles": normal(rows, 30, 6, seed=seed), "spectrum": normal(rows, 7, seed=seed + 1)}


# ---------------------------------------------------------------- the invertible network


@pytest.mark.parametrize("size", [2, 9, 544])
@pytest.mark.parametrize("condition", [0, 3])
def test_the_way_back_ends_where_it_began(size, condition):
    torch.manual_seed(0)
    network = CouplingNetwork(size, blocks=4, hidden=64, clamp=2.0, condition=condition)
    given = normal(100, condition, seed=1) if condition else None
    x = normal(100, size)
    image, _ = network(x, given)
    assert (image - x).abs().max() > 0.1
    assert (network.inverse(image, given) - x).abs().max() < 1e-5
    assert (network(network.inverse(x, given), given)[0] - x).abs().max() < 1e-5


def test_the_volume_is_the_determinant_of_the_jacobian():
    torch.manual_seed(0)
    network = CouplingNetwork(5, blocks=3, hidden=16, clamp=2.0).double()
    x = normal(1, 5).double()
    jacobian = torch.autograd.functional.jacobian(lambda x: network(x)[0], x)[0, :, 0]
    assert torch.isclose(network(x)[1][0], torch.linalg.slogdet(jacobian).logabsdet)


def test_every_number_reaches_every_other():
    torch.manual_seed(0)
    network = CouplingNetwork(12, blocks=2, hidden=32, clamp=2.0)
    jacobian = torch.autograd.functional.jacobian(lambda x: network(x)[0], normal(1, 12))
    assert (jacobian[0, :, 0] != 0).all()


def test_noise_and_spectrum_make_the_latent_they_came_from(model):
    flow, latent, spectrum = built(model).flow, normal(50, 10), normal(50, 7, seed=1)
    out = flow.outward(latent, spectrum)
    assert (flow.inward(out.noise, spectrum) - latent).abs().max() < 1e-5
    assert torch.equal(out.spectrum, flow.predict(latent))


def test_the_posterior_is_a_density(model):
    """Its mean over draws from elsewhere, each divided by the density there, is 1."""
    one = SpectrumInversion(
        spectra={"spectrum": 1},
        autoencoder=PointCloudVAE(latent=2, device="cpu"),
        flow=plugins.build(plugins.spec(model.flow) | {"blocks": 2, "hidden": 8}, "flow"),
    )
    flow, latent = built(one).flow, 4 * normal(100_000, 2)
    with torch.no_grad():
        out = flow.outward(latent, torch.full((len(latent), 1), 0.3))
    density = out.volume - 0.5 * out.noise.square().sum(dim=1)
    there = -0.5 * (latent / 4).square().sum(dim=1) - 2 * np.log(4)
    assert (density - there).exp().mean() == pytest.approx(1, rel=0.05)


# ---------------------------------------------------------------- terms, on more than one learner


def offers(model, term, weights=None):
    """Gradients of one term alone on two learners, each with a batch of its own."""
    found = []
    for part in range(2):
        network = built(model)
        terms = model.losses(
            network, arrays(4, seed=10 * part), torch.Generator().manual_seed(part)
        )
        parameters = list(network.parameters())
        slopes = torch.autograd.grad(terms[term], parameters, allow_unused=True)
        found.append(torch.cat([s.reshape(-1) for s in slopes if s is not None]))
    return found


TERMS = ["distance", "kl", "spectrum", "posterior", "latent_mmd", "reverse_mmd", "cycle"]


@pytest.mark.parametrize("term", TERMS)
def test_every_term_has_a_gradient_on_every_learner(model, term):
    one, other = offers(model, term)
    for offer in (one, other, (one + other) / 2):
        assert torch.isfinite(offer).all()
        assert offer.norm() > 1e-6
    assert not torch.equal(one, other)


def test_the_mean_of_learners_mmd_is_that_of_all_rows_over_all_ways_to_deal_them():
    """So no learner needs another's latents: value and gradient are right without, on average."""
    x, y = normal(6, 3).requires_grad_(), 0.5 * normal(6, 3, seed=1)
    together = mmd(x, y)
    ways = list(itertools.combinations(range(6), 3))
    dealt = [mmd(x[list(rows)], y[list(rows)]) for rows in ways]  # the rest is dealt, too: a way
    apart = torch.stack(dealt).mean()
    assert torch.isclose(apart, together, rtol=1e-5)
    slopes = [torch.autograd.grad(value, x)[0] for value in (apart, together)]
    assert torch.allclose(*slopes, rtol=1e-4, atol=1e-7)
    assert slopes[0].norm() > 1e-3


def test_mmd_tells_distributions_apart_and_not_draws_of_one():
    x, same, wide = normal(400, 4), normal(400, 4, seed=1), 2 * normal(400, 4, seed=2)
    assert abs(mmd(x, same)) < 0.005
    assert mmd(x, wide) > 0.05
    assert mmd(x[:1], wide[:1]) == 0


def test_mmd_by_hand():
    x, y = torch.tensor([[0.0], [1.0]]), torch.tensor([[2.0], [4.0]])

    def kernel(square):
        return sum(width / (width + square) for width in (0.05, 0.2, 0.9))

    wanted = kernel(1) + kernel(4) - kernel(16) - kernel(1)  # pairs (0, 1), (2, 4), (0, 4), (1, 2)
    assert mmd(x, y).item() == pytest.approx(wanted)


def test_total_is_the_weighted_sum(model):
    terms = model.losses(built(model), arrays(4), torch.Generator().manual_seed(0))
    assert set(terms) == {"total", *TERMS}
    weights = [1, 1e-3, 0.3, 1e-3, 0.1, 0.1, 0.1]
    wanted = sum(w * terms[name] for w, name in zip(weights, TERMS, strict=True))
    assert torch.isclose(terms["total"], wanted)


def test_learners_agree_bit_for_bit(model):
    batch = Batch(
        step=0,
        part=0,
        arrays={name: array.numpy() for name, array in arrays(4).items()},
        sample_keys=tuple(Key("s", i, 0) for i in range(4)),
        from_now=4,
        seed=3,
        digest="",
    )
    made = [
        TorchLearner(name=f"learner-{i}", model=model, optimizer=Adam(lr=1e-3), seed=1)
        for i in range(2)
    ]
    assert made[0].gradient(batch)[1].digest == made[1].gradient(batch)[1].digest


# ---------------------------------------------------------------- what it is for


def two_streams(rows, seed):
    """Clouds that drift along +x or -x at some speed, and a spectrum that tells which and how."""
    rng = np.random.default_rng(seed)
    drift = rng.choice([-1, 1], rows) * rng.uniform(0.5, 1.5, rows)
    clouds = 0.2 * rng.standard_normal((rows, 32, 2))
    clouds[:, :, 0] += drift[:, None]
    spectrum = np.stack([drift, drift**2, 0.3 * rng.standard_normal(rows)], axis=1)
    both = {"particles": clouds, "spectrum": spectrum}
    return {name: torch.tensor(a, dtype=torch.float32) for name, a in both.items()}, drift


def trained(model, samples, *, steps):
    """The network after so many steps on 16 new samples each, and the generator of its draws."""
    network = built(model)
    optimizer = torch.optim.Adam(network.parameters(), 5e-3)
    generator = torch.Generator().manual_seed(0)
    for step in range(steps):
        optimizer.zero_grad()
        model.losses(network, samples(16, seed=step)[0], generator)["total"].backward()
        optimizer.step()
    return network, generator


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flow", "more", "off"),
    [
        (Conditional(), {}, 0.3),
        (Joint(blur=0.2), {"cycle_weight": 0.3, "reverse_mmd_weight": 1.0}, 0.6),
    ],
    ids=["Conditional", "Joint"],
)
def test_it_learns_the_way_there_and_the_way_back(flow, more, off):
    """Drifts have a root mean square of 1.04; a third of the spectrum is chance."""
    model = SpectrumInversion(
        spectra={"spectrum": 3},
        autoencoder=PointCloudVAE(features=2, encoder=(16, 32), latent=4, points=32, device="cpu"),
        flow=flow,
        **more,
    )
    network, generator = trained(model, two_streams, steps=250)
    unseen, drift = two_streams(64, seed=9999)
    with torch.no_grad():
        spectrum = model.predict(network, unseen)["spectrum"]
        clouds = model.draw(network, unseen, clouds=5, generator=generator)
    assert clouds.shape == (64, 5, 32, 2)
    found = clouds[..., 0].mean(dim=2).numpy()  # (rows, draws)
    assert np.sqrt(np.mean((found - drift[:, None]) ** 2)) < off
    assert np.mean(np.sign(found) == np.sign(drift)[:, None]) > 0.9
    assert (spectrum - unseen["spectrum"])[:, :2].square().mean().sqrt() < off


@pytest.mark.slow
def test_what_only_a_hint_tells_is_learnt_and_not_predicted():
    """The spectrum has the square of the drift, and so no direction."""
    model = SpectrumInversion(
        spectra={"spectrum": 1},
        hints={"side": 1},
        autoencoder=PointCloudVAE(features=2, encoder=(16,), latent=2, points=16, device="cpu"),
        flow=Conditional(summary=2, layers=()),
        spectrum_noise=1.0,
        spectrum_slope=1.0,
    )

    def told(rows, seed):
        arrays, drift = two_streams(rows, seed)
        side = torch.tensor(np.sign(drift), dtype=torch.float32)[:, None]
        return {**arrays, "spectrum": arrays["spectrum"][:, 1:2], "side": side}, drift

    network, generator = trained(model, told, steps=200)
    unseen, drift = told(64, seed=9999)
    with torch.no_grad():
        clouds = model.draw(network, unseen, clouds=5, generator=generator)
        assert set(model.predict(network, unseen)) == {"spectrum"}
    found = clouds[..., 0].mean(dim=2).numpy()
    assert np.mean(np.sign(found) == np.sign(drift)[:, None]) > 0.9


def test_with_contrast_the_flow_gets_the_mean_and_the_magnified_difference():
    fields = {"spectra": {"a": 7, "b": 7}, "hints": {"hint": 2}, "autoencoder": SMALL}
    plain, contrasted = (SpectrumInversion(**fields, **EVERY_TERM, contrast=c) for c in (0, 4))
    network = built(plain)
    by_hand = {**arrays(5), "a": normal(5, 7), "b": normal(5, 7, seed=3), "hint": normal(5, 2)}
    mean, half = by_hand["a"], by_hand["b"] / 8
    given = {**by_hand, "a": mean + half, "b": mean - half}

    def results(model, inputs):
        generator = torch.Generator().manual_seed(0)
        terms = model.losses(network, inputs, generator)
        clouds = model.draw(network, inputs, clouds=2, generator=generator)
        return clouds, terms["posterior"], terms["reverse_mmd"]

    torch.testing.assert_close(results(contrasted, given), results(plain, by_hand))
    one, other = (model.losses(network, given, None)["spectrum"] for model in (plain, contrasted))
    assert one == other  # the predicted spectra are still those of the detectors


@pytest.mark.parametrize(
    "fields",
    [{"spectra": {"a": 4}}, {"spectra": {"a": 3, "b": 5}}, {"flow": Joint()}, {"contrast": -1}],
)
def test_contrast_needs_a_pair_of_spectra_that_conditions_the_flow(fields):
    with pytest.raises(ConfigError, match="contrast"):
        SpectrumInversion(**{"spectra": {"a": 4, "b": 4}, "contrast": 2, **fields})


def test_code_noise_sets_the_entropy_of_the_codes_and_keeps_its_released_default():
    fields = {"spectra": {"spectrum": 4}, "autoencoder": CloudMixture(features=3, latent=2)}
    default, quiet = SpectrumInversion(**fields), SpectrumInversion(**fields, code_noise=0.02)
    network, given = built(default), {"particles": normal(5, 32, 3), "spectrum": normal(5, 4)}
    wide, narrow = (model.losses(network, given, None)["posterior"] for model in (default, quiet))
    assert (narrow - wide).item() == pytest.approx(9 * np.log(0.05 / 0.02), rel=1e-4)
    with pytest.raises(ConfigError, match="code_noise"):
        SpectrumInversion(**fields, code_noise=0)


def cold_beams(rows, seed):
    """Opposite cold beams in column 1, and a spectrum that gives the direction and the mixing."""
    rng = np.random.default_rng(seed)
    direction = rng.choice([-1, 1], rows)
    counter = rng.choice([0, 4, 8, 16], rows) / 64
    clouds = 0.01 * rng.standard_normal((rows, 64, 2))
    clouds[..., 1] += direction[:, None] * np.where(np.arange(64) / 64 < counter[:, None], -1, 1)
    spectrum = np.stack([direction, 4 * np.sqrt(counter) - 1, rng.standard_normal(rows)], axis=1)
    both = {"particles": clouds, "spectrum": spectrum}
    return {n: torch.tensor(a, dtype=torch.float32) for n, a in both.items()}, direction, counter


WITH_MIXTURE = SpectrumInversion(
    spectra={"spectrum": 3},
    autoencoder=CloudMixture(features=2, latent=2, components=4, points=64, focus=1, device="cpu"),
    flow=Conditional(blocks=2, summary=4),
    posterior_weight=0.1,
)


def test_the_code_of_a_mixture_keeps_the_direction_and_the_moments():
    given, direction, _ = cold_beams(12, seed=0)
    network = built(WITH_MIXTURE)
    with torch.no_grad():
        network.cloud.scale.centre += 0.7
        network.cloud.scale.log_spread -= 1.5
        assert WITH_MIXTURE.encode(network, given)[:, 0].tolist() == direction.tolist()
        decoded = WITH_MIXTURE.reconstruct(network, given)
    for moment in (torch.mean, torch.std):
        expected = moment(given["particles"], dim=1)
        torch.testing.assert_close(moment(decoded, dim=1), expected, rtol=1e-3, atol=1e-6)


def test_a_code_in_the_far_tail_gives_a_finite_cloud():
    network = built(WITH_MIXTURE).cloud
    code = network.from_vector(1e3 * normal(20, 7))
    assert network.mixture.decode(code).isfinite().all()


@pytest.mark.slow
def test_with_a_mixture_every_draw_has_the_counter_streaming_fraction():
    network, generator = trained(WITH_MIXTURE, cold_beams, steps=400)
    unseen, direction, counter = cold_beams(64, seed=9999)
    with torch.no_grad():
        flows = WITH_MIXTURE.draw(network, unseen, clouds=9, generator=generator)[..., 1].numpy()
    assert np.mean(np.sign(flows.mean(axis=2)) == direction[:, None]) > 0.98
    assert np.abs(counter_fraction(flows) - counter[:, None]).mean() < 0.03


# ---------------------------------------------------------------- sizes


def test_the_example_paper_size_has_the_published_sizes():
    model = plugins.build(read_config(CONFIGS / "paper-size.yaml").learners.model, "model")
    network = model.build()
    assert sum(p.numel() for p in network.parameters()) == pytest.approx(3_699_520, rel=0.013)
    assert model.encode(network, arrays(2)).shape == (2, 544)
    assert model.reconstruct(network, arrays(2)).shape == (2, 4096, 6)


def test_the_published_design_has_the_published_size():
    """3,699,520 as published, less 4,354 constants that its framework counts as parameters."""
    published = {
        "use": "learners.inversion:SpectrumInversion",
        "spectra": {"spectrum": 512},
        "autoencoder": {
            "encoder": [16, 32, 64, 128, 256, 608],
            "heads": [544],
            "latent": 544,
            "decoder": {"channels": [16, 8]},
            "points": 4096,
        },
        "flow": {"use": "learners.flows:Joint", "blocks": 4, "hidden": 256},
        "posterior_weight": 0,
    }
    model = plugins.build(published, "model")
    network = model.build()
    assert sum(p.numel() for p in network.parameters()) == 3_695_166
    constants = sum(b.numel() for b in network.buffers())
    assert constants == 2 * 4 * 544  # the permutations and their inverses
    assert sum(p.numel() for p in network.cloud.parameters()) == 2_017_598


def test_spectra_are_joined_and_parted_by_name():
    model = SpectrumInversion(spectra={"there": 3, "back": 4}, autoencoder=SMALL)
    given = arrays(2) | {"there": normal(2, 3), "back": normal(2, 4)}
    predicted = model.predict(built(model), given)
    assert {name: tuple(s.shape) for name, s in predicted.items()} == {
        "there": (2, 3),
        "back": (2, 4),
    }
    assert model.needs() == {"particles": (None, 6), "there": (3,), "back": (4,)}


def test_what_cannot_be_is_refused():
    with pytest.raises(ConfigError, match="at least 64 dimensions"):
        SpectrumInversion(flow=Joint()).build()
    with pytest.raises(ConfigError, match="hints"):
        SpectrumInversion(spectra={"s": 3}, hints={"edge": 2}, flow=Joint()).build()
    with pytest.raises(ConfigError, match="hints"):
        SpectrumInversion(spectra={"s": 3}, hints={"s": 3})
    with pytest.raises(ConfigError, match="spectrum_slope"):
        SpectrumInversion(spectrum_slope=-1.0)
    with pytest.raises(ConfigError, match="cycle_weight"):
        SpectrumInversion(cycle_weight=-1.0)
    with pytest.raises(ConfigError, match="spectra"):
        SpectrumInversion(spectra={})
    with pytest.raises(ConfigError, match="clamp"):
        Conditional(clamp=0.0)
