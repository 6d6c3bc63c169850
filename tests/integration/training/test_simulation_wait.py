"""A stall budget holds in pauses, and a run says whether its simulation has waited."""

import sys
import time
from pathlib import Path

import pytest

import billow
from tests.support.command_line import started
from workflow.commands.cli.app import main
from workflow.commands.cli.display.final_block import print_summary
from workflow.config.loader import load_config
from workflow.driver.monitoring.backlog import BacklogMeter, Clocks
from workflow.state.simulation_wait import describe_wait
from workflow.training.replay.pacing import make_pacing

SOLVER = """
import os, time, numpy as np, billow
with billow.Writer("live.sst") as writer, open("written", "wb", buffering=0) as count:
    for step in range({outputs}):
        writer.write(step, dict(u=np.sin(np.arange(16) + 0.1 * step)))
        count.write(b".")
        time.sleep({period_s})
        if os.path.exists("further"):
            break
"""
FURTHER = 30  # outputs, far more than all queues hold


def config(source):
    return {
        "source": source,
        "transforms": {
            "count": 1,
            "chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}],
        },
        "learners": {
            "count": 1,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": "torch.nn:PReLU"},
            },
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.003},
        },
    }


def solver(folder, **settings):
    return started(folder, SOLVER.format(**settings), command=(sys.executable, "-c"), cwd=folder)


def await_outputs(model, samples, step, folder):
    written, further = Path(folder, "written"), Path(folder, "further")
    if not further.exists():
        first, until = written.stat().st_size, time.monotonic() + 60
        while written.stat().st_size < first + FURTHER and time.monotonic() < until:
            time.sleep(0.05)
        further.write_text(str(written.stat().st_size - first))
    return {"error": 1.0}


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize(
    "pause",
    [
        ["validation.evaluate_every=20"],
        ["validation={keep_best: true, criterion: error}", "learners.checkpoint_every=20"],
    ],
    ids=["callback", "comparison"],
)
def test_the_solver_goes_on_during_a_pause(tmp_path, pause):
    settings = config({"contact": str(tmp_path / "live.sst")})
    settings["callbacks"] = [{"use": f"{__name__}:await_outputs", "folder": str(tmp_path)}]
    with solver(tmp_path, outputs=9999, period_s=0.05):
        run = billow.run(settings, "replay.stall_budget=0.05", *pause, out=tmp_path / "run")
    assert int((tmp_path / "further").read_text()) >= FURTHER
    assert (run.summary["ledger_closed"], run.summary["frames_lost"]) == (True, 0)


@pytest.mark.medium
def test_an_external_solver_that_waits_is_told_the_remedy(tmp_path, capsys):
    settings = config({"contact": str(tmp_path / "live.sst")})
    with solver(tmp_path, outputs=30, period_s=0):
        run = billow.run(settings, "replay.batches_per_sample=99", inline=True, out=tmp_path / "a")
    print_summary(run.summary, run.folder)
    assert main(["watch", str(run.folder), "--once"]) == 0
    assert capsys.readouterr().out.count("replay.stall_budget=0.05") >= 2


@pytest.mark.parametrize(
    ("interval", "text"),
    [
        (Clocks(now=1, full=0, free=0.3, idle=0.3), "not held up"),
        (Clocks(now=1, full=0.9, free=0, idle=0), "up to 25 % of the time; to train less"),
        (Clocks(now=1, full=0, free=1, idle=0), "up to 25 % of the time; the readers are slow"),
    ],
)
def test_only_a_backlog_counts(interval, text):
    meter = BacklogMeter(load_config(config({"contact": "live.sst"})), inline=False)
    for clocks in (Clocks(0, 0, 0, 0), Clocks(3, 0, 3, 3)):
        meter.note_output(clocks)
    meter.note_output(Clocks(*map(sum, zip(clocks, interval, strict=True))))
    assert text in describe_wait(meter.result())


@pytest.mark.parametrize(
    ("source", "applies"),
    [
        ({"contact": "a.sst"}, True),
        ({"contact": "a.bp5", "follow": True}, False),
        ({"contact": "a.bp5", "follow": True, "secondary_streams": {"b": "b.sst"}}, True),
        ({"ensemble": {"files": ["a.bp5", "b.bp5"]}}, False),
        ({"ensemble": {"command": ["true"], "members": 2}}, True),
        ({"producer": {"use": "mine:simulate"}}, True),
        ({"producer": {"use": "mine:simulate"}, "stream": {"engine": "bp5"}}, False),
    ],
)
def test_the_budget_applies_where_a_simulation_can_wait(source, applies):
    pacing = make_pacing(load_config(config(source), "replay.stall_budget=0.05"))
    assert (pacing.budget is not None) == applies


def test_a_live_secondary_stream_needs_no_extension(tmp_path):
    (tmp_path / "b.sst").touch()
    source = {"contact": "a.bp5", "follow": True, "secondary_streams": {"b": str(tmp_path / "b")}}
    assert load_config(config(source)).source.simulation_can_wait
