"""A model notices changed code and sources, and `init_from` keeps its function."""

import importlib
import re
import sys
from pathlib import Path

import numpy as np
import pytest

import billow
from tests.integration.contract.kit import NEXT, SEEN, SPY, config, run, waves, write
from workflow.commands.cli.app import main
from workflow.state.checkpoint import FACTS, list_checkpoints, read_metadata

MINE = """
import random
import numpy as np
import torch
from checked_parts import Activation

GAIN = 2

def simulate(seed):
    u = np.random.default_rng(seed).normal(size=(200, 200))
    for step in range(12):
        yield {"u": np.roll(u, step, axis=1)}

def amplify(arrays):
    return {"u": GAIN * arrays["u"]}

class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.activation = torch.nn.Conv2d(1, 1, 3, padding=1), Activation()
        self.constant = np.random.rand() + random.random() + torch.rand(())

    def forward(self, u):
        return self.constant * self.activation(self.layer(u))
"""
NETWORK = {"use": "checked:Network"}
AMPLIFY = {"use": "checked:amplify", "records": ["u"], "outputs": []}


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Return a function that changes the user's code, as a new process would find it."""

    def replace(old="", new=""):
        for file in tmp_path.glob("checked*.py"):
            file.write_text(file.read_text().replace(old, new))
            sys.modules.pop(file.stem, None)
        importlib.invalidate_caches()

    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.syspath_prepend(tmp_path)
    Path("checked.py").write_text(MINE)
    Path("checked_parts.py").write_text("from torch.nn import SiLU as Activation\n")
    yield replace
    replace()


def train(*overrides, out="run", **model):
    source = {"producer": {"use": "checked:simulate"}}
    settings = config(source, AMPLIFY, NEXT, network=NETWORK, predict_change=True, **model)
    return run(settings, "limits.max_steps=3", *overrides, out=out)


def exported(folder):
    assert main(["export", folder, "--out", f"{folder}.safetensors", "--allow-failing"]) == 0
    return billow.load_model(f"{folder}.safetensors", trust="checked")


def uses_of_the_model(allowed=False):
    """Return a function for each way to load the run's model, and the file that it makes."""
    flag, keyword = ["--allow-changed-code"] * allowed, {"allow_changed_code": allowed}
    on = "--on", write(f"on-{allowed}.bp5", waves(1, shape=(200, 200)))

    def cli(*words):
        return lambda: main([*map(str, words), *flag])

    def resume():
        overrides = "limits.max_steps=4", f"learners.allow_changed_code={allowed}"
        billow.resume("run", *overrides, inline=True)

    return {
        "load a run": lambda: billow.load_model("run", trust="checked", **keyword),
        "load an export": lambda: billow.load_model("run.safetensors", trust="checked", **keyword),
        "evaluate": cli("evaluate", "run", "--out", "made-a"),
        "evaluate an export": cli(
            "evaluate", "run.safetensors", "--trust", "checked", *on, "--out", "made-b"
        ),
        "evaluate from Python": lambda: billow.evaluate("run", out="made-c", **keyword),
        "export": cli("export", "run", "--out", "made.safetensors", "--allow-failing"),
        "export from Python": lambda: billow.export(
            "run", "made.pt", **keyword, allow_failing=True
        ),
        "infer": cli("infer", "run", *on, "--out", "made.bp5"),
        "resume": resume,
    }


def assert_refused_unless_allowed(text, caplog, capsys):
    checkpoints = list_checkpoints(Path("run"))
    for name, use in uses_of_the_model().items():
        try:
            assert use() in (2, 3), name
            message = " ".join(capsys.readouterr().err.split())
        except billow.BillowError as e:
            message = str(e)
        assert text in message, name
        assert re.search("add .*allow.changed.code", message), name
    assert not [*Path().glob("made*")]
    assert list_checkpoints(Path("run")) == checkpoints
    for name, use in uses_of_the_model(allowed=True).items():
        caplog.clear()
        assert use() not in (2, 3), name
        assert sum(text in record.getMessage() for record in caplog.records) == 1, name


@pytest.mark.medium
def test_a_changed_network_is_refused_wherever_the_model_is_loaded(edit, caplog, capsys):
    train()
    exported("run")
    edit("SiLU", "Tanh")
    assert "SiLU" in Path("run/code/checked_parts.py").read_text()
    assert (list_checkpoints(Path("run"))[0] / FACTS).stat().st_size < 20_000
    (warning,) = train("seed=5", out="tuned", init_from="run")["warnings"]
    assert "checked_parts.py, the model gives another output" in warning
    assert_refused_unless_allowed("checked_parts.py has changed", caplog, capsys)
    billow.load_model("run", trust="checked")  # the resume has trained with the new code


def other_than_verdicts(caplog):
    return [message for message in caplog.messages if "has failed its validation" not in message]


@pytest.mark.medium
def test_other_changes_and_seeded_constants_pass(edit, caplog):
    train("learners.ema=0.5")
    exported("run")
    edit("range(12):", "range(13):  # longer")
    for name, use in uses_of_the_model().items():
        assert use() not in (2, 3), name
    assert {message.partition(" ")[0] for message in other_than_verdicts(caplog)} <= {"made.pt"}


@pytest.mark.medium
def test_a_changed_transform_is_refused(edit, caplog, capsys):
    train()
    exported("run")
    edit("GAIN = 2", "GAIN = 3")
    assert_refused_unless_allowed("The code of 'checked:amplify'", caplog, capsys)


