"""A member's command may run another Python, which must not load the libraries of Billow's."""

import os
from pathlib import Path

import numpy as np
import pytest

import billow
from tests.integration.ensemble.test_backlog import config
from workflow.system.processes import USER_PYTHONPATH, search_path_variables, user_environment

STANDARD_LIBRARY = str(Path(os.__file__).parent)
PACKAGES = str(Path(np.__file__).parents[1])


def path_after_two_processes(monkeypatch, given):
    """Return the folders that a command gets from a grandchild of the user's process."""
    monkeypatch.delenv(USER_PYTHONPATH, raising=False)
    monkeypatch.setenv("PYTHONPATH", given)
    for _ in range(2):
        for name, value in search_path_variables().items():
            monkeypatch.setenv(name, value)
    return user_environment()["PYTHONPATH"].split(os.pathsep)


def test_a_command_gets_the_users_folders_but_not_the_libraries(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    folders = path_after_two_processes(monkeypatch, "")
    assert str(tmp_path) in folders
    assert not [folder for folder in folders if folder.startswith((STANDARD_LIBRARY, PACKAGES))]


def test_a_library_that_the_user_has_named_is_kept(monkeypatch):
    folders = path_after_two_processes(monkeypatch, f"{PACKAGES}/")
    assert PACKAGES in folders
    assert STANDARD_LIBRARY not in folders


@pytest.mark.slow
def test_a_command_on_ray_does_not_get_the_libraries(tmp_path, ray_session):
    settings = config()
    record = f'echo "$PYTHONPATH" >>{tmp_path / "paths"}; exec "$@"'
    settings["source"]["ensemble"]["launcher"] = ["sh", "-c", record, "sh"]
    assert billow.run(settings, out=tmp_path / "run").summary["ledger_closed"]
    paths = (tmp_path / "paths").read_text().splitlines()
    assert len(paths) == 3
    for path in paths:
        assert not {STANDARD_LIBRARY, PACKAGES} & set(path.split(os.pathsep))
