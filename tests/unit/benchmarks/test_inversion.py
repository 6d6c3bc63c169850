"""`billow bench inversion`: its training goes on where it stopped, and it reads real data right."""

import dataclasses

import numpy as np
import pytest

from benchmarks.learning import inversion_cases as cases
from benchmarks.learning.inversion_training import Recipe, checkpoints, scale_of, train
from learners.autoencoder import PointCloudVAE
from transforms.normalise import RunningNormaliser
from workflow.data.types import Box
from workflow.errors import ConfigError

SMALL = PointCloudVAE(features=6, encoder=(4,), latent=2, decoder=(4,), points=8, device="cpu")
RECIPE = Recipe(
    model=SMALL,
    normaliser=RunningNormaliser(),
    rows=4,
    phases=((5, 1e-2), (8, 1e-3)),
    save_every=3,
)


def samples(count=5, first=0):
    rng = np.random.default_rng(first)
    box = Box(index=0, offset=(0, 0, 0), extent=(1, 1, 1))
    return [
        cases.BOXES.sample("s", first + i, box, rng.normal(size=(9, 6)), np.zeros((1, 512)))
        for i in range(count)
    ]


def test_an_interrupted_training_ends_with_the_same_weights(tmp_path):
    """Also when samples still come, and the learning rate has changed before."""
    more = {"known": samples(3, first=100), "threads": 1}
    train(RECIPE, samples(), tmp_path / "whole", **more)
    cut = dataclasses.replace(RECIPE, phases=((5, 1e-2), (6, 1e-3)))
    train(cut, samples(), tmp_path / "cut", **more)
    train(RECIPE, samples(), tmp_path / "cut", **more)
    whole, resumed = (checkpoints(tmp_path / name) for name in ("whole", "cut"))
    assert list(whole) == list(resumed) == [3, 6, 8]
    (one, scale), (other, _) = (scale_of(RECIPE, found[8]) for found in (whole, resumed))
    assert all(np.array_equal(one[name], other[name]) for name in one)
    assert scale.moments["samples"] == 8


def test_published_boxes_are_read_with_their_place_and_predictions(tmp_path):
    rng = np.random.default_rng(0)
    particles, spectrum = rng.normal(size=(20, 6)), rng.normal(size=512).astype(np.float32)
    np.savez(tmp_path / "box_11.npz", particles=particles, spectrum=spectrum)
    np.savez(
        tmp_path / "box_14.npz",
        particles=particles,
        spectrum=spectrum,
        published_particles_inn=particles[:5],
        published_spectrum=spectrum + 1,
    )
    plain, told = cases.published(tmp_path)
    assert plain.clouds is None
    assert plain.sample.box.offset == (48, 96, 0)
    assert told.sample.box.offset == (48, 192, 0)
    assert told.clouds.shape == (1, 5, 6)
    np.testing.assert_array_equal(told.sample.arrays["spectrum"], spectrum)
    with pytest.raises(ConfigError, match="box_NN"):
        cases.published(tmp_path / "nothing")


def test_recorded_pairs_are_logarithms_of_power_without_the_short_window(tmp_path):
    amplitude = np.zeros((2, 1, 4, 64, 3), np.complex64)
    amplitude[1, 0, 2, 5] = [3.0, 4.0j, 0.0]
    np.savez(
        tmp_path / "pairs.npz",
        amplitude=amplitude,
        steps=[700, 720],
        box=[3],
        particles=np.ones((2, 1, 7, 6)),
        offset=[[0, 72, 0]],
        extent=[[24, 24, 12]],
    )
    (found,) = cases.recorded(tmp_path / "pairs.npz")
    assert found.key == ("recorded", 720, 3)
    assert found.box.offset == (0, 72, 0)
    assert found.arrays["light_60"][5] == pytest.approx(np.log(25))
    assert found.arrays["light_60"][6] == found.arrays["light_0"][5] == pytest.approx(np.log(1e-9))


def test_the_first_electrons_of_a_recorded_box_are_a_random_sample(tmp_path):
    np.savez(
        tmp_path / "pairs.npz",
        amplitude=np.ones((1, 1, 4, 64, 3)),
        steps=[720],
        box=[3],
        particles=np.linspace(0, 1, 4096 * 6).reshape(1, 1, 4096, 6),
        offset=[[0, 72, 0]],
        extent=[[24, 24, 12]],
    )
    (found,) = cases.recorded(tmp_path / "pairs.npz")
    assert found.arrays["particles"][:512].mean() == pytest.approx(0.5, abs=0.05)


def test_boxes_seen_in_a_mirror_are_turned_back_and_lie_where_such_boxes_lie(tmp_path):
    """Of 2 x 4 boxes each second column is mirrored: its streams change sides, and so its rows."""
    case = dataclasses.replace(cases.THERMAL, shifts=(0,))
    flow = np.array([1.0, -1.0, -1.0, 1.0]).repeat(2)  # of the rows, as simulated
    particles = np.zeros((1, 8, 5, 6), np.float32)
    particles[0, :, :, 0], particles[0, :, :, 3:] = flow[:, None], 7.0
    light = np.ones((1, 8, 1, 512))
    np.savez(tmp_path / "thermal-001.npz", particles=particles, power=light, steps=[850])
    found = list(case.samples(tmp_path, 1))
    assert [s.box.offset for s in found] == [
        (48, y, 0) for y in (32, 160, 64, 192, 160, 32, 192, 64)
    ]
    for sample in found:
        forward = sample.box.offset[1] in (32, 192)
        assert (np.sign(sample.arrays["particles"][:, 0]) == (1 if forward else -1)).all()
        mirrored = sample.box.index % 2 == 1
        assert (sample.arrays["particles"][:, 3:] == [-7.0 if mirrored else 7.0, 7.0, 7.0]).all()
        assert sample.arrays["roughness"].shape == (43,)
