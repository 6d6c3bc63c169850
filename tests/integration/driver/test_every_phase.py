"""A run of a config of `init` that is stopped or killed resumes to its planned last step."""

import functools
import itertools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import billow
from tests.support.programs import struck_run, wave_solver
from workflow.commands.cli.app import main
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.state.liveness import read_summary

SIDES = {"whole": 32, "patches": 512}  # from 1 MiB, `init` limits what checkpoints write
PHASES = DURING, AFTER, FINAL = "during the stream", "after the end", "in the final validation"
AFTER_END = 30
SHORT = (
    "learners.model.network.width=2",
    "learners.model.network.reach=3",
    "learners.threads=1",
    "learners.checkpoint_every=4",
    "replay.batches_per_sample=1",
    f"limits.steps_after_end={AFTER_END}",
)
IN_CI = {
    ("patches", "files", "SIGKILL", DURING, "inline"),
    ("patches", "live", "SIGKILL", AFTER, "inline"),
    ("whole", "live", "SIGTERM", AFTER, "inline"),
}


def table():
    axes = SIDES, ("files", "live"), ("SIGTERM", "SIGKILL"), PHASES, ("inline", "ray")
    busy = itertools.product(["patches"], ("files", "live"), ["SIGKILL"], PHASES, ["busy"])
    for case in (*itertools.product(*axes), *busy):
        marker = pytest.mark.slow if case in IN_CI else pytest.mark.release
        yield pytest.param(*case, marks=marker, id="-".join(case).replace(" ", "_"))


@pytest.fixture(scope="module")
def config_for(tmp_path_factory):
    @functools.cache
    def write(grid):
        folder = tmp_path_factory.mktemp(grid)
        wave_solver.write(folder / "wave.bp5", SIDES[grid])
        (folder / "wave.yaml").write_text(suggest_config(take_inventory(folder / "wave.bp5")))
        assert ("checkpoint_budget" in (folder / "wave.yaml").read_text()) == (grid == "patches")
        return folder / "wave.yaml"

    return write


@functools.cache
def unbroken(config):
    return billow.run(config, *SHORT, out=config.with_name("unbroken"), inline=True).summary


@contextmanager
def solver(grid, gate):
    command = [sys.executable, wave_solver.__file__, "wave.sst", str(SIDES[grid]), gate]
    with subprocess.Popen(command) as process:
        try:
            yield
            assert process.wait(120) == 0
        finally:
            process.kill()


def strike(name, phase, *arguments):
    """Return the arguments of the command that continues the struck run."""
    command = [sys.executable, struck_run.__file__, name, phase, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240)
    assert done.returncode == (130 if name == "SIGTERM" else -signal.SIGKILL), done.stderr
    if name == "SIGTERM" and phase != FINAL:
        words = shlex.split(re.search("^to resume +(.*)", done.stdout, re.MULTILINE)[1])
        return words[words.index("run") :]
    return ["run", "--resume", "run", *{"--inline"}.intersection(arguments)]


@pytest.mark.parametrize(("grid", "source", "name", "phase", "where"), [*table()])
def test_a_resume_reaches_the_planned_last_step(
    config_for, tmp_path, monkeypatch, request, grid, source, name, phase, where
):
    monkeypatch.chdir(tmp_path)
    config = config_for(grid)
    arguments = [config, *SHORT, "--out", "run"]
    if where == "ray":
        request.getfixturevalue("ray_session")
    else:
        arguments.append("--inline")
    with ExitStack() as stack:
        for _ in os.sched_getaffinity(0) if where == "busy" else ():
            loop = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(loop.kill)
        if source == "live":
            stack.enter_context(solver(grid, "gate" if phase == DURING else os.curdir))
            arguments.insert(1, "source.contact=wave.sst")
            if phase == DURING:  # the budget could skip all steps up to the first checkpoint
                arguments.insert(1, "replay.stall_budget=null")
        resume = strike(name, phase, *arguments)
        Path("gate").touch()
        assert main(resume) == 0

    summary, struck = read_summary("run"), json.loads(struck_run.NOTE.read_text())
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert summary["loss_last"] is not None
    if source == "files":
        for key in ("training_steps", "weights_digest", "samples", "loss_last"):
            assert summary[key] == unbroken(config)[key]
    elif phase == DURING:
        assert summary["frames_seen"] > wave_solver.OUTPUTS // 2
        assert summary["training_steps"] > struck["step"] + AFTER_END
    else:
        assert summary["training_steps"] == struck["due"]
        assert summary["frames_lost"] == 0
        assert "unsaved" not in summary["ledger"]
