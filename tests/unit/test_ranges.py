"""Ranges of particles that are read instead of all: how many, where, how often each."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from transforms.phase_space import PhaseSpace
from transforms.select import Boxes
from transforms.subsample import Subsample
from workflow.data.arrays.ranges import RangeSampling, select_ranges
from workflow.data.types import Key
from workflow.errors import ConfigError
from workflow.ingest import chain as chains

FEW = Subsample(particles=30, ranges=4)


@given(st.data())
def test_ranges_have_so_many_particles_each_once_and_in_order(data):
    wanted = data.draw(st.integers(1, 400))
    ranges = data.draw(st.integers(1, wanted))
    count = data.draw(st.integers(wanted + 1, 2000))
    rng = np.random.default_rng(data.draw(st.integers(0, 99)))
    parts = RangeSampling(particles=wanted, ranges=ranges).draw(count, rng)
    chosen = select_ranges(np.arange(count), parts)
    assert len(chosen) == wanted
    assert (np.diff(chosen) > 0).all()
    assert len(parts) <= ranges + 1  # one may go round the end


@pytest.mark.medium
@pytest.mark.parametrize(("count", "wanted", "ranges"), [(50, 20, 4), (23, 7, 3), (11, 10, 10)])
def test_every_particle_is_read_equally_often(count, wanted, ranges):
    rng, draws = np.random.default_rng(4), 4000
    seen = np.zeros(count)
    for _ in range(draws):
        seen[
            select_ranges(
                np.arange(count), RangeSampling(particles=wanted, ranges=ranges).draw(count, rng)
            )
        ] += 1
    share = wanted / count
    assert np.abs(seen / draws - share).max() < 5 * np.sqrt(share * (1 - share) / draws)


def test_a_box_with_no_more_than_are_wanted_is_read_whole():
    draw = chains.draw_ranges([FEW], seed=1)
    assert draw(Key("s", 1, 0), "e", 30) is None
    assert draw(Key("s", 1, 0), "i", 1000) is None, "another species"
    assert chains.draw_ranges([Subsample(particles=30)], seed=1) is None


def test_what_is_read_depends_on_run_seed_and_box_alone():
    first, again = (chains.draw_ranges([FEW], seed=1)(Key("s", 1, 0), "e", 1000) for _ in range(2))
    assert first == again
    for seed, key in ((2, ("s", 1, 0)), (1, ("t", 1, 0)), (1, ("s", 2, 0)), (1, ("s", 1, 3))):
        assert chains.draw_ranges([FEW], seed=seed)(Key(*key), "e", 1000) != first


def test_a_part_is_read_only_where_no_earlier_stage_wants_the_whole():
    chains.check([Boxes(indices=(0,)), FEW, PhaseSpace()], None)
    chains.check([Subsample(particles=9, species="i"), FEW, PhaseSpace()], None)
    with pytest.raises(ConfigError, match=r"subset of 'e'.*comes after Subsample"):
        chains.check([Subsample(particles=99), FEW, PhaseSpace()], None)


@pytest.mark.parametrize("ranges", [0, 31])
def test_ranges_that_cannot_be_are_refused(ranges):
    with pytest.raises(ConfigError, match="between 1 and the number of particles"):
        Subsample(particles=30, ranges=ranges)
