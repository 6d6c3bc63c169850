"""Warnings on their way to the journal."""

import logging
import subprocess
import sys

from workflow.monitor.run_warnings import holding_warnings, journaling_warnings, read_warnings
from workflow.system.warning_spool import BURST, UNLISTED

log = logging.getLogger(__name__)
CHILD = """
import os, warnings
from workflow.system.warning_spool import send_warnings
send_warnings("helper")
warnings.warn("last words")
os.kill(os.getpid(), 9)
"""


def test_warnings_of_the_planning_and_of_a_killed_process_are_kept(tmp_path, caplog):
    with holding_warnings():
        log.warning("early\x1b")
        with journaling_warnings(tmp_path):
            log.warning("a token", extra=UNLISTED)
            subprocess.run([sys.executable, "-c", CHILD], check=False)
    log.warning("of no run")
    sent = "helper: UserWarning: last words (<string>:5)"
    assert read_warnings(tmp_path).lines() == ["early?", sent]
    assert caplog.messages.count(sent) == 1


def test_a_flood_is_bounded_and_hides_no_other_warning(tmp_path):
    with journaling_warnings(tmp_path):
        for step in range(200):
            log.warning("step %d is slow", step)
        log.warning("another")
    expected = [f"step 0 is slow (and {BURST - 1} similar)", "another"]
    assert read_warnings(tmp_path).lines() == expected


def test_a_script_without_log_handlers_still_sees_warnings(tmp_path, capsys, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        with journaling_warnings(tmp_path):
            log.warning("look")
    assert capsys.readouterr().err == "look\n"
