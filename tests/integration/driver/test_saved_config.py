"""A config that Billow has written gives what the user's own would give, also with changes."""

import json
import shutil
from pathlib import Path

import pytest
import yaml

import billow
from tests.integration.contract.kit import waves, write
from workflow.commands.cli.app import main
from workflow.config.loader import dump_config, dump_given, read_run_config
from workflow.driver.launch import load_plan

SCHEDULERS = "torch.optim.lr_scheduler"
CONFIG = {
    "source": {"contact": "short.bp5"},
    "transforms": {
        "chain": [{"use": "transforms.fields:NextStep", "records": ["u"], "unroll": 2}],
        "normaliser": {"raw": []},
        "prefetch": 4,  # the default, which small files would otherwise change
    },
    "replay": {"batch_size": 2},
    "learners": {
        "count": 1,
        "model": {
            "use": "learners.supervised:Supervised",
            "network": {"use": "learners.gated_net:GatedNet", "channels": 1, "width": 2},
        },
        "optimizer": {"use": "learners.optimizers:Soap", "lr": "auto"},
        "schedule": {
            "use": f"{SCHEDULERS}:SequentialLR",
            "schedulers": [
                {"use": f"{SCHEDULERS}:LinearLR", "total_iters": 2},
                {"use": f"{SCHEDULERS}:CosineAnnealingLR", "T_max": "auto"},
            ],
            "milestones": [2],
        },
    },
    "limits": {"steps_before_end": 6},
}
CHANGES = [
    [],
    ["limits.steps_after_end=50"],
    ["limits.steps_before_end=1000"],
    ["source.contact=long.bp5"],
    ["source.contact=live.sst", "limits.max_steps=500"],
    ["transforms.chain.0.unroll=4", "source.contact=long.bp5"],
    ["transforms.chain.0.history=2", "learners.model.network.history=2"],
    ['learners.model.network={use: "learners.unet:UNet", channels: 1, levels: 0}'],
    ["validation.data=long.bp5"],
]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        write("short.bp5", waves(1, outputs=20))
        write("long.bp5", waves(1, outputs=60))
        Path("my.yaml").write_text(json.dumps(CONFIG))
        billow.run("my.yaml", "limits.max_steps=null", out="run", inline=True)
        billow.resume("run", "limits.steps_after_end=1", out="resumed", inline=True)
        shutil.copy("run/config.yaml", "copy.yaml")
        Path("job.yaml").write_text(dump_given(billow.load_config("my.yaml")))
    return folder


@pytest.fixture(autouse=True)
def in_its_folder(trained, monkeypatch):
    monkeypatch.chdir(trained)


def planned(config, *overrides):
    return dump_config(load_plan(config, *overrides).config)


@pytest.mark.medium
@pytest.mark.parametrize("changes", CHANGES, ids=" ".join)
def test_every_saved_config_is_planned_like_the_original(changes):
    expected = planned("my.yaml", *changes)
    for saved in ("run/config.yaml", "copy.yaml", "job.yaml", billow.load_run("run").config):
        assert planned(saved, *changes) == expected, saved
    longer = "limits.steps_after_end=1"
    assert planned("resumed/config.yaml", *changes) == planned("my.yaml", longer, *changes)


@pytest.mark.medium
def test_the_file_and_a_resume_have_the_derived_values():
    first, resumed = (billow.load_run(name).config["learners"] for name in ("run", "resumed"))
    assert first["optimizer"]["lr"] == 0.03
    assert first["schedule"] == resumed["schedule"]
    assert first["schedule"]["schedulers"][1]["T_max"] == 4
    assert dump_config(read_run_config(Path("run"))) == planned("my.yaml")


@pytest.mark.medium
@pytest.mark.parametrize(
    ("old", "new", "override"),
    [
        ("lr: 0.03", "lr: 0.5", "learners.optimizer.lr=0.5"),
        (" every: 12", " every: 6", "validation.every=6"),
        ("reservoir: 200", "reservoir: 7", "replay.reservoir=7"),
        ("lr: 0.03", "lr: 0.03\n    weight_decay: 0.1", "learners.optimizer.weight_decay=0.1"),
    ],
)
def test_an_edit_of_the_copy_holds(tmp_path, old, new, override):
    text = Path("copy.yaml").read_text()
    assert old in text
    (tmp_path / "edited.yaml").write_text(text.replace(old, new))
    changes = CHANGES[-2] + CHANGES[5]
    edited, original = (
        planned(tmp_path / "edited.yaml", *changes),
        planned("my.yaml", override, *changes),
    )
    assert yaml.safe_load(edited) == yaml.safe_load(original)


@pytest.mark.medium
@pytest.mark.parametrize("section", [{"version": 2}, {"version": 1, "keys": [1]}, None])
def test_a_section_that_cannot_be_read_is_named(section):
    with pytest.raises(billow.ConfigError, match="filled_in: this section"):
        billow.load_config(CONFIG | {"filled_in": section})


@pytest.mark.medium
def test_the_record_of_simulate_keeps_the_defaults_of_the_transforms(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    producer = {"use": "producers.khi:KelvinHelmholtz", "grid": [16, 16], "ranks": 1}
    producer |= {"particles_per_cell": 1, "first_step": 0, "last_step": 20, "period": 1}
    chain = [{"use": "transforms.fields:NextStep", "records": ["E/x"]}]
    config = CONFIG | {"source": {"producer": producer}, "transforms": {"chain": chain}}
    Path("my.yaml").write_text(json.dumps(config))
    assert main(["simulate", "my.yaml"]) == 0
    (recorded,) = Path("runs").glob("*/config.yaml")
    assert planned(recorded) == planned("my.yaml")
    assert "ChannelNormaliser" in planned(recorded)
