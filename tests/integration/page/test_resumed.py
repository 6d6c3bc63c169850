"""What the page says of a run that was lost and resumed, beside its summary."""

import subprocess
import sys
import time

import numpy as np
import pytest

import billow
from workflow.monitor.page.flow import format_rate
from workflow.monitor.page.reader import read_page

pytestmark = pytest.mark.medium

KILLED = """
import pathlib, sys
from workflow.state.journal import Journal
with Journal(pathlib.Path(sys.argv[1]), "run") as journal:
    journal.heartbeat()
"""


def wave(seed):
    for step in range(20):
        yield {"u": np.sin(np.arange(16) / 2 + step / 5 + seed)}


@pytest.fixture(scope="module")
def resumed(tmp_path_factory):
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    config = {
        "source": {"producer": {"use": f"{__name__}:wave"}, "ensemble": {"members": 12}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "validation": {"every": 3, "evaluate_every": 10},
        "learners": {
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:SGD", "lr": 1e-3},
            "count": 1,
        },
    }
    folder = tmp_path_factory.mktemp("resumed") / "run"
    billow.run(config, "limits.max_steps=20", out=folder, inline=True)
    billow.resume(folder, "limits.max_steps=40", inline=True)
    subprocess.run([sys.executable, "-c", KILLED, folder / "journal" / "run.jsonl"], check=True)
    (folder / "summary.json").unlink()
    summary = billow.resume(folder, "limits.max_steps=null", inline=True).summary
    return read_page(folder).news(0, time.time()), summary


def test_the_events_have_each_ending_checkpoint_and_join_once(resumed):
    notes = [(note["kind"], note["text"]) for note in resumed[0]["notes"]]
    assert [text for lane, text in notes if lane == "resumes"] == [
        "run/resume step-000020 at step 20: the run had stopped: limits.max_steps: 20 reached",
        "run/resume step-000040 at step 40: the run had been lost",
    ]
    assert ("checkpoints", "checkpoint/written step-000040 at step 40") in notes
    joins = [text.split()[-1] for _, text in notes if text.startswith("learner/join")]
    assert joins == ["0", "20", "40"]
    assert "restarts" not in dict(notes)


def test_the_final_rates_are_those_of_the_summary(resumed):
    news, summary = resumed
    shown = {part["name"]: part["rate"].split()[0] for part in news["flow"]}
    assert shown["Transforms"] == format_rate(summary["rates"]["samples_per_s"])
    assert shown["Learners"] == format_rate(summary["rates"]["training_steps_per_s"])


def test_a_window_has_one_name(resumed):
    news, _ = resumed
    ((_, words, _),) = news["words"]["forgetting"]
    first = news["forgetting"][0][0]
    assert first.startswith("member ")
    assert f"the first, {first}:" in words
