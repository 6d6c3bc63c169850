"""Settings that were accepted with another meaning, or at a needless cost."""

import json
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from torch import nn

import billow
from learners.data import store
from tests.integration.pytorch import kit
from workflow.commands.cli.app import main
from workflow.data import plugins
from workflow.data.plugins import Call


def options(
    bare,
    absent=None,
    flag=True,
    rate=0.1,
    kernel=(3, 3),
    mode="relu",
    norm: str | None = "batch",
    label: str = "",
    size: int | None = 3,
    **others,
):
    """Only its signature matters."""


@pytest.mark.parametrize(
    ("key", "given", "expected", "warns"),
    [
        *((key, "None", None, False) for key in ("bare", "absent", "flag", "rate", "norm", "size")),
        *((key, "false", False, False) for key in ("bare", "absent", "flag", "other")),
        ("other", "None", None, False),
        ("kernel", ["None", 3], [None, 3], False),
        ("flag", "Off", False, False),
        ("flag", "flase", "flase", True),
        ("absent", "none", "none", True),
        ("absent", "gelu", "gelu", False),
        ("mode", "None", "None", True),
        ("mode", "false", "false", False),
        ("norm", "none", "none", False),
        ("label", "None", "None", False),
    ],
)
def test_text_follows_the_type_of_the_default(key, given, expected, warns, caplog):
    call = Call.of({"use": f"{__name__}:options", key: given}, "network")
    assert repr(call.arguments[key]) == repr(expected)
    assert (f"network.{key}" in caplog.text) == warns


def network(residual=None):
    layers = [kit.conv(), nn.Softshrink() if residual else nn.Identity()]
    return nn.Sequential(*layers)


@pytest.mark.medium
def test_a_model_that_was_trained_with_the_text_keeps_it(monkeypatch, caplog):
    settings = kit.config({"use": network, "residual": "None"})
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(plugins, "_argument", lambda parameter, value, where: value)
        whole = kit.run(settings, out="whole")
        kit.run(settings, "limits.max_steps=3")
    resumed = billow.resume("run", "limits.max_steps=99", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]
    assert (
        main(["evaluate", "run", "--plain"])
        == main(["export", "run", "--out", "m", "--allow-failing"])
        == 0
    )
    assert all(isinstance(kit.load(path).network[1], nn.Softshrink) for path in ("m", "run"))
    assert "results are wrong" not in caplog.text
    kit.run(settings, out="new")
    assert isinstance(kit.load("new").network[1], nn.Identity)


def test_a_tuple_written_as_text_is_refused():
    with pytest.raises(billow.ConfigError, match=r"kernel: must be a list, such as \[5, 5\]"):
        Call.of({"use": f"{__name__}:options", "kernel": "(5, 5)"}, "network")


def test_check_counts_the_readers_of_a_simulation_that_is_too_large_to_try(capsys, monkeypatch):
    monkeypatch.setattr("workflow.runtime.memory.node_bytes", lambda: 2**36)
    assert main(["init", "--example=khi-autoencoder"]) == 0
    Path("plasma.yaml").write_text(capsys.readouterr().out)
    assert main(["check", "plasma.yaml", "source.producer.grid=[16384,16384]"]) == 2
    assert "does not fit into memory" in capsys.readouterr().err


@pytest.mark.medium
@pytest.mark.parametrize("memory_mb", ["null", "0.001"])
def test_replay_grows_with_its_samples(memory_mb, monkeypatch):
    limit = f"replay.memory_mb={memory_mb}"
    usual = kit.run(kit.config(), "replay.recent=2", limit, out="usual")
    monkeypatch.setattr(store, "FIRST_SLOTS", 1)
    tracemalloc.start()
    huge = kit.run(kit.config(), "replay.recent=2", limit, f"replay.reservoir={10**9}")
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert huge["weights_digest"] == usual["weights_digest"]
    assert peak_bytes < 2**28


def score(model, samples, step):
    return {"rollout_error": np.nan if step < 8 else 1 / step}


def test_a_misspelt_criterion_ends_the_run_with_a_checkpoint(capsys):
    every = "learners.checkpoint_every=4"
    settings = kit.config() | {"callbacks": [score]}
    with pytest.raises(billow.RunFailed, match="Did you mean 'rollout_error'"):
        kit.run(settings, every, "validation.criterion=rolout_error")
    mended = billow.resume("run", "validation.criterion=rollout_error", inline=True).summary
    assert mended["best"]["step"] == mended["training_steps"]

    plain = billow.load_config(kit.config()).model_dump(mode="json", exclude_unset=True)
    Path("my.yaml").write_text(json.dumps(plain))
    assert main(["check", "my.yaml", "validation.criterion=totl"]) == 2
    assert "Did you mean 'total'" in " ".join(capsys.readouterr().err.split())
