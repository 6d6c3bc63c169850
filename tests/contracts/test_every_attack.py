"""What every attack promises, and what each one does."""

from __future__ import annotations

import pickle

import numpy as np
import pytest

from learners.attacks import (
    Constant,
    Denormal,
    Forged,
    GaussianNoise,
    Infinite,
    InOneLayer,
    NotANumber,
    OldGradient,
    OldWeights,
    SignFlip,
    Sometimes,
)
from workflow.errors import ConfigError

ATTACKS = [
    SignFlip(),
    SignFlip(scale=10.0),
    GaussianNoise(scale=3.0),
    NotANumber(),
    NotANumber(share=0.001),
    Constant(value=5.0),
    Infinite(share=0.01),
    Denormal(),
    InOneLayer(attack=SignFlip(), begin=0.5, end=0.6),
    Forged(attack=SignFlip()),
    Sometimes(attack=SignFlip(), share=1.0),
]


@pytest.fixture(params=ATTACKS, ids=repr)
def attack(request):
    return request.param


def values(d=5_000):
    return np.random.default_rng(1).standard_normal(d).astype(np.float32)


def lie(attack, seed=2):
    return attack(values(), step=3, rng=np.random.default_rng(seed))


def test_a_lie_has_the_form_of_a_gradient_and_differs_from_it(attack):
    assert lie(attack).shape == (5_000,)
    assert lie(attack).dtype == np.float32
    assert not np.array_equal(lie(attack), values())


def test_a_lie_repeats_from_its_generator_and_leaves_the_gradient_alone(attack):
    honest = values()
    honest.flags.writeable = False
    first = attack(honest, step=3, rng=np.random.default_rng(2))
    assert first.tobytes() == lie(attack).tobytes()


def test_an_attack_travels_and_compares(attack):
    assert pickle.loads(pickle.dumps(attack)) == attack


def test_sign_flip_points_the_other_way():
    assert np.array_equal(lie(SignFlip(scale=2.0)), -2 * values())


def test_noise_has_the_size_it_was_given():
    noise = lie(GaussianNoise(scale=3.0)) - values()
    assert np.isclose(noise.std(), 3 * np.sqrt(np.mean(values() ** 2)), rtol=0.05)
    assert not np.array_equal(noise, lie(GaussianNoise(scale=3.0), seed=5) - values())


def test_not_a_number_is_in_the_chosen_share():
    assert np.isnan(lie(NotANumber())).all()
    few = lie(NotANumber(share=0.001))
    assert np.isnan(few).sum() == 5
    assert np.array_equal(few[np.isfinite(few)], values()[np.isfinite(few)])
    assert np.isnan(lie(NotANumber(share=1e-9))).sum() == 1
    with pytest.raises(ConfigError, match="0 < share <= 1"):
        NotANumber(share=0.0)


def test_constant_is_constant():
    assert (lie(Constant(value=5.0)) == 5.0).all()


def test_infinity_and_next_to_nothing():
    assert np.isinf(lie(Infinite(share=0.001))).sum() == 5
    small = lie(Denormal())
    assert (small != 0).all()
    assert np.abs(small).max() < np.finfo(np.float32).tiny
    assert np.array_equal(np.sign(small), np.sign(values()))


def test_a_lie_in_one_layer_leaves_the_others_alone():
    wrong = np.flatnonzero(lie(InOneLayer(attack=SignFlip(), begin=0.5, end=0.6)) != values())
    assert (wrong[0], wrong[-1], len(wrong)) == (2_500, 2_999, 500)
    with pytest.raises(ConfigError, match="begin < end"):
        InOneLayer(attack=SignFlip(), begin=0.5, end=0.5)


def test_lying_sometimes_is_being_honest_else():
    attack, rng = Sometimes(attack=SignFlip(), share=0.2), np.random.default_rng(7)
    lies = [not np.array_equal(attack(values(), step=i, rng=rng), values()) for i in range(500)]
    assert 70 < sum(lies) < 130


def test_what_lies_before_there_is_a_gradient_cannot_be_wrapped():
    for wrap in (Sometimes, InOneLayer):
        with pytest.raises(ConfigError, match=r"but OldWeights\(age=3\) acts before"):
            wrap(attack=OldWeights(age=3))


def test_an_old_gradient_is_as_old_as_was_asked():
    attack, rng = OldGradient(age=2), np.random.default_rng(1)
    made = [attack(np.full(3, s, np.float32), step=s, rng=rng)[0] for s in range(6)]
    assert made == [0, 0, 0, 1, 2, 3]
    with pytest.raises(ConfigError, match="at least 1 step"):
        OldGradient(age=0)
