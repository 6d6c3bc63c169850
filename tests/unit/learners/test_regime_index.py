"""The index of `RegimeBalanced` chooses the sample that a ranking of all samples would."""

import numpy as np
import pytest

from learners.protocols import SAMPLE, ReservoirView
from learners.replay_policies import RegimeBalanced

HELD, TOTAL = 40, 600


def products(samples):
    def in_octave(logarithms):
        octaves = np.nan_to_num(np.floor(logarithms), nan=1e9)
        return (octaves[:, None] == octaves).sum(axis=1)

    paces = samples["spread"] if np.isnan(samples["pace"]).all() else samples["pace"]
    tags = (samples["number"] + 1) * (np.sqrt(5) - 1) / 2 % 1
    return tags * in_octave(paces) * in_octave(samples["spread"])


@pytest.mark.parametrize("evicts_at_random", [False, True])
@pytest.mark.parametrize("unknown", [0, 0.3, 0.99, 1])
@pytest.mark.parametrize("octaves", [0.1, 2, 30])
def test_the_same_sample_leaves(octaves, unknown, evicts_at_random):
    rng, policy = np.random.default_rng(0), RegimeBalanced()
    table = np.zeros(TOTAL, SAMPLE)
    table["number"] = np.arange(TOTAL)
    table["spread"] = octaves * (rng.normal(size=TOTAL) + np.linspace(0, 3, TOTAL))
    table["pace"] = np.where(rng.random(TOTAL) < unknown, np.nan, octaves * rng.normal(size=TOTAL))
    slots = np.arange(HELD)
    held = ReservoirView(table, slots)
    for slot in range(HELD, TOTAL):
        ranked = products(table[[*slots, slot]])
        assert policy.keeps(table[slot], held, 0) == (ranked.argmax() < HELD)
        place = policy.evicts(table[slot], held, 0, rng)
        assert place == ranked[:-1].argmax()
        if ranked.argmax() < HELD:
            held.replace(int(rng.integers(HELD)) if evicts_at_random else place, slot)
