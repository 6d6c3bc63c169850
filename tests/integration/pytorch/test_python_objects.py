"""Modules, classes and functions that only the calling process has."""

import json
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from torch import nn

import billow
from tests.integration.pytorch import kit
from tests.support.terminal import on_a_terminal
from workflow.commands.cli.app import main
from workflow.data import plugins, saved_objects

FROZEN = "learners.optimizer.lr=1e-30"
MINE = """
import torch
def network():
    return torch.nn.Conv1d(1, 1, 1)

def loss(output, target, calls=[]):
    calls.append(1)
    if len(calls) == 9:
        breakpoint()
    return (output - target).square().mean()
"""


@pytest.fixture
def new_process(monkeypatch):
    """Return a function after which only the saved copies of objects are left."""

    def forget():
        monkeypatch.setattr(saved_objects, "_originals", {})
        monkeypatch.setattr(saved_objects, "_loaded", {})

    return forget


def local_config():
    """Return a config in which nothing of the user's can be imported."""
    factor = 2.0

    class Scaled(nn.Module):
        def __init__(self):
            super().__init__()
            self.conv = kit.conv()

        def forward(self, u):
            return factor * self.conv(u)

    @dataclass(frozen=True)
    class Nothing:
        augments = True

        def needs(self):
            return ()

        def makes(self):
            return {}

        def apply(self, frame, rng):
            return frame

    def simulate(seed):
        yield from kit.wave(seed)

    torch.manual_seed(0)
    settings = kit.config(Scaled(), kit.NEXT, Nothing(), producer=simulate, loss=nn.HuberLoss())
    settings["learners"] |= {
        "count": 2,
        "optimizer": {"use": torch.optim.Adam, "lr": 0.02},
        "schedule": {"use": torch.optim.lr_scheduler.LambdaLR, "lr_lambda": lambda n: 0.9**n},
    }
    return settings | {"callbacks": [lambda model, samples, step: {"twice": factor * step}]}


@pytest.mark.medium
def test_a_run_starts_from_the_weights_of_a_module_and_leaves_it_alone():
    network = nn.Sequential(kit.conv(out=4), nn.Dropout(0.1), kit.conv(4)).eval()
    before = {name: weight.clone() for name, weight in network.state_dict().items()}
    loaded = billow.load_config(kit.config(network))
    other = billow.load_config(kit.config(nn.Sequential(kit.conv(out=4), nn.ReLU(), kit.conv(4))))
    kit.run(loaded, FROZEN, out="frozen")
    kit.run(other, FROZEN, out="other")
    kit.run(kit.config(network))
    for name, weight in before.items():
        assert torch.equal(kit.load("frozen").network.state_dict()[name], weight)
        assert torch.equal(network.state_dict()[name], weight)
    assert not torch.equal(kit.load().network[0].weight, before["0.weight"])
    assert isinstance(kit.load("other").network[1], nn.ReLU)
    assert plugins.load(loaded.learners.model["network"]["use"], "").training


@pytest.mark.medium
def test_later_commands_need_only_the_saved_copies(new_process, monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    whole = kit.run(local_config(), out="whole")
    kit.run(local_config(), "limits.max_steps=3")
    new_process()
    resumed = billow.resume("run", "limits.max_steps=99", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]
    assert not [*Path("run").rglob("*.pickle")]
    assert (
        main(["evaluate", "run", "--plain"])
        == main(["export", "run", "--out", "m", "--allow-failing"])
        == 0
    )
    with pytest.raises(billow.CheckpointError, match=r"trust=\('__main__',\)"):
        billow.load_model("m")
    assert kit.load("m")(np.ones((1, 1, 16))).shape == (1, 1, 16)

    new_process()
    for file in saved_objects.folder().iterdir():
        file.write_bytes(b"cos\nabort\n(tR.")
    with pytest.raises(billow.ConfigError, match="is damaged"):
        kit.load("m")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "of another user"))
    assert main(["export", "run", "--out", "again", "--allow-failing"]) == 2
    assert "was given to Billow as a Python object" in " ".join(capsys.readouterr().err.split())


@pytest.mark.slow
def test_on_ray_they_give_the_same_weights(ray_session):
    inline = kit.run(local_config(), out="inline")
    assert kit.run(local_config(), inline=False)["weights_digest"] == inline["weights_digest"]
    last = kit.events("callback/numbers")[-1]
    assert last["terms"] == {"twice": 2 * last["step"]}


def test_an_earlier_run_keeps_the_values_that_its_class_used():
    width = 2

    class Net(nn.Sequential):
        def __init__(self):
            super().__init__(kit.conv(out=width), kit.conv(width))

    kit.run(kit.config(Net), "limits.max_steps=1", out="narrow")
    width = 5
    kit.run(kit.config(Net), "limits.max_steps=1", out="wide")
    assert kit.load("narrow").network[0].out_channels == 2
    assert isinstance(kit.load("wide").network, Net)
    width = 7
    assert Net()[0].out_channels == 7  # loading has not replaced its methods
    assert billow.resume("narrow", "limits.max_steps=2", inline=True).summary["training_steps"] == 2


