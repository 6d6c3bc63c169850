"""The verdict has the time of a model step, beside that of the simulation without its waits.

A clock that only the test advances stands for the wall time.
"""

import json
import time
from pathlib import Path

import numpy as np
import pytest
import torch

import billow
from workflow.commands.cli.app import main
from workflow.commands.cli.display.final_block import print_summary
from workflow.config.loader import load_config
from workflow.data.types import Box, Domain
from workflow.driver.monitoring.backlog import BacklogMeter, Clocks
from workflow.scoring.cost import StepCost, Timing, whole_grid
from workflow.streams.sst.step_range import StepRange

GRID = (12, 16)
SOLVER_S, CELL_S, TRAINING_S = 0.03, 1e-3, 7.0
CLOCK = [0.0]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def clock(monkeypatch):
    real = time.perf_counter
    monkeypatch.setattr(time, "perf_counter", lambda: CLOCK[0] + 1e-6 * real())
    for module in ("workflow.system.output_timer", "workflow.scoring.cost"):
        monkeypatch.setattr(f"{module}.core_wait_s", lambda thread="": 0.0)


def frames(seed=0):
    u = np.random.default_rng(seed).normal(size=GRID).astype(np.float32)
    return [np.roll(u, t, axis=1) for t in range(26)]


def simulate(seed, sleep_s=0.0):
    for t, u in enumerate(frames(seed)):
        CLOCK[0] += SOLVER_S * (1 if t > 1 else 8)  # it compiles its kernels
        time.sleep(sleep_s)
        yield {"u": u}


def simulate_at_once(seed):
    return [*simulate(seed)]


class Costly(torch.nn.Conv2d):
    def __init__(self):
        super().__init__(1, 1, 1)

    def forward(self, u):
        CLOCK[0] += TRAINING_S if self.training else CELL_S * u.numel()
        return super().forward(u)


def config(stride=1, **source):
    stage = {"use": "transforms.fields:NextStep", "records": ["u"], "stride": stride}
    model = {"use": "learners.supervised:Supervised", "network": {"use": f"{__name__}:Costly"}}
    return {
        "source": source or {"producer": {"use": f"{__name__}:simulate"}},
        "transforms": {"chain": [stage]},
        "replay": {"batches_per_sample": 0.3, "batch_size": 2},
        "learners": {"count": 1, "model": model, "optimizer": {"use": "torch.optim:Adam"}},
    }


def times(cost):
    return cost["model"]["seconds"], cost["simulation"]["seconds"]


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("stride", "overrides"),
    [(1, []), (3, []), (2, ["source.ensemble={members: 3}"]), (1, ["source.tiles={x: 2}"])],
    ids=["one output", "three outputs", "members", "boxes"],
)
@pytest.mark.medium
def test_a_step_of_the_whole_grid_is_compared_with_the_same_interval(stride, overrides, capsys):
    run = billow.run(config(stride), *overrides, out="run", inline=True)
    expected = pytest.approx((CELL_S * np.prod(GRID), stride * SOLVER_S), rel=1e-3)
    evaluated = billow.evaluate(run, out="scores")["cost"]
    assert times(run.summary["cost"]) == expected
    assert times(evaluated) == expected
    assert evaluated == json.loads(Path("scores/cost.json").read_text())
    assert evaluated["model"]["estimated"] == ("tiles" in str(overrides))

    verdict = f"SLOWER than the simulation, by a factor of {6.4 / stride:.1f}"
    if evaluated["model"]["estimated"]:
        verdict = "The times are not compared, as that of the model is only an estimate."
    texts = [capsys.readouterr().out, repr(run)]
    print_summary(run.summary, run.folder)
    texts.append(capsys.readouterr().out)
    assert main(["watch", "run", "--once"]) == 0
    texts.append(" ".join(capsys.readouterr().out.split()))
    for text in texts:
        assert "on 12x16 cells" in text
        assert "192 ms (CPU, " in text
        assert verdict in text


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("ensemble", [None, {"members": 3}], ids=str)
@pytest.mark.medium
def test_a_solver_that_computes_all_outputs_at_once_has_no_time(ensemble, capsys):
    settings = config(producer={"use": f"{__name__}:simulate_at_once"}, ensemble=ensemble)
    run = billow.run(settings, out="run", inline=True)
    assert run.summary["cost"]["simulation"] is None
    texts = [repr(run)]
    for data in ([], [{"seed": 1, "source": settings["source"]}]):
        billow.evaluate(run, *data, out=f"scores{len(data)}")
        texts.append(capsys.readouterr().out)
    assert all("may have computed many outputs at once" in text for text in texts)


