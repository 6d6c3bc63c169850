"""Designs, merging, retries and resume, compared with known values and undisturbed runs."""

import itertools
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import billow
from tests.support.sources import ensemble_kit
from workflow.driver.launch import load_plan
from workflow.errors import NodeLost
from workflow.ingest.ensemble.design import Design
from workflow.ingest.ensemble.history import journal_path, read_history
from workflow.ingest.ensemble.multiplexer import Multiplexer
from workflow.state.journal import read_journal
from workflow.streams.openpmd.iteration import open_layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.system.processes import is_alive, python_environment

UNIT = {"min": 0, "max": 1}
SIX = {"a": [0, 1, 2, 3, 4, 5]}
SCRIPT = """
import os, billow, numpy as np
with billow.Writer(%r) as writer:
    for step in range(6):
        writer.write(step, dict(u=np.full(4, 100.0 * writer.parameters["a"] + step)))
        if ({member}, {attempt}, step) == (1, 1, 4):
            os._exit(7)
"""


def config(ramp=None, **ensemble):
    producer = {"use": "tests.support.sources.ensemble_kit:Ramp", **(ramp or {})}
    network = {"use": "torch.nn:Conv1d", "in_channels": 2, "out_channels": 1, "kernel_size": 1}
    chain = [
        {"use": "transforms.fields:NextStep", "records": ["u"]},
        {"use": "transforms.fields:Parameters", "append_to": "input"},
    ]
    return billow.load_config(
        {
            "name": "ensemble",
            "seed": 1,
            "source": {
                "producer": None if "command" in ensemble else producer,
                "ensemble": {"concurrency": 2, **ensemble},
            },
            "transforms": {"chain": chain},
            "validation": {"every": 4},
            "replay": {"batches_per_sample": 1},
            "learners": {
                "count": 1,
                "model": {"use": "learners.supervised:Supervised", "network": network},
                "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
            },
        }
    )


def members(**ensemble):
    design = Design(config(**ensemble))
    return [design.member(i) for i in range(design.size)]


def merged(settings, folder):
    """Yield the first box of each iteration of the merged stream."""
    with closing(Multiplexer(settings, folder, inline=True)) as multiplexer:
        while not multiplexer.done:
            if (published := multiplexer.poll()) is None:
                time.sleep(0.005)
                continue
            arrival = open_layout(published.layout(), "test", StreamWarnings("test"))
            yield arrival.read(arrival.boxes, ["u"])[0]


def values(frames):
    return [frame.arrays["u"].mean() for frame in frames]


def test_a_grid_has_every_combination():
    decades = {"min": 1, "max": 100, "log": True, "count": 3, "integer": True}
    found = [tuple(m.parameters.values()) for m in members(parameters={"a": decades, "b": [*"xy"]})]
    assert found == list(itertools.product([1, 10, 100], "xy"))


@pytest.mark.parametrize("design", ["sobol", "latin"])
def test_sampled_designs_are_stratified_and_validation_covers_the_range(design):
    axes = {"a": UNIT, "n": {"min": 1, "max": 4, "integer": True}}
    found = members(parameters=axes, design=design, members=128)
    assert sorted(int(128 * m.parameters["a"]) for m in found) == list(range(128))
    assert np.bincount([m.parameters["n"] for m in found]).tolist() == [0, 32, 32, 32, 32]
    assert len({m.seed for m in found}) == 128
    held_out = [int(4 * m.parameters["a"]) for m in found if m.held_out]
    assert (len(held_out), set(held_out)) == (32, {0, 1, 2, 3})


@pytest.mark.parametrize(
    ("ensemble", "message"),
    [
        ({}, "set 'parameters'"),
        ({"parameters": {"a": UNIT}}, "number of 'members'"),
        ({"parameters": {"a": 1}}, "list of values"),
        ({"parameters": {"a": {**UNIT, "log": True}}}, "must be positive"),
        ({"parameters": SIX, "design": "grid", "members": 3}, "takes no"),
        ({"parameters": {"b": [1]}}, "no such field"),
        ({"members": [{"a": 1}, {"a": "x"}]}, "member 1"),
        ({"members": [{"a": 1}, {}]}, "same parameters"),
        ({"parameters": SIX, "command": "echo {b}"}, "not a parameter"),
        ({"parameters": SIX, "command": "./no-such-program"}, "not found"),
        ({"parameters": SIX, "output": "../a.bp5"}, "inside the member's folder"),
    ],
)
def test_mistakes_are_refused(ensemble, message):
    with pytest.raises(billow.ConfigError, match=message):
        load_plan(config(**ensemble))


