"""A module that a notebook gave to Billow, in the first format of saved objects."""

import sys
from pathlib import Path

import pytest
import torch

from workflow.data import plugins
from workflow.errors import ConfigError

FIXTURE = Path(__file__).parent / "objects-format-1"


@pytest.mark.skipif(sys.version_info[:2] != (3, 14), reason="its code is that of Python 3.14")
def test_it_has_its_class_its_weights_and_its_global_values(monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(FIXTURE))
    module = plugins.load("__main__.470158d9519ef532:Shifted", "network")
    assert module(torch.tensor([3.0])).item() == 2 * 3 + 1


def test_the_code_of_another_python_is_not_run(monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(FIXTURE))
    with pytest.raises(ConfigError, match="the Python version of that run"):
        plugins.load("__main__.16d7aa615f7bfc99:Shifted", "network")  # saved by Python 3.11
