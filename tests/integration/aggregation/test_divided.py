"""Rules that compare whole gradients are divided, and their cost follows the stated f."""

import re
from dataclasses import dataclass

import numpy as np
import pytest
import torch

import billow
from learners import reducers
from learners.peers.chunks import put_update
from learners.reducers.gram_rules import fit_rule
from learners.reducers.pairwise import precise_gram
from learners.reducers.rules import protect_statistics
from learners.reducers.tensors import COLUMNS
from tests.support.robust import config, events, falsify_gram
from workflow.averaging.traits import RuleTraits
from workflow.driver.launch import load_plan

MIXING = {"rule": "mixed_trimmed_mean"}
LIES = {
    "slight": lambda gram: gram * (1 + 1e-8),
    "reordered": lambda gram: gram[::-1, ::-1],
    "negative": lambda gram: -1e300 * gram,
    "NaN": lambda gram: gram * np.nan,
}


def use(name, **fields):
    return {"use": f"learners.reducers:{name}", **fields}


@dataclass(frozen=True)
class Undivided:
    inner: billow.Rule

    def __call__(self, gradients):
        return self.inner(gradients)


class Halved(reducers.Krum):
    def __call__(self, gradients):
        return super().__call__(gradients) / 2


def weights(run):
    return billow.load_model(run.folder).network.weight.detach().numpy()


@pytest.mark.medium
@pytest.mark.parametrize(
    "rule",
    [
        *map(use, ("mixed_trimmed_mean", "krum", "bulyan", "centred_clipping")),
        use("Bucketing", rule=use("geometric_median")),
        use("AdaptiveClipping", max_byzantine=1, rule=use("mixed_trimmed_mean")),
    ],
    ids=lambda rule: rule["use"],
)
def test_a_divided_rule_gives_the_weights_of_the_whole_one(tmp_path, rule):
    attack = "learners.attacks.2={use: 'learners.attacks:SignFlip', scale: 1e20}"
    whole = {"use": f"{__name__}:Undivided", "inner": rule}
    runs = [
        billow.run(config(7, rule=one, max_byzantine=1), attack, inline=True, out=tmp_path / name)
        for name, one in (("divided", rule), ("whole", whole))
    ]
    assert not runs[0].summary["updates_skipped"]
    np.testing.assert_allclose(*map(weights, runs), atol=1e-6)


def test_a_chunk_protects_buffers_across_its_blocks():
    gradients = np.random.default_rng(0).standard_normal((5, 2 * COLUMNS + 9), np.float32)
    expected = reducers.krum(gradients)
    protect_statistics(reducers.krum, gradients, expected, buffers=20)
    out = torch.empty(len(expected))
    fitted = fit_rule(reducers.krum, precise_gram(gradients))
    put_update(fitted, [*torch.tensor(gradients)], out, buffers=20)
    np.testing.assert_array_equal(out, expected)


def test_a_subclass_with_its_own_call_is_not_bypassed():
    own = Halved(max_byzantine=1)
    mixed = reducers.NearestNeighbourMixing(max_byzantine=1, rule=own)
    assert not any(RuleTraits.of(rule).is_divisible for rule in (own, mixed))
    assert mixed(np.ones((3, 2), np.float32)).tolist() == [0.5, 0.5]


@pytest.mark.medium
@pytest.mark.parametrize("lie", LIES)
@pytest.mark.parametrize("rule", ["mixed_trimmed_mean", "geometric_median"])
def test_a_lie_about_a_gram_matrix_is_named_and_changes_no_bit(tmp_path, monkeypatch, rule, lie):
    settings = config(rule=rule, max_byzantine=1)
    clean = billow.run(settings, inline=True, out=tmp_path / "clean")
    chances = [True, True]  # the step and its traced repetition; the replacement is honest
    falsify_gram(monkeypatch, lambda g: g.rank == 3 and chances and chances.pop(), LIES[lie])
    run = billow.run(settings, inline=True, out=tmp_path / "run")
    assert [*run.summary["suspects"]] == ["learner-3"]
    assert run.summary["weights_digest"] == clean.summary["weights_digest"]


