"""A submitted config trains as it does under `billow run`."""

import json
from pathlib import Path

import pytest

import billow
from tests.integration.large import kit
from workflow.commands.cli.app import main
from workflow.commands.jobs import job
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.config.loader import dump_config, load_config, read_run_config
from workflow.driver.launch import load_plan

CONFIGS = Path(billow.__file__).parents[1] / "configs"


def plan_of_job(config, folder):
    job.write_job(folder, load_config(config))
    return load_plan(folder / job.CONFIG)


@pytest.mark.parametrize("config", sorted(CONFIGS.glob("*.yaml")), ids=lambda path: path.stem)
def test_the_job_of_a_shipped_config_has_the_same_plan(config, tmp_path):
    submitted = plan_of_job(config, tmp_path / "run")
    assert dump_config(submitted.config) == dump_config(load_plan(config).config)


@pytest.mark.parametrize("overrides", [(), ("transforms.normaliser=null",)])
def test_the_job_of_a_generated_config_has_the_defaults_of_its_transforms(overrides, tmp_path):
    with billow.Writer(tmp_path / "sample.bp5") as writer:
        for step, fields in enumerate(kit.simulate(40)):
            writer.write(step, fields)
    file = tmp_path / "my.yaml"
    file.write_text(suggest_config(take_inventory(tmp_path / "sample.bp5")))
    config = load_config(file, *overrides)

    submitted = plan_of_job(config, tmp_path / "run")
    assert dump_config(submitted.config) == dump_config(load_plan(config).config)
    assert (submitted.normaliser is None) == bool(overrides)


@pytest.mark.medium
def test_a_finished_run_with_defaults_from_its_transforms_is_not_submitted_again(tmp_path, capsys):
    config = kit.config(outputs=30)
    del config["validation"]
    file, folder = tmp_path / "my.yaml", tmp_path / "run"
    file.write_text(json.dumps(config))
    billow.run(file, out=folder, inline=True)
    assert read_run_config(folder).validation != load_config(file).validation

    assert main(["submit", str(file), "--slurm", f"--out={folder}", "--continue"]) == 0
    assert "Nothing was submitted" in capsys.readouterr().out
