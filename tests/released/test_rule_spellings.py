"""Rules, attacks and configs that were written when `max_byzantine` was called `liars`."""

import inspect
import pickle
from dataclasses import FrozenInstanceError, dataclass, fields, replace

import numpy as np
import pytest

from learners.collusion import InnerProduct, apply_attack
from learners.reducers import Krum, NearestNeighbourMixing, median
from learners.reducers.bounds import guarantee
from learners.reducers.mixing import reduce_tolerance
from learners.reducers.pairwise import squared_distances
from workflow import plugins
from workflow.aliases import canonical_specs
from workflow.averaging.traits import RuleTraits

GRADIENTS = np.random.default_rng(0).standard_normal((7, 5), dtype=np.float32)


@dataclass(frozen=True, kw_only=True)
class Scaled(Krum):
    scale: float = 2.0

    def __call__(self, offers):
        return self.scale * super().__call__(offers=offers)


@dataclass(frozen=True, kw_only=True)
class WithDefault(Krum):
    liars: int = 3


@dataclass(frozen=True, kw_only=True)
class Redeclared(Krum):
    liars: int

    def __post_init__(self):
        object.__setattr__(self, "liars", abs(self.liars))


class Plain(Krum):
    def __init__(self, liars):
        super().__init__(liars=liars)


@dataclass(frozen=True)
class Own:
    liars: int

    def __call__(self, offers):
        return np.sort(offers, axis=0)[self.liars]


def test_built_in_rules_take_and_show_the_old_name():
    rule = Krum(liars=2)
    assert rule == Krum(max_byzantine=2) == pickle.loads(pickle.dumps(rule))
    assert rule.liars == 2
    assert np.array_equal(rule(offers=GRADIENTS), rule(GRADIENTS))
    assert rule.kappa(offers=7, liars=2) == rule.kappa(7, 2)
    with pytest.raises(FrozenInstanceError):
        rule.liars = 1


@pytest.mark.parametrize("kind", [Scaled, WithDefault, Redeclared, Own])
def test_users_rules_keep_their_tolerance(kind):
    rule = plugins.construct(kind, {"liars": 2}, "rule")
    assert rule == kind(liars=2)
    assert rule(GRADIENTS).shape == (5,)
    assert rule.liars == RuleTraits.of(rule).tolerated_faults == 2
    assert guarantee(rule, squared_distances(GRADIENTS))["liars"] == 2
    assert reduce_tolerance(rule, 1) == replace(rule, liars=1) == kind(liars=1)


def test_subclasses_keep_their_defaults_and_constructors():
    assert WithDefault().liars == WithDefault().max_byzantine == 3
    assert len(fields(WithDefault)) == 1
    assert Redeclared(liars=-2).max_byzantine == Plain(liars=2).max_byzantine == 2
    assert "scale" in inspect.signature(Scaled).parameters


@pytest.mark.parametrize("module", ["learners.reducers", "learners.reducers.mixing"])
def test_stored_specs_are_read_under_both_spellings(module):
    spec = {"use": f"{module}:NearestNeighbourMixing", "rule": {"use": "learners.reducers:median"}}
    old = {**spec, "liars": 2}
    assert canonical_specs(old) == {**spec, "max_byzantine": 2}
    assert plugins.build(old, "rule") == NearestNeighbourMixing(rule=median, max_byzantine=2)


def test_users_attacks_are_called_with_the_keyword_that_they_take():
    class Doubled(InnerProduct):
        def lie(self, honest, *, liars, rule):
            return liars * super().lie(honest, liars=liars, rule=rule)

    attacked = apply_attack(Doubled(), GRADIENTS, liars=2, rule=median, step=0, rng=None)
    assert np.allclose(attacked[7:], -0.2 * GRADIENTS.mean(axis=0))