def test_a_retry_changes_nothing(tmp_path):
    (tmp_path / "2").touch()
    frames = list(merged(config({"faults": str(tmp_path)}, parameters=SIX), tmp_path))
    assert [m.attempt for m in read_history(tmp_path).members] == [1, 1, 2, 1, 1, 1]
    assert values(frames) == values(merged(config(parameters=SIX), tmp_path / "plain"))
    assert values(frames) == [100 * f.parameters["a"] + f.member.step for f in frames]
    assert [f.iteration for f in frames] == list(range(36))
    assert all(f.time_s == f.member.step and len(f.member.running) <= 2 for f in frames)


def test_a_retry_that_differs_is_not_joined_to_the_first_attempt(tmp_path):
    (tmp_path / "0").touch()
    settings = config({"faults": str(tmp_path), "noise": 1}, members=[{"a": 0}])
    assert [frame.member.step for frame in merged(settings, tmp_path)] == [0, 1, 2, 4, 5]


@pytest.mark.medium
@pytest.mark.parametrize("path", [None, pytest.param("own.bp5", marks=pytest.mark.slow)])
def test_a_command_that_dies_is_retried(tmp_path, path):
    command = [sys.executable, "-c", SCRIPT % path]
    settings = config(command=command, launcher=["env"], parameters={"a": [1, 2]})
    assert values(merged(settings, tmp_path)) == [a + i for i in range(6) for a in (100, 200)]
    assert "exit code 7" in read_history(tmp_path).members[1].why
    assert not list((tmp_path / "members").iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("path", ["diags/data_%T.h5", "diags/data_%T.bp5", "diags/data.sst"])
def test_codes_that_write_their_own_openpmd(tmp_path, path):
    command = [sys.executable, ensemble_kit.__file__, path, "{a}"]
    frames = list(merged(config(command=command, parameters={"a": [1, 2]}), tmp_path))
    assert values(frames) == [100, 200, 101, 201, 102, 202]
    assert [frame.parameters["a"] for frame in frames] == [1, 2] * 3
    assert (frames[0].box.axes, frames[0].arrays["u"].shape) == (("x", "z"), (3, 2))


@pytest.mark.slow
def test_in_arrival_order_a_late_member_holds_up_nobody(tmp_path):
    wait = f'until [ {{member}} = 1 -o -e {tmp_path}/go ]; do sleep 0.05; done; exec "$@"'
    settings = config(launcher=["sh", "-c", wait, "sh"], parameters={"a": [0, 3]}, order="arrival")
    frames = merged(settings, tmp_path)
    assert values(itertools.islice(frames, 5)) == [300, 301, 302, 303, 304]
    (tmp_path / "go").touch()
    assert values(frames) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("command", "timeout_s", "message"),
    [
        ("sleep 1000", 0.1, "no output for"),
        ("true", None, "wrote nothing"),
        ("sh -c 'echo bad deck; exit 2'", None, "exit code 2: bad deck"),
    ],
)
def test_failures_name_their_cause_and_leave_no_process(tmp_path, command, timeout_s, message):
    with pytest.raises(NodeLost, match=f"2 of 5 members failed.*{message}"):
        list(merged(config(command=command, members=5, retries=0, timeout_s=timeout_s), tmp_path))
    started = [e["process"] for e in read_journal(journal_path(tmp_path)) if e["process"]]
    assert [is_alive(pid) for pid in started] == [False] * 3


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    out = tmp_path_factory.mktemp("whole")
    return billow.run(config(parameters=SIX), out=out, inline=True).summary


