"""The short pass of `.ci/versions`, in an environment that it builds with micromamba."""

import faulthandler
import os
import shutil
import subprocess

import pytest

from tests.support.checkout import ROOT, git

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

OF_THIS_SESSION = ("PYTEST_", "PYTHONPATH", "RAY_")


def test_billow_works_with_the_oldest_versions(tmp_path):
    files = git(ROOT, "ls-files", "--cached", "--others", "--exclude-standard")
    if files is None or not shutil.which("micromamba"):
        pytest.skip("needs git and micromamba")
    faulthandler.cancel_dump_traceback_later()  # a pass may exceed the usual timeout
    for file in files:  # an editable install writes to its checkout
        if (ROOT / file).exists():
            (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, tmp_path / file, follow_symlinks=False)
    variables = {k: v for k, v in os.environ.items() if not k.startswith(OF_THIS_SESSION)}
    assert subprocess.run([tmp_path / ".ci/versions"], env=variables).returncode == 0
