"""A command imports only what it needs."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.no_forks

HEAVY = {"torch", "ray", "numba", "adios2", "pydantic"}


@pytest.mark.parametrize("arguments", [["--help"], ["status", "--help"]])
def test_light_commands_load_no_heavy_library(arguments):
    command = [sys.executable, "-X", "importtime", "-m", "billow", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    imported = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert "workflow.commands.cli.app" in imported
    assert not imported & HEAVY
