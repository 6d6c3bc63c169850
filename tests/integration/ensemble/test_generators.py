"""Simulations that are generators, and ensembles whose transform actors die."""

import math
import subprocess
import sys
from functools import partial

import numpy as np
import pytest
import torch

import billow
from learners.supervised import Supervised
from tests.support.runs import use_single_steps
from tests.support.sources import generators
from transforms.fields import NextStep
from workflow.data.types import Hosting
from workflow.driver.checks.dry_run import dry_run
from workflow.driver.folder import make_run_folder
from workflow.driver.launch import load_plan
from workflow.driver.run import Run
from workflow.errors import NodeLost
from workflow.ingest.actors.member_actor import MemberActor
from workflow.ingest.ensemble.history import journal_path
from workflow.state.journal import read_journal
from workflow.streams.generator import build_producer
from workflow.streams.openpmd.bursts import MOST_OUTPUTS
from workflow.streams.openpmd.iteration import open_layout
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.system.garbage import collection_paused
from workflow.system.processes import python_environment

SIX = {"parameters": {"a": [0, 1, 2, 3, 4, 5]}, "concurrency": 2}
SCRIPT = """
import billow, numpy as np
def wave(seed):
    yield {"u": np.ones(3)}
%s
    config = billow.load_config({
        "source": {"producer": wave},
        "transforms": {"chain": [{"use": "a:B"}]},
        "learners": {"model": {"use": "a:B"}, "optimizer": {"use": "a:B"}},
    })
    print(config.source.producer)
"""


def config(ensemble=None, network=None, **arguments):
    network = network or partial(torch.nn.Conv1d, in_channels=1, out_channels=1, kernel_size=1)
    return {
        "seed": 1,
        "source": {"producer": {"use": generators.ramp, **arguments}, "ensemble": ensemble},
        "transforms": {"chain": [{"use": NextStep, "records": ["u"]}]},
        "validation": {"every": 4},
        "replay": {"batches_per_sample": 1},
        "learners": {
            "count": 1,
            "model": {"use": Supervised, "network": network},
            "optimizer": {"use": torch.optim.Adam, "lr": 0.01},
        },
    }


def frames(function, seed=7, **arguments):
    """Return the frames as a reader sees them."""
    producer = build_producer({"use": f"tests.support.sources.generators:{function}", **arguments})
    found = []
    for written in producer.iterations(seed, hosting=Hosting.INLINE):
        layout = build_layout(producer.series(), written, "variable_based")
        arrival = open_layout(layout, "test", StreamWarnings("test"))
        found += arrival.read(arrival.boxes, producer.offers())
    return found


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return billow.run(config(SIX), out=tmp_path_factory.mktemp("whole"), inline=True).summary


def same_result(summary, other):
    return all(summary[key] == other[key] for key in ("weights_digest", "ledger", "loss_last"))


def test_an_output_describes_its_step_grid_parameters_and_particles():
    first, last = frames("described")
    assert (first.iteration, last.iteration, last.time_s, last.dt_s) == (10, 12, 3.0, 0.25)
    assert (last.parameters, last.arrays["u"].tolist()) == ({"inflow": 12.0}, [[7] * 3] * 2)
    assert last.units["u"].dimension[:3] == (1, 0, -1)
    assert last.arrays["e/position/x"].tolist() == [7.0, 19.0]  # also beyond the grid


@pytest.mark.parametrize(
    ("outputs", "message"),
    [
        ([], "without yielding"),
        ([[1.0]], r"yielded list.*\{'u': u\}"),
        ([{"u": [1.0]}, {"u": [1.0], "v": [1.0]}], "'v', which the first output lacks"),
        ([{"u": [1.0]}, {"u": [1.0, 2.0]}], r"grid \(2,\), but"),
        ([{"u": [1.0], "dt": 1}, {"u": [1.0], "dt": 2}], "Also yield 'time'"),
        ([{"u": [1.0]}, {"u": [1.0], "spacing": 2}], "must not change"),
        ([{"u": [1.0], "step": 3}, {"u": [1.0], "step": 3}], "must increase"),
        ([{"u": [1.0], "time": 5.0}, {"u": [1.0]}], "after step 0 lacks 'time'"),
        ([{"u": [1.0], "time": [1.0, 2.0]}], "'time' must be one real number"),
        ([{"u": [1.0], "c": np.complex64(1j)}], "'c' must be one real number"),
    ],
)
def test_unusable_outputs_are_named(outputs, message):
    with pytest.raises(billow.DataError, match=message):
        frames("given", outputs=outputs)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (config(), "needs a"),
        (config(a=1, celss=3), "Did you mean 'cells'"),
        (config({"parameters": {"b": [1]}}, a=1), "no such argument"),
        (config(a=torch.optim.SGD([torch.ones(1)])), r"producer.*\{'use': SGD, "),
        (config(a=1, network=torch.nn.ReLU()), "with parameters, got ReLU"),
        (config(a=1, network=lambda: None), "must give a torch.nn.Module"),
        (config(a=generators.given([])), r"without calling it: \{'use': given"),
    ],
)
def test_mistakes_are_refused_with_what_to_write(settings, message):
    with pytest.raises(billow.ConfigError, match=message):
        load_plan(settings)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("condition", "expected"),
    [('if __name__ == "__main__":', "{'use': 'mine:wave'}"), ("if True:", "{'use': '__main__.")],
)
def test_a_script_can_name_its_own_function(tmp_path, condition, expected):
    (tmp_path / "mine.py").write_text(SCRIPT % condition)
    command = [sys.executable, tmp_path / "mine.py"]
    done = subprocess.run(command, env=python_environment(), capture_output=True, text=True)
    assert expected in done.stdout + done.stderr