@pytest.mark.usefixtures("clock")
@pytest.mark.medium
def test_evaluate_gives_the_factor_of_the_run(monkeypatch, capsys):
    run = billow.run(config(), out="run", inline=True)
    monkeypatch.setattr(f"{__name__}.CELL_S", CELL_S / 100)
    billow.evaluate(run, out="scores")
    assert "SLOWER than the simulation, by a factor of 6.4" in capsys.readouterr().out


@pytest.mark.medium
@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("overrides", [[], ["source.ensemble={members: 3}"]], ids=str)
def test_a_resume_that_simulates_nothing_keeps_the_time(overrides):
    billow.run(config(), *overrides, out="run", inline=True)
    cost = billow.resume("run", "limits.steps_after_end=2", inline=True).summary["cost"]
    assert cost["simulation"]["seconds"] == pytest.approx(SOLVER_S, rel=1e-3)


@pytest.mark.usefixtures("clock")
def test_files_have_no_time_but_a_simulated_config_has(capsys):
    np.save("u.npy", frames())
    layout = {"fields": {"u": {"array": "data", "axes": ["time", "y", "x"]}}}
    run = billow.run(config(contact="u.npy", layout=layout), out="run", inline=True)
    assert run.summary["cost"]["simulation"] is None
    assert billow.evaluate(run, out="files")["cost"]["simulation"] is None
    for text in (repr(run), capsys.readouterr().out):
        assert "time is unknown, as its data came from files" in text
    simulated = billow.evaluate(run, {"seed": 1, "source": config()["source"]}, out="config")
    assert simulated["cost"]["simulation"]["seconds"] == pytest.approx(SOLVER_S, rel=1e-3)


@pytest.mark.medium
@pytest.mark.usefixtures("clock")
def test_a_writer_leaves_its_pace_beside_the_stream(monkeypatch):
    def held_up(*_):
        CLOCK[0] += TRAINING_S
        return False

    monkeypatch.setattr("workflow.streams.writers.simulation.SimulationWriter._send", held_up)
    with billow.Writer("live.sst", engine_parameters={"RendezvousReaderCount": "0"}) as writer:
        for step, output in enumerate(simulate(0)):
            writer.write(step, output)
    assert StepRange("live.sst").stored_pace().compute_s == pytest.approx(SOLVER_S, rel=1e-3)
    assert StepRange("live.sst").stored_pace(since_s=time.time() + 60) is None


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize(
    "ensemble", [None, {"members": 3}, {"members": 3, "launcher": ["env"]}], ids=str
)
def test_simulations_in_other_processes_report_their_time(ensemble):
    producer = {"use": f"{__name__}:simulate", "sleep_s": 0.01}
    cost = billow.run(config(2, producer=producer, ensemble=ensemble), out="run").summary["cost"]
    assert cost["simulation"]["seconds"] >= 0.02
    assert not cost["simulation"]["estimated"]


def test_another_program_is_timed_only_while_the_run_waits_for_it():
    meter = BacklogMeter(load_config(config(contact="live.sst")), inline=False)
    waiting, behind, late = (2, 0, 1, 1), (9, 9, 0, 0), (0.5, 0, 0.5, 0.5)
    paces = []
    for totals in np.cumsum([waiting, waiting, behind, late, waiting, waiting, waiting], axis=0):
        meter.note_output(Clocks(*totals))
        paces.append(meter.free_interval_s())
    assert paces == [None] * 6 + [2]


@pytest.mark.parametrize(
    ("solver_s", "words"),
    [(8, "faster than the simulation, by a factor of 4.0"), (2.05, "as fast as the simulation")],
)
def test_a_model_that_is_not_slower_says_so(solver_s, words):
    cost = StepCost(grid=GRID, outputs=1, model=Timing(2), simulation=Timing(solver_s))
    assert words in cost.sentences()[-1]


@pytest.mark.parametrize(
    ("own", "is_patch", "whole"),
    [((8, 20), False, (16, 60)), ((4, 10), False, (8, 30)), ((4, 4), True, (16, 60))],
    ids=["box", "coarsened box", "patch"],
)
def test_a_part_stands_for_its_whole_grid(own, is_patch, whole):
    domain = Domain(axes=("x", "y"), first=(0, 0), shape=(60, 16))
    box = Box(index=0, offset=(0, 0), extent=(20, 8), domain=domain)
    assert whole_grid(box, own, is_patch=is_patch) == whole
