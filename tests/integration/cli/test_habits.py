"""What users try out of habit either works, or gets advice."""

import pytest

import billow
from tests.integration.ensemble.test_text_parameters import config_of
from workflow.commands.cli.app import _parse

pytestmark = pytest.mark.slow
CONFIG = config_of({}, ["rate"])


def test_a_loaded_model_in_place_of_a_module_or_a_run(tmp_path):
    run = billow.run(CONFIG, out=tmp_path / "run", inline=True)
    model = billow.load_model(run, trust=("tests", "torch"))
    assert model.eval() is model
    for call in (billow.evaluate, billow.export):
        with pytest.raises(billow.ConfigError, match="what you gave to load_model"):
            call(model, tmp_path / "other")


def test_an_option_of_sbatch_as_a_flag(capsys):
    with pytest.raises(SystemExit):
        _parse(["submit", "my.yaml", "--slurm", "--qos", "debug"])
    assert "--option qos=debug" in capsys.readouterr().err


@pytest.mark.parametrize("batch_size", [1, 64])
def test_check_warns_of_too_few_samples_for_a_step(caplog, batch_size):
    billow.check(CONFIG, f"replay.batch_size={batch_size}")
    assert ("no training step" in caplog.text) == (batch_size > 1)
