"""Fixtures that the tests of faulty learners and of saving share."""

import pytest

import billow
from tests.support.plugins.bad_hardware import waves_config


@pytest.fixture(scope="session")
def wave_config(tmp_path_factory):
    return waves_config(tmp_path_factory.mktemp("waves"))


@pytest.fixture(scope="session")
def undisturbed(wave_config, tmp_path_factory):
    """The summary of that config's run without any fault."""
    folder = tmp_path_factory.mktemp("undisturbed") / "run"
    return billow.run(wave_config, out=folder, inline=True).summary
