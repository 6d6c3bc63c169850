"""The actors that compute members do not import PyTorch again."""

import pytest

import billow
from tests.integration.ensemble.test_generators import config
from tests.support.sources import generators
from workflow.system import gpus


@pytest.mark.slow
@pytest.mark.skipif(gpus.may_exist(), reason="with GPUs, no fork server has PyTorch")
def test_they_are_forks_of_the_learners_server(tmp_path, ray_session):
    ensemble = {"members": 4, "concurrency": 2}
    billow.run(config(ensemble, use=generators.origin, folder=str(tmp_path)), out=tmp_path / "run")
    commands = [file.read_text() for file in tmp_path.glob("origin-*")]
    assert ["learners.peers.worker" in command for command in commands] == [True] * 4
