"""The moments of many samples merge at once, to the same statistics as one by one."""

import pickle
from dataclasses import dataclass
from functools import reduce

import numpy as np
import pytest

from transforms.channel_normaliser import ChannelNormaliser
from transforms.normalise import RunningNormaliser
from workflow.data.types import Box, Sample
from workflow.ingest.moments import merge_all, packed

BOX = Box(index=0, offset=(0,), extent=(1,))


def fields(count=40):
    """Return arrays (2, cells) of different sizes, whose first channel is constant."""
    rng = np.random.default_rng(0)
    drifting = (1e6 + i + 2.0 ** (i / 4) * rng.normal(size=3 + i) for i in range(count))
    return [np.stack([np.full_like(values, 0.1), values]) for values in drifting]


def measured(normaliser, arrays):
    samples = (Sample(stream="", iteration=0, time_s=0, box=BOX, arrays={"u": u}) for u in arrays)
    return [normaliser.measure(sample) for sample in samples]


def sent(moments):
    return pickle.loads(pickle.dumps(packed(moments)))


def test_the_statistics_are_those_of_all_values_and_do_not_depend_on_the_transport():
    normaliser, arrays = ChannelNormaliser(), fields()
    each = measured(normaliser, arrays)
    merged = merge_all(normaliser, each[0], each[1:])
    values = np.concatenate(arrays, axis=1)
    assert (merged["samples"], merged["u/count"]) == (40, values.shape[1])
    np.testing.assert_allclose(merged["u/mean"], values.mean(axis=1), rtol=1e-14)
    np.testing.assert_allclose(merged["u/m2"] / values.shape[1], values.var(axis=1), atol=1e-25)
    assert merged.keys() == reduce(normaliser.merge, each).keys()
    np.testing.assert_equal(merge_all(normaliser, each[0], sent(each[1:])), merged)


@dataclass(frozen=True, kw_only=True)
class Latest(RunningNormaliser):
    def merge(self, old, new):
        return dict(new)


@pytest.mark.parametrize(
    ("normaliser", "count"),
    [(ChannelNormaliser(), 16), (ChannelNormaliser(freeze_after=25), 40), (Latest(), 40)],
    ids=["few", "freezing", "own merge"],
)
def test_samples_are_merged_one_by_one_where_that_matters(normaliser, count):
    each = measured(normaliser, [u[:, :3] for u in fields(count)])
    expected = reduce(normaliser.merge, each, {})
    np.testing.assert_equal(merge_all(normaliser, {}, sent(each)), expected)