def test_constants_that_no_seed_fixes_are_refused_by_check_and_on_loading(edit):
    edit("np.random.rand()", "np.random.default_rng().normal()")
    train()
    with pytest.raises(billow.CheckpointError, match="constants that no seed fixes"):
        billow.load_model("run", trust="checked")
    with pytest.raises(billow.ConfigError, match="Keep its constants in buffers"):
        billow.check("run/config.yaml")


@pytest.mark.medium
@pytest.mark.parametrize("source", ["run", "run.safetensors"])
def test_init_from_keeps_the_predictions_until_the_weights_move(edit, source):
    train()
    state = {"input": np.random.default_rng(9).normal(size=(1, 1, 8, 8))}
    before = exported("run").predict(state)["target"]
    edit("(size=", "(5, 0.1, size=")
    frozen = "seed=7", "learners.optimizer.lr=1e-12"
    train(*frozen, out="kept", init_from=source)
    billow.resume("kept", "limits.max_steps=5", inline=True)
    np.testing.assert_allclose(exported("kept").predict(state)["target"], before, atol=1e-5)
    train(*frozen, out="new", init_from=source, keep_statistics=False)
    assert np.abs(exported("new").predict(state)["target"] - before).max() > 0.1


@pytest.mark.medium
def test_init_from_refuses_swapped_channels_and_warns_of_others():
    write("a.bp5", ({"p": 9 * o["u"], "v": o["u"], "w": -o["u"]} for o in waves(1)))
    network = {"use": "torch.nn:Conv2d", "in_channels": 2, "out_channels": 2, "kernel_size": 1}

    def tuned(records, **model):
        settings = config(
            {"contact": "a.bp5"}, {**NEXT, "records": [*records]}, network=network, **model
        )
        return " ".join(run(settings, out=f"{records}{len(model)}")["warnings"])

    assert not tuned("pv")
    swapped = r"channels \(v, p\), but the model uses \(p, v\)"
    with pytest.raises(billow.RunFailed, match=swapped):
        tuned("vp", init_from="pv0")
    assert "(v, p), but" in tuned("vp", init_from="pv0", keep_statistics=False)
    assert "(p, w), but" in tuned("pw", init_from="pv0")


@pytest.mark.medium
def test_init_from_warns_of_another_time_step_or_normaliser():
    source = {"contact": write("a.bp5", waves(1, outputs=12))}
    run(config(source))
    (warning,) = run(config(source, {**NEXT, "stride": 2}, init_from="run"), out="a")["warnings"]
    assert "time step is 2 s or 2 iterations, but the model uses 1 s" in warning
    raw = run(config(source, init_from="run"), "transforms.normaliser=null", out="b")
    assert "its statistics are not kept" in raw["warnings"][0]


def unseeded(seed, ignores_seed):
    return waves(None if ignores_seed else seed, outputs=30)


@pytest.mark.medium
@pytest.mark.parametrize("ignores_seed", [False, True])
def test_a_resume_notices_a_generator_that_does_not_repeat(ignores_seed):
    source = {"producer": {"use": unseeded, "ignores_seed": ignores_seed}}
    SEEN.clear()
    run(config(source, NEXT, SPY), "limits.max_steps=3", "transforms.prefetch=2")
    warnings = billow.resume("run", "limits={}", inline=True).summary["warnings"]
    assert ["does not repeat" in text for text in warnings] == [True] * ignores_seed
    for sample in SEEN["run"]:
        before, after = np.frombuffer(sample, np.float32).reshape(2, 4, 6)
        np.testing.assert_array_equal(np.roll(before, 1, axis=-1), after)


def in_a_random_basin():
    depth = np.random.default_rng().normal(size=(4, 6))
    for step in range(30):
        yield {"u": depth + step} | ({} if step else {"depth": depth})


@pytest.mark.medium
def test_such_a_generator_does_not_get_the_static_fields_of_the_earlier_one():
    source = {"producer": {"use": in_a_random_basin}}
    SEEN.clear()
    settings = config(source, {**NEXT, "given": ["depth"]}, SPY)
    run(settings, "limits.max_steps=3", "transforms.prefetch=2")
    with pytest.raises(billow.RunFailed, match="missing: depth"):
        billow.resume("run", "limits={}", inline=True)
    for sample in SEEN["run"]:
        before, depth, _ = np.frombuffer(sample, np.float32).reshape(3, 4, 6)
        assert np.ptp(before - depth) < 1e-4


@pytest.mark.medium
def test_a_slow_network_is_checked_up_to_a_layer_until_the_end(edit, monkeypatch, caplog):
    monkeypatch.setattr("learners.replica.validation.PERIODIC_WORK", 32 * 32 * 9)
    train("learners.checkpoint_every=1", autocast="bfloat16")
    last, *earlier = (
        read_metadata(path).get("self_check") for path in list_checkpoints(Path("run"))
    )
    assert [[*one["output"]] for one in (last, *earlier)] == [["network"], *[["layer:layer"]] * 2]
    earlier = list_checkpoints(Path("run"))[1]
    exported("run")
    assert not other_than_verdicts(caplog)
    edit("SiLU", "Tanh")  # after the layer
    with pytest.raises(billow.CheckpointError, match="code of 'checked_parts:Activation'"):
        billow.load_model(earlier, trust="checked")
    edit("self.layer(u)", "self.layer(1.001 * u)")  # less than the rounding of bfloat16
    with pytest.raises(billow.CheckpointError, match="another output"):
        billow.load_model("run", trust="checked")


@pytest.mark.medium
def test_later_weights_of_a_loaded_model_are_not_checked_again(edit, monkeypatch):
    train()
    model = billow.load_model("run", trust="checked")
    billow.resume("run", "limits.max_steps=5", inline=True)
    monkeypatch.delattr("learners.inference.loading.verify_model")
    assert model.latest().about["step"] == 5