def test_whole_members_are_held_out_and_each_has_a_ledger(whole):
    found = whole["ensemble"]["members"]
    assert {member["held_out"] for member in found} == {True, False}
    for a, member in enumerate(found):
        dropped = 4 if a < 2 else 2  # the first pairs come before any interval has repeated
        ledger, pairs = member["ledger"], 2 * (5 + a % 3) - dropped
        assert (ledger["produced"], ledger["dropped"]) == (pairs + dropped, dropped)
        used = ledger["held_out"], ledger["trained"] + ledger["untrained"]
        assert used == ((pairs, 0) if member["held_out"] else (0, pairs))


@pytest.mark.medium
def test_resume_is_exact_and_skips_finished_members(tmp_path, whole):
    billow.run(config(parameters=SIX), "limits.max_steps=20", out=tmp_path, inline=True)
    with pytest.raises(billow.ConfigError, match=r"source\.ensemble\.parameters"):
        billow.resume(tmp_path, "limits={}", "source.ensemble.parameters.a=[1, 2]", inline=True)
    billow.resume(tmp_path, "limits.max_steps=27", inline=True)
    for _ in range(2):  # the second time, nothing is left
        summary = billow.resume(tmp_path, "limits={}", inline=True).summary
        for key in ("weights_digest", "ensemble", "ledger", "loss_last"):
            assert summary[key] == whole[key]
    events = read_journal(journal_path(tmp_path))
    assert [e["member"] for e in events if e.get("state") == "running"].count(0) == 1


def test_a_run_survives_a_few_failed_members(tmp_path):
    run = billow.run(config(parameters={"a": [0, -1, 1, 2]}), out=tmp_path / "a", inline=True)
    assert [run.summary["ensemble"][key] for key in ("done", "failed", "retries")] == [3, 1, 2]
    with pytest.raises(billow.RunFailed, match=r"max_failed.*unstable"):
        billow.run(config(parameters={"a": [-1, -2, 1]}), out=tmp_path / "b", inline=True)


@pytest.mark.medium
def test_an_adaptive_design_moves_only_training_members(tmp_path):
    ensemble = {"parameters": {"a": UNIT}, "members": 16, "design": "adaptive"}
    slow = "replay.batches_per_sample=2"
    billow.run(config(**ensemble), slow, "limits.max_steps=50", out=tmp_path, inline=True)
    found = billow.resume(tmp_path, "limits={}", inline=True).summary["ensemble"]["members"]
    for member, usual in zip(found[12:], members(**ensemble)[12:], strict=True):
        assert (member["parameters"] == usual.parameters) == usual.held_out


@pytest.mark.slow
def test_on_ray_with_a_killed_member_and_a_resume(tmp_path, whole, ray_session):
    (tmp_path / "2").touch()
    settings = config({"faults": str(tmp_path)}, parameters=SIX)
    billow.run(settings, "limits.max_steps=10", out=tmp_path / "run")
    summary = billow.resume(tmp_path / "run", "limits={}").summary
    assert not (tmp_path / "2").exists()
    assert summary["ledger"] == whole["ledger"]
    assert summary["weights_digest"] == whole["weights_digest"]


@pytest.mark.slow
def test_the_example_learns(tmp_path):
    example = Path(__file__).parents[3] / "examples" / "heat_ensemble.py"
    assert len(example.read_text().splitlines()) < 60
    subprocess.run([sys.executable, example], cwd=tmp_path, env=python_environment(), check=True)
    summary = billow.load_run(next(tmp_path.glob("runs/heat-*"))).summary
    assert (summary["ensemble"]["done"], summary["frames_seen"]) == (16, 256)
    assert summary["loss_last"] < 0.05 * summary["loss_first"]


@pytest.mark.slow
def test_members_end_with_a_killed_run(tmp_path):
    script = f"""
import os, pathlib
from {__name__} import Multiplexer, config
members = Multiplexer(config(command="sleep 1000", members=1), pathlib.Path(), inline=True)
members.poll()
os._exit(0)
"""
    command = [sys.executable, "-c", script]
    subprocess.run(command, cwd=tmp_path, env=python_environment(), check=True)
    (started,) = read_journal(journal_path(tmp_path))
    deadline = time.monotonic() + 120
    while is_alive(started["process"]):
        assert time.monotonic() < deadline
        time.sleep(0.05)
