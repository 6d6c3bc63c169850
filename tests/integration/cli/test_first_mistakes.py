"""A newcomer's mistakes get a message that says what to write instead."""

import shlex

import numpy as np
import pytest
import torch
import yaml

import billow
from learners.graph_network import GraphNetwork
from workflow.commands.cli.app import main
from workflow.data import plugins


class Plain:
    def apply(self, sample):
        return sample


@pytest.mark.parametrize(("name", "advice"), [("a.py", "Python code"), ("a.h5", "init --from")])
def test_code_or_data_in_place_of_a_config(tmp_path, name, advice):
    (tmp_path / name).write_text("import billow\nif True:\n    pass\n")
    with pytest.raises(billow.ConfigError, match=advice):
        billow.load_config(tmp_path / name)


@pytest.mark.parametrize("arguments", [{}, {"factor": 2}])
def test_a_plug_in_that_is_not_a_dataclass(arguments):
    with pytest.raises(billow.ConfigError, match="not a dataclass"):
        plugins.build({"use": f"{__name__}:Plain", **arguments}, "transforms.chain.0")


def test_a_mesh_that_does_not_fit_the_network():
    mesh = torch.ones(1, 1, 2), torch.eye(2)[None], torch.eye(2)[None]
    with pytest.raises(billow.ConfigError, match="Set dimensions: 2"):
        GraphNetwork(1)(*mesh)
    with pytest.raises(billow.ConfigError, match="expects 2 input channels"):
        GraphNetwork(2, dimensions=2)(*mesh)


@pytest.mark.medium
def test_the_printed_command_reaches_max_steps(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with billow.Writer("u.bp5") as writer:
        for step in range(12):
            writer.write(step, {"u": np.eye(4) + step})
    network = {"use": "torch.nn:Conv2d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    model = {"use": "learners.supervised:Supervised", "network": network}
    config = {
        "source": {"contact": "u.bp5"},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "learners": {"count": 1, "model": model, "optimizer": {"use": "torch.optim:Adam"}},
        "limits": {"max_steps": 90},
    }
    (tmp_path / "my.yaml").write_text(yaml.safe_dump(config))
    assert main(["run", "my.yaml", "--inline", "--out", "run"]) == 0
    said = capsys.readouterr().out
    assert "12 outputs: " in said
    assert "limits.max_steps=90 is only an upper limit" in said
    assert main(shlex.split(said[said.rindex("run --resume") :])) == 0
    assert billow.load_run("run").summary["training_steps"] == 90
