"""Plug-ins have an optional member whether they define it, set it or forward it."""

from types import SimpleNamespace
from typing import Protocol

import pytest

from transforms.subsample import Subsample
from workflow.data.abilities import transform_abilities as abilities
from workflow.ingest import chain as chains
from workflow.ingest.local.trained_chain import UnlessRandom

PROTOCOLS = [
    value
    for value in vars(abilities).values()
    if isinstance(value, type)
    and Protocol in value.__bases__
    and value.__module__ == abilities.__name__
]


@pytest.mark.parametrize("ability", PROTOCOLS)
def test_an_ability_is_one_member(ability):
    (name,) = (name for name in vars(ability) if not name.startswith("_"))
    assert abilities.supports(SimpleNamespace(**{name: dict}), ability)
    assert not abilities.supports(SimpleNamespace(**{name: None}), ability)
    assert not abilities.supports(object(), ability)


def test_a_wrapper_has_the_abilities_that_it_forwards():
    stage = Subsample(particles=8, ranges=2)
    wrapped = [UnlessRandom(stage)]
    assert chains.partial_reads(wrapped) == stage.reads() != {}
    assert chains.offered_records(wrapped, ["e/weighting"]) == ("e/weighting",)


def test_settings_that_share_the_name_of_an_ability_are_ignored():
    stage = SimpleNamespace(
        needs=lambda: ("u",),
        makes=lambda: {"x": (2,)},
        optional=True,
        static=("u",),
        species=["e", "i"],
        windows=3,
    )
    chains.check([stage], ["u", "e/momentum"])
    assert chains.missing_records([stage], []) == ("u",)
    assert chains.time_windows([stage]) is None
