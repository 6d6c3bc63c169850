"""A BP series that crashes the process that scans it is an error that says how far it got."""

import numpy as np
import pytest

from workflow import streams
from workflow.errors import DataError
from workflow.streams.writers.arrays import Writer

CRASH = """
import os
write = os.pwrite
def crash_after_20(file, data, offset):
    write(file, data, offset)
    if data.strip() == b"20":
        os.kill(os.getpid(), 9)
os.pwrite = crash_after_20
"""


def test_a_crash_names_the_last_iteration_that_was_read(tmp_path, monkeypatch):
    with Writer(tmp_path / "a.bp5") as writer:
        for step in (10, 20, 30):
            writer.write(step, {"u": np.zeros(4)})
    (tmp_path / "sitecustomize.py").write_text(CRASH)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(DataError, match="killed by signal 9; last iteration read: 20"):
        streams.describe(tmp_path / "a.bp5")
