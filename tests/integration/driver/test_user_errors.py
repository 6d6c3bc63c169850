"""An error in a model or a transform stops the run, shows its line and loses no training."""

import json

import numpy as np
import pytest

import billow
from workflow.driver.checkpoints import resume
from workflow.errors import RunFailed

NEXT = {"use": "transforms.fields:NextStep", "records": ["u"]}
OWN = {"use": "tests.support.plugins.erring:transform"}


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    folder = tmp_path_factory.mktemp("erring")
    with billow.Writer(folder / "u.bp5") as writer:
        for step in range(50):
            writer.write(step, {"u": np.sin(np.arange(32) / 5 + step / 10)})
    return folder


@pytest.fixture
def config(place):
    (place / "broken").touch()
    flag = {"flag": str(place / "broken")}

    def make(chain=(NEXT,), network=None, **fault):
        network = network or {"use": "tests.support.plugins.erring:Net", **flag, **fault}
        return {
            "source": {"contact": str(place / "u.bp5")},
            "transforms": {"chain": [stage | flag if stage is OWN else stage for stage in chain]},
            "validation": {"evaluate_every": 5},
            "replay": {"batch_size": 4, "batches_per_sample": 2},
            "learners": {
                "optimizer": {"use": "torch.optim:Adam", "lr": 0.01},
                "model": {
                    "use": "learners.supervised:Supervised",
                    "network": network,
                },
            },
        }

    return make


def failed(config, out, *settings, inline=True):
    with pytest.raises(RunFailed):
        billow.run(config, *settings, out=out, inline=inline)
    return json.loads((out / "summary.json").read_text())


CASES = {
    "model": {"fault": "train"},
    "validation": {"fault": "validate"},
    "data error": {"fault": "data"},
    "shape": {"fault": "shape"},
    "transform": {"chain": [OWN, NEXT]},
    "transform after a window": {"chain": [NEXT, OWN]},
}
VOTES = "learners.count=3", "reducer.redundancy=3"
MEAN = "{use: 'learners.reducers:mean'}"
ON_RAY = ("model", "data error", "transform")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("case", "settings", "inline"),
    [
        *((case, (), True) for case in CASES),
        ("model", VOTES, True),
        ("shape", VOTES, True),
        *(pytest.param(case, (), False, marks=pytest.mark.slow) for case in ON_RAY),
    ],
)
def test_the_run_stops_with_a_checkpoint_and_resumes_once_the_error_is_fixed(
    request, config, place, tmp_path, case, settings, inline
):
    if not inline:
        request.getfixturevalue("ray_session")
    summary = failed(config(**CASES[case]), tmp_path / "run", *settings, inline=inline)
    assert summary["restarts"] == 0
    assert summary["suspects"] == {}
    assert "shape" in summary["reason"] if case == "shape" else "# here" in summary["reason"]
    saved = [path.name for path in (tmp_path / "run" / "checkpoints").glob("step-*")]
    assert saved == [f"step-{summary['training_steps']:06}"] * bool(summary["training_steps"])
    if not saved:  # on Ray, the transforms may fail before the learners have started
        assert not inline
        return
    (place / "broken").unlink()
    resumed = billow.resume(tmp_path / "run", inline=True).summary
    whole = billow.run(
        config(**CASES[case]), *settings, out=tmp_path / "whole", inline=True
    ).summary
    for key in ("weights_digest", "training_steps", "ledger"):
        assert resumed[key] == whole[key]


@pytest.mark.medium
@pytest.mark.parametrize(
    "settings", [(), VOTES, ("learners.count=3", "reducer.rule=median"), ("reducer.count=2",)]
)
def test_a_nan_loss_is_named_and_blames_no_learner(config, tmp_path, settings):
    summary = failed(config(fault="nan"), tmp_path / "run", "reducer.max_skipped=3", *settings)
    assert summary["reason"].startswith("NonFiniteLoss")
    assert "NaN or infinite" in summary["reason"]
    assert "more learners" not in summary["reason"]
    assert summary["suspects"] == {}


@pytest.mark.parametrize(
    ("rule", "settings"),
    [
        ("centred_clipping", ()),
        ("centred_clipping", ("reducer.count=2",)),
        ("geometric_median", ()),
        (f"{{use: 'learners.reducers:AdaptiveClipping', max_byzantine: 1, rule: {MEAN}}}", ()),
    ],
)
@pytest.mark.slow
def test_an_attacker_cannot_move_batch_norm_statistics(config, tmp_path, rule, settings):
    attack = "learners.attacks={1: {use: 'learners.attacks:Constant', value: -1000}}"
    settings = *settings, attack, "learners.count=3", f"reducer.rule={rule}"
    network = {"use": "tests.support.plugins.erring:batch_norm"}
    billow.run(config(network=network), *settings, out=tmp_path / "run", inline=True)
    state = resume.find(tmp_path / "run").state
    tracked, variance = (
        next(array for name, array in state.items() if name.endswith(ending))
        for ending in ("num_batches_tracked", "running_var")
    )
    # The normalisation cancels this bias, so only the attacker could have moved it.
    first = next(array for name, array in state.items() if name.endswith("0.bias/exp_avg"))
    assert abs(first).max() < 1e-4
    assert tracked == 16  # the steps of the run
    assert variance.min() > 0.9**16  # the initial variance of 1 decays no faster than this


@pytest.mark.slow
def test_an_error_in_the_first_batch_ends_the_run_without_awaiting_its_learners(
    small_yaml, tmp_path
):
    (tmp_path / "small.yaml").write_text(small_yaml)
    unsendable = "transforms.normaliser.use=tests.support.plugins.erring:UnsendableNormaliser"
    settings = unsendable, "reducer.timeout_s=3600"
    summary = failed(tmp_path / "small.yaml", tmp_path / "run", *settings, inline=False)
    assert "cannot be sent" in summary["reason"]
