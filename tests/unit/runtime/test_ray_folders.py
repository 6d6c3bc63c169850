"""Ray's folder lies in one that other users cannot enter."""

import os
import tempfile
from pathlib import Path

import pytest

from workflow.runtime import ray_folders

SOCKET = "session_2000-01-01_00-00-00_000000_4194304/sockets/plasma_store"  # with the highest PID


@pytest.fixture(autouse=True)
def base(monkeypatch):
    padding = "x" * (ray_folders.MAX_TEMP_PATH - len("/tmp/12345678"))
    with tempfile.TemporaryDirectory(prefix=padding, dir="/tmp") as folder:
        monkeypatch.setenv("RAY_TMPDIR", folder)
        yield Path(folder)


@pytest.mark.parametrize("make", [ray_folders.local_folder, ray_folders.new_node_folder])
def test_it_is_private_and_short_enough_for_sockets(base, make):
    folder = make()
    assert folder.parents[1] == base
    assert folder.parent.stat().st_mode & 0o777 == 0o700
    assert len(os.fsencode(folder / SOCKET)) <= 107


def test_an_open_folder_or_a_link_is_not_used(base):
    usual = ray_folders.local_folder()
    assert ray_folders.local_folder() == usual
    usual.parent.chmod(0o777)
    assert ray_folders.local_folder() != usual
    usual.parent.rmdir()
    usual.parent.symlink_to(base)
    assert ray_folders.local_folder() != usual
