"""The scores in the thirds of a simulation, on a wave that grows a hundredfold."""

import time

import numpy as np
import pytest
import torch

import billow
from tests.support.sources.studies import NEXT, study, vrmse
from workflow.commands.cli.display.final_block import print_summary
from workflow.monitor.page.state import PageState
from workflow.state.journal import read_journal, run_file

pytestmark = pytest.mark.medium


def wave(outputs):
    """Return (outputs, 1, cells). The wave moves by one cell in each output."""
    t = np.arange(outputs)[:, None, None]
    return (5 + 100 ** (t / (outputs - 1)) * np.sin(np.pi * (np.arange(16) - t) / 8)).astype("f4")


def simulate(outputs):
    for u in wave(outputs):
        yield {"u": u[0]}


class Biased(torch.nn.Conv1d):
    """Moves the wave, but adds an offset that exceeds it while it is small."""

    def __init__(self):
        super().__init__(1, 1, 1)

    def forward(self, x):
        return x.roll(1, -1) + 0.04 + 0 * super().forward(x)


def config(outputs=60, **source):
    result = study([NEXT], 1)
    result["source"] = {"producer": {"use": simulate, "outputs": outputs}, **source}
    result["learners"]["model"]["network"] = {"use": Biased}
    result["learners"]["checkpoint_every"] = 10
    return result


def assert_phases(run, scored):
    """Compare with NumPy. `scored` has the length of a simulation and the output of each sample."""
    model, phases = billow.load_model(run.folder, trust="tests"), run.summary["baselines"]["phases"]
    expected = {}
    for outputs, t in scored:
        before, truth = wave(outputs)[[t - 1]], wave(outputs)[[t]]
        errors = vrmse(model.predict({"input": before})["target"], truth), vrmse(before, truth)
        name = ("early", "middle", "late")[min(2, 3 * t // (outputs - 1))]
        expected.setdefault(name, []).append(errors)
    assert phases.keys() == expected.keys()
    for name, errors in expected.items():
        found = phases[name]["value"], phases[name]["baselines"]["persistence"]
        assert found == pytest.approx(np.mean(errors, axis=0), rel=1e-4)
        assert phases[name]["samples"] == len(errors)
        assert phases[name]["beaten_by"] == ["persistence"] * (found[1] < found[0])


def test_the_final_block_and_the_page_name_the_weak_third(tmp_path, capsys):
    run = billow.run(config(), out=tmp_path, inline=True)
    assert_phases(run, [(60, t) for t in range(3, 60, 6)])
    assert run.summary["baselines"]["beaten_by"] == []
    print_summary(run.summary, tmp_path)
    sentence = "LOSES to persistence in the early third of the time (0 to 19.6667)"
    page = PageState(tmp_path)
    for event in read_journal(run_file(tmp_path)):
        page.take(event)
    news = page.news(0, time.time())
    assert "baselines" in news["alerts"]
    for text in (capsys.readouterr().out, str(news)):
        assert sentence in " ".join(text.split())
        assert "late third" not in text


def test_the_thirds_are_not_those_of_the_validation_samples(tmp_path):
    run = billow.run(config(), "validation.every=24", out=tmp_path, inline=True)
    assert_phases(run, [(60, 12), (60, 36)])  # none is late


def test_a_resumed_run_remembers_when_the_simulation_began(tmp_path):
    run = billow.run(config(), "limits.max_steps=20", out=tmp_path, inline=True)
    run = billow.resume(run, "limits.max_steps=null", inline=True)
    assert_phases(run, [(60, t) for t in range(3, 60, 6)])


def test_each_member_has_its_own_thirds(tmp_path):
    lengths = [19, 22, 25, 28, 20, 23]
    ensemble = {"members": [{"outputs": n} for n in lengths], "concurrency": 3}
    run = billow.run(config(ensemble=ensemble), "validation.every=3", out=tmp_path, inline=True)
    members = zip(lengths, run.summary["ensemble"]["members"], strict=True)
    held_out = [n for n, member in members if member["held_out"]]
    assert len(held_out) == 2
    assert_phases(run, [(n, t) for n in held_out for t in range(1, n)])
    assert run.summary["baselines"]["phases"]["early"]["time_s"] is None


def test_a_member_that_was_cut_short_has_no_thirds(tmp_path):
    ensemble = {"members": 2, "concurrency": 2}
    run = billow.run(config(ensemble=ensemble), "limits.max_steps=9", out=tmp_path, inline=True)
    assert run.summary["baselines"]["samples"] > 3
    assert run.summary["baselines"]["phases"] == {}


def test_a_fixed_set_has_the_thirds_of_its_own_simulation(tmp_path):
    fixed = {"validation": {"data": {"source": config(20)["source"]}}}
    run = billow.run(config(30) | fixed, out=tmp_path, inline=True)
    assert_phases(run, [(20, t) for t in range(1, 20)])


def uniform(outputs):
    for t in range(outputs):
        yield {"u": np.full(16, 100 ** (t / (outputs - 1)), "f4")}


def test_a_uniform_field_has_the_rmse_of_each_third(tmp_path):
    settings = config() | {"source": {"producer": {"use": uniform, "outputs": 60}}}
    phases = billow.run(settings, out=tmp_path, inline=True).summary["baselines"]["phases"]
    changes = np.diff(100 ** (np.arange(60) / 59))[[44, 50, 56]]
    expected = np.sqrt(np.square(changes).mean())
    assert phases["late"]["baselines"]["persistence"] == pytest.approx(expected, rel=1e-4)


def test_a_task_without_time_has_no_thirds(tmp_path):
    stage = {"use": "transforms.fields:Channels", "records": ["u"]}
    steady = config(30) | {"transforms": {"chain": [stage | {"name": "input"}, stage]}}
    assert billow.run(steady, out=tmp_path, inline=True).summary["baselines"]["phases"] == {}


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_the_boxes_of_a_run_on_ray_have_the_thirds_of_an_inline_one(tmp_path):
    tiled = config(tiles={"x": 2})
    inline = billow.run(tiled, out=tmp_path / "inline", inline=True).summary["baselines"]["phases"]
    on_ray = billow.run(tiled, out=tmp_path / "ray").summary["baselines"]["phases"]
    assert [phase["samples"] for phase in inline.values()] == [6, 8, 6]
    assert on_ray == inline