def test_an_inline_run_calls_the_functions_themselves():
    for out in ("first", "second"):
        steps, counts = [], []
        callbacks = [
            lambda model, samples, step, steps=steps: steps.append(step),
            lambda model, samples, step, counts=counts: counts.append(len(samples)),
        ]
        summary = kit.run(kit.config() | {"callbacks": callbacks}, out=out)
        assert steps[-1] == summary["training_steps"]
        assert len(counts) == len(steps)


@pytest.mark.medium
def test_a_compiled_module_and_one_inside_a_class_are_copied():
    inner = kit.conv()
    before = inner.weight.clone()
    wrapped = {"use": nn.DataParallel, "module": torch.compile(inner, backend="eager")}
    assert kit.run(kit.config(wrapped), "learners.count=2")["weights_agree"]
    assert torch.equal(inner.weight, before)


def test_what_cannot_be_given_is_refused_with_its_key():
    lock = threading.Lock()
    with pytest.raises(billow.ConfigError, match=r"model\.network: lambda cannot be sent .*lock"):
        billow.load_config(kit.config(lambda: lock))
    with pytest.raises(billow.ConfigError, match="finished module, so it takes no arguments"):
        kit.run(kit.config({"use": kit.conv(), "width": 3}))
    with pytest.raises(billow.RunFailed, match="returned shape"):  # torch would broadcast
        kit.run(kit.config(kit.conv(out=2), loss=nn.MSELoss()))


@pytest.fixture
def mine(monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    Path("models").mkdir()
    Path("models/by_file.py").write_text(MINE)
    yield
    for name in [name for name in sys.modules if name.partition(".")[0] == "models"]:
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    "network", ["models/by_file.py:network", {"use": "./models/by_file.py:network"}]
)
def test_a_file_can_be_named(mine, network):
    kit.run(kit.config(network), "limits.max_steps=1")
    model = billow.load_model("run", trust=("models", "tests"))
    assert model.about["model"]["network"]["use"] == "models.by_file:network"
    assert Path("run/code/models/by_file.py").read_text() == MINE


def test_a_file_that_cannot_be_imported_by_its_name_is_refused(mine, monkeypatch):
    Path("json.py").write_text(MINE)
    with pytest.raises(billow.ConfigError, match=r"json\.py is hidden by the module 'json'"):
        plugins.load("json.py:loads", "use")
    monkeypatch.chdir("models")
    with pytest.raises(billow.ConfigError, match="not a module in the current folder"):
        plugins.load("../json.py:network", "use")


@pytest.mark.slow
def test_a_breakpoint_gets_the_terminal_also_after_a_start_of_ray(mine, ray_session):
    settings = kit.config("models.by_file:network", producer={"use": f"{kit.__name__}:wave"})
    settings["learners"]["model"]["loss"] = "models.by_file:loss"
    settings["learners"]["timeout_s"] = 1
    Path("my.yaml").write_text(yaml.safe_dump(settings))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(billow.__file__).parents[1]))
        with on_a_terminal("run", "my.yaml", "--inline", "--out", "run") as terminal:
            terminal.read_until("(Pdb) ")
            terminal.type("import time; time.sleep(3); print(tuple(output.shape))\n")
            terminal.read_until("(4, 1, 16)\r\n(Pdb) ")
            assert terminal.screen().endswith("(4, 1, 16)\n(Pdb)")
            terminal.type("continue\n")
            terminal.read_until()
    summary = json.loads(Path("run/summary.json").read_text())
    assert (summary["status"], summary["restarts"]) == ("ended", 0)


CELL = """
import torch
DT = {dt}
class Net(torch.nn.Conv1d):
    def __init__(self):
        super(Net, self).__init__(1, 1, 1)
    def forward(self, x):
        return sum(DT * y for y in [super(Net, self).forward(x)])
"""


@pytest.mark.medium
@pytest.mark.parametrize("network", ["Net", "Net()"])
def test_a_model_does_not_follow_a_cell_that_runs_again(network):
    notebook = {"__name__": "__main__"}
    exec(CELL.format(dt=1.0), notebook)
    settings = kit.config(eval(network, notebook))
    whole = kit.run(settings, "limits.max_steps=6", out="whole")
    kit.run(settings, "limits.max_steps=3")
    held, x = kit.load(), np.full((1, 1, 16), 310.0)
    before = held(x)
    exec(CELL.format(dt=0.1), notebook)
    np.testing.assert_array_equal([held(x), kit.load()(x)], [before, before])
    resumed = billow.resume("run", "limits.max_steps=6", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]


@pytest.mark.parametrize("from_notebook", [False, True])
def test_the_copy_of_the_code_has_all_that_the_model_imports(mine, from_notebook):
    needed = ["__init__.py", "star.py", "listed.py", "second.py", "deep/late.py", "by_file.py"]
    Path("models/deep").mkdir()
    for name in [*needed, "unused.py"]:
        Path("models", name).touch()
    imports = "from .star import *; from . import (  # two\n listed,\n second as other)\n"
    Path("models/by_file.py").write_text(imports + MINE + "def f(): import models.deep.late")
    network = plugins.load("models.by_file:network", "")
    kit.run(kit.config((lambda: network()) if from_notebook else network), "limits.max_steps=1")
    copy = Path("run/code/models")
    assert {str(file.relative_to(copy)) for file in copy.rglob("*.py")} == {*needed}