@pytest.mark.medium
def test_another_processors_rounding_is_no_lie(tmp_path, monkeypatch):
    falsify_gram(monkeypatch, lambda group: group.rank == 3, lambda gram: gram * (1 + 1e-14))
    run = billow.run(config(**MIXING), inline=True, out=tmp_path / "run")
    assert not events(run, "reduce/rolled_back")


@pytest.mark.medium
def test_replicated_reducers_outvote_a_lie_about_a_gram_matrix(tmp_path, monkeypatch):
    settings = config(3, rule="geometric_median", count=2, replicas=3)
    clean = billow.run(settings, inline=True, out=tmp_path / "clean")
    falsify_gram(monkeypatch, lambda group: group.rank == 8, LIES["reordered"])
    run = billow.run(settings, inline=True, out=tmp_path / "run")
    assert [*run.summary["suspects"]] == ["reducer-5"]
    assert run.summary["weights_digest"] == clean.summary["weights_digest"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("learners", "reducer", "expected"),
    [
        (8, {}, 1.75),
        (8, {"rule": "median"}, 4.375),
        (16, {"rule": "median", "max_byzantine": 1}, 2.8125),
        (16, MIXING, 2.8125),
        (8, {"rule": "krum", "max_byzantine": 2}, 3.5),
        (5, {"rule": {"use": f"{__name__}:Halved"}, "max_byzantine": 1}, 5),
    ],
)
def test_check_states_what_a_learner_sends(tmp_path, capsys, learners, reducer, expected):
    settings = config(learners, 400, **reducer) | {"limits": {"max_steps": 1}}
    settings["source"]["producer"]["outputs"] = 200
    billow.check(settings)
    stated = 2**20 * float(re.search(r"sends about (\S+) MiB", capsys.readouterr().out)[1])
    (block,) = events(billow.run(settings, inline=True, out=tmp_path / "run"), "reduce/block")
    assert [stated, block["sent_bytes"]] == pytest.approx([expected * 4 * 400 * 401] * 2, rel=0.03)


@pytest.mark.medium
@pytest.mark.parametrize(("count", "f", "warns"), [(16, None, True), (16, 7, 0), (5, None, 0)])
def test_check_warns_if_stating_f_would_save_most(caplog, count, f, warns):
    billow.check(config(count, rule="median", max_byzantine=f))
    assert ("sends 8.4 gradients" in caplog.text) == ("max_byzantine" in caplog.text) == warns


@pytest.mark.parametrize(
    "rule",
    [
        "mixed_trimmed_mean",
        use("NearestNeighbourMixing", rule=use("TrimmedMean")),
        use("NearestNeighbourMixing", max_byzantine=2, rule=use("trimmed_mean")),
    ],
)
def test_the_stated_f_reaches_every_part_of_a_rule(rule):
    expected = reducers.NearestNeighbourMixing(max_byzantine=2, rule=reducers.TrimmedMean(trim=2))
    assert load_plan(config(rule=rule, max_byzantine=2)).rule == expected


@pytest.mark.parametrize("rule", reducers.NAMES[1:])
def test_every_rule_is_divided_and_waits_for_an_honest_majority(rule):
    plan = load_plan(config(11, rule=rule, max_byzantine=2, quorum=1))
    traits = RuleTraits.of(plan.rule)
    assert (traits.is_divisible, traits.faults_among(11)) == (True, 2)
    assert plan.quorum == (11 if rule == "bulyan" else 5)


@pytest.mark.parametrize(
    ("reducer", "message"),
    [
        ({"max_byzantine": 1}, "no effect on the mean"),
        ({"rule": use("TrimmedMean", trim=1), "max_byzantine": 2}, "has trim: 1"),
        ({"rule": "median", "max_byzantine": 3}, "tolerate at most 2"),
        ({"momentum": 0.8}, "no effect on the mean"),
        ({"rule": "median", "momentum": 0.8, "redundancy": 3}, "voting"),
    ],
)
def test_settings_that_disagree_are_refused(reducer, message):
    with pytest.raises(billow.ConfigError, match=message):
        load_plan(config(**reducer))