@pytest.mark.parametrize("reseed", [False, True])
def test_generators_that_take_turns_have_their_own_global_state(reseed):
    spec = {"use": "tests.support.sources.generators:drawing", "reseed": reseed}
    members = [build_producer(spec).iterations(s, hosting=Hosting.INLINE) for s in (1, 2, 1)]
    before, drawn = torch.get_rng_state(), []
    for (one,), (other,), (again,) in zip(*members, strict=True):
        assert (torch.is_grad_enabled(), torch.get_default_dtype()) == (True, torch.float32)
        assert (one.parameters, one.arrays["u"].dtype) == ({"grad": 0.0}, np.float64)
        assert (one.arrays["u"] == again.arrays["u"]).all()
        assert (one.arrays["u"] != other.arrays["u"]).all()
        drawn.append(one.arrays["u"])
    assert torch.equal(torch.get_rng_state(), before)
    assert len(np.unique(drawn)) == 9
    if reseed:
        assert [u[0] for u in drawn] == np.random.RandomState(1).randn(3).tolist()


@pytest.mark.medium
def test_a_generator_alone_equals_its_recording_and_resumes(tmp_path):
    with billow.Writer(tmp_path / "ramp.bp5") as writer:
        for step, output in enumerate(generators.ramp(1, 0, outputs=30)):
            writer.write(step, output)
    settings = config(a=1, outputs=30)
    assert "passed" in dry_run(load_plan(settings))
    recorded = settings | {"source": {"contact": tmp_path / "ramp.bp5"}}
    expected = billow.run(recorded, out=tmp_path / "a", inline=True).summary
    billow.run(settings, "limits.max_steps=5", out=tmp_path / "b", inline=True)
    summary = billow.resume(tmp_path / "b", "limits={}", inline=True).summary
    assert summary["weights_digest"] == expected["weights_digest"]


def test_an_error_in_a_generator_names_its_line(tmp_path):
    (tmp_path / "1").touch()
    with pytest.raises(billow.RunFailed, match=r"(?s)ArithmeticError: unstable.*generators.py"):
        billow.run(config(a=1, faults=str(tmp_path)), out=tmp_path / "run", inline=True)


def test_a_member_that_raises_is_retried(tmp_path, whole):
    (tmp_path / "2").touch()
    summary = billow.run(config(SIX, faults=str(tmp_path)), out=tmp_path / "a", inline=True).summary
    assert summary["ensemble"]["retries"] == 1
    assert same_result(summary, whole)


def run_with_deaths(settings, folder, calls, monkeypatch, burst=1):
    """Run inline, and let the transform actor die during each of these calls."""
    exchange, count = MemberActor.exchange, iter(range(10**6))

    def dying(actor, *arguments):
        result = exchange(actor, *arguments)
        if next(count) in calls:
            raise NodeLost("killed")
        return result

    monkeypatch.setattr(MemberActor, "exchange", dying)
    # An output that is slow to come would change which call carries which outputs.
    monkeypatch.setattr("workflow.ingest.actors.member_actor.QUICK_S", math.inf)
    if burst == 1:
        use_single_steps(monkeypatch)
    for module in ("streams.openpmd.bursts", "ingest.scheduling.members"):
        monkeypatch.setattr(f"workflow.{module}.MOST_OUTPUTS", burst)
    return Run(load_plan(settings), make_run_folder(folder, ""), inline=True).go()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("burst", "calls"),
    [
        *((1, calls) for calls in [{0}, {1}, {3}, {4}, {2, 3}, {5, 7}, {9}, {13}]),
        *((MOST_OUTPUTS, calls) for calls in [{0}, {1}, {3}, {2, 3}]),
    ],
)
def test_a_dead_actor_loses_no_output(tmp_path, whole, monkeypatch, burst, calls):
    summary = run_with_deaths(config(SIX), tmp_path / "run", calls, monkeypatch, burst)
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert summary["ensemble"]["retries"] > 0
    assert same_result(summary, whole)


@pytest.mark.parametrize(("retries", "noise"), [(2, 1.0), (0, 0.0)])
def test_outputs_that_are_not_repeated_count_as_lost(tmp_path, monkeypatch, retries, noise):
    settings = config(SIX | {"retries": retries, "max_failed": 0.5}, noise=noise)
    summary = run_with_deaths(settings, tmp_path / "run", {2}, monkeypatch)
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert 0 < sum(member["ledger"]["lost"] for member in summary["ensemble"]["members"]) <= 4


@pytest.mark.parametrize(
    ("ensemble", "arguments", "deaths"),
    [(None, {"a": 1}, ()), (None, {"a": 1, "fails_to_close": True}, ()), (SIX, {}, {2})],
)
def test_a_run_leaves_no_generator_to_the_garbage_collector(
    tmp_path, monkeypatch, ensemble, arguments, deaths
):
    settings = config(ensemble, use=generators.tracked, **arguments) | {"limits": {"max_steps": 3}}
    with collection_paused():
        summary = run_with_deaths(settings, tmp_path / "run", deaths, monkeypatch)
        assert (summary["status"], generators.RUNNING) == ("stopped", set())


@pytest.mark.slow
def test_on_ray_workers_outlive_their_members_and_one_is_killed(tmp_path, ray_session):
    large = {"cells": 2**16}
    expected = billow.run(config(SIX, **large), out=tmp_path / "inline", inline=True).summary
    (tmp_path / "3").write_text("kill")
    settings, out = config(SIX, faults=str(tmp_path), **large), tmp_path / "run"
    summary = billow.run(settings, out=out).summary
    assert summary["ensemble"]["retries"] == 1
    assert same_result(summary, expected)
    started = [e["process"] for e in read_journal(journal_path(out)) if e.get("state") == "running"]
    assert (len(started), len(set(started) - {None}) <= 3) == (7, True)
