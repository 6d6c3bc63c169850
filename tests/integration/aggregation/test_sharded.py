"""Several reducers make the update that one makes, bit for bit, even if one is killed."""

import pytest

from workflow.errors import ConfigError

SHORT = "source.producer.last_step=30"
MESH = "{use: 'workflow.averaging:Mesh', rows: 2, columns: 2}"


def first(gradients):
    return gradients[0]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("averaging", "plan"),
    [("Direct", "direct"), ("Ring", "ring"), ("Grid", "grid"), (MESH, "ring")],
    ids=["direct", "ring", "grid", "mesh"],
)
def test_however_they_add_up_the_weights_are_those_of_one_reducer(
    run_small, reference_run, averaging, plan
):
    one = reference_run("learners.count=4", SHORT)
    four = run_small(
        "learners.count=4", "reducer.count=4", f"reducer.averaging={averaging}", SHORT, inline=True
    )
    assert four.summary["status"] == "ended", four.explain()
    assert four.summary["weights_digest"] == one.summary["weights_digest"]
    assert {e["plan"] for e in four.events("reduce/update")} == {plan}


@pytest.mark.medium
def test_a_rule_for_each_value_by_itself_is_shared_out_too(run_small):
    liar = "learners.attacks={3: {use: 'learners.attacks:SignFlip', scale: 50}}"
    five = ("learners.count=5", "replay.micro_batches=2", "reducer.rule=median", liar, SHORT)
    one = run_small(*five, inline=True, name="one")
    three = run_small(*five, "reducer.count=3", inline=True, name="three")
    assert three.summary["weights_digest"] == one.summary["weights_digest"]
    assert three.summary["training_steps"] > 10
    told, wanted = (run.events("reduce/update")[-1]["guarantee"] for run in (three, one))
    assert told["bound"] == pytest.approx(wanted["bound"], rel=1e-4)
    # The closest gradients are equal, so their spread is rounding error, which depends on the CPU.
    assert told["spread"] == pytest.approx(wanted["spread"], abs=1e-5)
    assert told == wanted | {name: told[name] for name in ("spread", "likely", "bound")}
    assert three.summary["updates_skipped"] == 0


@pytest.mark.medium
@pytest.mark.parametrize("rule", ["krum", "multi_krum", "geometric_median", "centred_clipping"])
def test_a_rule_by_distance_is_shared_out_too(run_small, rule):
    liar = "learners.attacks={3: {use: 'learners.attacks:SignFlip', scale: 1e6}}"
    five = ("learners.count=5", f"reducer.rule={rule}", liar, SHORT)
    one = run_small(*five, inline=True, name="one")
    three = run_small(*five, "reducer.count=3", inline=True, name="three")
    assert three.summary["updates_skipped"] == 0
    assert three.summary["loss_last"] == pytest.approx(one.summary["loss_last"], rel=1e-4)


@pytest.mark.medium
@pytest.mark.parametrize("rule", ["mean", "trimmed_mean", "krum"])
def test_one_offer_of_another_size_is_set_aside_whoever_gets_it(run_small, rule):
    common = ("learners.count=4", f"reducer.rule={rule}", "limits.max_steps=5")
    common += ("learners.use=tests.support.plugins.faulty_learners:Short",)
    one, two = (run_small(*common, f"reducer.count={n}", inline=True, name=f"{n}") for n in (1, 2))
    assert one.summary["updates_skipped"] == two.summary["updates_skipped"] == 0
    assert one.summary["weights_digest"] == two.summary["weights_digest"]
    assert set(two.summary["suspects"]) == {"learner-2"}


@pytest.mark.medium
def test_they_check_what_was_voted_for(run_small, reference_run):
    votes = ("learners.count=3", "replay.micro_batches=3", "reducer.redundancy=3", SHORT)
    lie = "attack: {use: 'learners.attacks:SignFlip'}"
    forger = f"learners.attacks.1={{use: 'learners.attacks:Forged', {lie}}}"
    clean = reference_run("learners.count=3", SHORT)
    forged = run_small(*votes, forger, "reducer.count=2", inline=True, name="forged")
    assert forged.summary["weights_digest"] == clean.summary["weights_digest"]
    assert set(forged.summary["suspects"]) == {"learner-1"}


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_in_a_run_a_killed_one_is_replaced(run_small, reference_run):
    kill = "faults=[{at_step: 5, actor: reducer-1}]"
    clean = reference_run(SHORT)
    killed = run_small(SHORT, "reducer.count=2", kill, inline=False, name="killed")
    assert killed.summary["status"] == "ended", killed.explain()
    assert killed.summary["weights_digest"] == clean.summary["weights_digest"]
    assert killed.summary["updates_skipped"] == 0
    assert killed.summary["restarts"] == 1


@pytest.mark.parametrize(
    ("overrides", "says"),
    [
        ([f"reducer.rule={__name__}:first"], "each of the 4 reducers sees only a shard"),
        (["reducer.rule=median", "reducer.averaging=Ring"], "partial sums, but Median"),
        (
            ["reducer.averaging={use: 'workflow.averaging:Mesh', rows: 1, columns: 3}"],
            "outside the 1 x 3 mesh",
        ),
        (["reducer.averaging=Rings"], "Did you mean 'Ring'"),
    ],
)
def test_what_several_reducers_cannot_do_is_refused(run_small, overrides, says):
    with pytest.raises(ConfigError, match=says):
        run_small("reducer.count=4", *overrides, inline=True)


def test_offers_to_a_rule_that_compares_them_are_not_compressed(run_small):
    less = "reducer.compression={use: 'learners.reducers.compression:HardThreshold'}"
    for several in ("reducer.count=1", "reducer.count=2"):
        with pytest.raises(ConfigError, match=r"values as zeros.*the rule Median\(\)"):
            run_small("reducer.rule=median", several, less, inline=True)
