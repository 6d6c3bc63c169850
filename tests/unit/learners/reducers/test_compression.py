"""What reducers leave out of their sums is late and never lost."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from learners.reducers.compression import (
    HardThreshold,
    sparsify,
    split_chunks,
    sum_chunks,
    to_dense,
)
from workflow.errors import ConfigError


@given(st.integers(1, 200), st.floats(0.01, 1), st.integers(1, 5), st.integers(0, 99))
def test_what_travels_and_what_stays_are_the_values_bit_for_bit(size, density, refresh, seed):
    rng, memory = np.random.default_rng(seed), {}
    rule = HardThreshold(density=density, refresh=refresh)
    for step in range(7):
        values = rng.standard_normal(size, dtype=np.float32)
        before = memory.get("threshold")
        places, memory = rule.compress(values, memory, step=step)
        sent = np.zeros_like(values)
        sent[places] = values[places]
        assert np.array_equal(sent + memory["left"], values)
        assert not np.any(sent * memory["left"])
        if step % refresh:
            assert memory["threshold"] == before
        else:
            assert len(places) == pytest.approx(density * size, abs=1)


@given(st.integers(1, 60), st.integers(1, 9), st.integers(0, 99))
def test_sums_of_sparse_pieces_are_those_of_whole_ones(size, pieces, seed):
    rng = np.random.default_rng(seed)
    wholes, cuts = np.zeros((3, size)), []
    for whole in wholes:
        places = np.flatnonzero(rng.random(size) < 0.3)
        whole[places] = rng.integers(1, 9, len(places))
        cuts.append(split_chunks(places, whole[places], size=size, pieces=pieces))
    sums = [sum_chunks(three) for three in zip(*cuts, strict=True)]
    expected = np.array_split(wholes.sum(axis=0), pieces)
    assert all(np.array_equal(to_dense(s), e) for s, e in zip(sums, expected, strict=True))


def descend(compression, *, forget=False):
    """Distance to the minimum of sum((w - target)^2 h / 2), after 800 steps of two reducers."""
    rng = np.random.default_rng(0)
    target, steepness = rng.standard_normal(500), 10 ** rng.uniform(-1.5, 0, 500)
    weights = np.zeros(500, dtype=np.float32)
    memories = [{}, {}]
    for step in range(800):
        sums = []
        for share, memory in enumerate(memories):
            noise = rng.standard_normal(500) / 100
            values = ((weights - target) * steepness + noise).astype(np.float32)
            sent, _, memories[share] = sparsify(
                compression, values, {} if forget else memory, step=step
            )
            sums.append(sent)
        weights -= np.float32(0.1) * np.mean(sums, axis=0)
    return np.linalg.norm(weights - target)


@pytest.mark.medium
def test_with_a_twentieth_of_the_values_learning_goes_on_because_the_rest_comes_later():
    few = HardThreshold(density=0.05, refresh=20)
    whole = descend(HardThreshold(density=1.0))
    assert descend(few) < 1.2 * whole
    assert descend(few, forget=True) > 10 * whole


def test_settings_that_make_no_sense_are_refused():
    for fields in ({"density": 0}, {"density": 1.5}, {"refresh": 0}):
        with pytest.raises(ConfigError, match="requires 0 < density <= 1"):
            HardThreshold(**fields)
