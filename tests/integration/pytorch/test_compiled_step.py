"""With `learners.compile`, a step gives the eager result from one graph, or says why it cannot."""

import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import billow
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.replica import step_compiler
from learners.supervised import Supervised
from tests.integration.recipe.test_training import SHORT, config_of, weights
from tests.support.runs import small_config
from tests.unit.learners.peers.test_block_review import OPTIMIZERS, connected, train, worker_of
from tests.unit.learners.test_constraints import LINEAR, ROOT
from workflow.data.abilities.patches import RIM
from workflow.data.types import Batch
from workflow.driver.planning.plan import plan
from workflow.state.journal import read_journal
from workflow.system.processes import python_environment

pytestmark = pytest.mark.medium

GATED = {"use": "learners.gated_net:GatedNet", "channels": 2, "dimensions": 1, "reach": 3}
RECIPE = {
    "network": GATED | {"width": 2, "periodic": True},
    "loss": {"use": "learners.components.losses:RootMeanSquareError"},
    "input_frames": 1,
    "predict_change": True,
    "relative_noise": 8,
    "pink_noise": True,
    "conserved": (0,),
    "tf32": False,
}


@pytest.fixture
def graphs(monkeypatch):
    """The graphs that get compiled. They run on PyTorch's own kernels, which takes no minutes."""
    found = []

    def recording(graph, inputs):
        found.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    monkeypatch.setattr(step_compiler, "backend", lambda device: {"backend": recording})
    return found


def batch(step, *, unroll=1, patches=False, land=False):
    start = np.random.default_rng(step).uniform(0.1, 1, (4, 2, 16)).astype("f4")
    targets = np.stack([np.roll(start, 1 + i, -1) for i in range(unroll)], axis=1)
    arrays = {"input": start, "target": targets}
    if patches:
        arrays[RIM] = np.full((4, unroll, 2), 0.25)
    if land:
        start[..., 5] = targets[..., 5] = np.nan
    if unroll == 1:
        arrays = {name: a if name == "input" else a[:, 0] for name, a in arrays.items()}
    return Batch(step=step, part=0, arrays=arrays, sample_keys=(*"abcd",), from_now=0, seed=step)


def pair(model):
    options = {"name": "a", "model": model, "optimizer": Adam(lr=1e-3), "seed": 0, "ema": 0.9}
    return TorchLearner(**options), TorchLearner(**options, compile=True)


def train_alike(model, batches):
    """Assert equal losses and gradients at each step, and return the compiler."""
    eager, compiled = pair(model)
    for one in batches:
        (terms, flat), (own_terms, own_flat) = eager.backward(one), compiled.backward(one)
        assert own_terms == pytest.approx(terms, rel=1e-5, nan_ok=True)
        torch.testing.assert_close(own_flat, flat, rtol=1e-3, atol=1e-6, equal_nan=True)
        if flat.isfinite().all():
            eager.step(one.step, flat.clone())
            compiled.step(one.step, flat)
    return compiled.compiler


def noisy_network():
    return nn.Sequential(nn.Conv1d(2, 4, 1), nn.BatchNorm1d(4), nn.Dropout(), nn.Conv1d(4, 2, 1))


def quartic(output, target):
    return {"total": (output - target).pow(4).mean(), "mean": output.mean()}


@pytest.mark.parametrize(
    ("settings", "data"),
    [
        pytest.param(RECIPE | {"free_rollout": 30}, {}, id="the recipe"),
        pytest.param(RECIPE | {"damping": 0.25}, {"unroll": 2, "patches": True}, id="patches"),
        pytest.param(
            RECIPE | {"repeated": (1,), "cell_sizes": ((0.5,),)}, {"land": True}, id="land"
        ),
        pytest.param(
            RECIPE | {"bounds": ((0, None),) * 2, "sums": ((1, 1),), "scaling": (LINEAR, ROOT)},
            {"unroll": 2},
            id="constraints",
        ),
        pytest.param({"network": noisy_network}, {}, id="buffers and random numbers"),
        pytest.param({"network": noisy_network, "loss": quartic}, {"land": True}, id="own loss"),
    ],
)
def test_the_loss_takes_one_graph_and_free_rollouts_another(graphs, settings, data):
    compiler = train_alike(Supervised(**settings), [batch(step, **data) for step in range(5)])
    count = 1 + ("free_rollout" in settings)
    assert (compiler.refusal, compiler.graphs, len(graphs)) == ("", count, count)


@dataclass(frozen=True)
class PlugIn:
    draws: bool = False

    def needs(self):
        return {"input": None, "target": None}

    def build(self):
        return nn.Conv1d(2, 2, 1)

    def losses(self, network, arrays, generator):
        noise = torch.randn((), generator=generator) if self.draws else 0
        return quartic(network(arrays["input"] + noise), arrays["target"])


def test_each_kind_of_batch_gets_a_graph(graphs):
    model = Supervised(network=nn.Conv1d(2, 2, 1))
    compiler = train_alike(model, [batch(step, land=step % 2) for step in range(4)])
    assert (compiler.refusal, compiler.graphs, len(graphs)) == ("", 2, 2)


def test_a_batch_without_a_finite_loss_proves_nothing_and_keeps_that_loss(graphs):
    batches = [batch(step) for step in range(4)]
    for step in (0, 2):
        huge = {name: 1e30 * array for name, array in batches[step].arrays.items()}
        batches[step] = replace(batches[step], arrays=huge)
    assert train_alike(PlugIn(), batches[:1]).graphs == 0
    assert train_alike(PlugIn(), batches).graphs == 1


class Branching(nn.Conv1d):
    def forward(self, x):
        return super().forward(x) if x.mean() > 0.55 else -super().forward(x)


class Counting(nn.Conv1d):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        (
            Supervised(network=Branching(2, 2, 1)),
            r"cannot be captured: .*\n.*\n.*x.mean\(\) > 0.55",
        ),
        (Supervised(network=Counting(2, 2, 1)), "a Python value that changes"),
        (PlugIn(draws=True), "cannot be captured"),
    ],
    ids=["branch", "counter", "generator"],
)
def test_other_code_runs_eagerly_and_one_warning_says_why(graphs, caplog, model, reason):
    assert train_alike(model, [*map(batch, range(3))]).graphs == 0
    (warning,) = (text for text in caplog.messages if "the step runs eagerly" in text)
    assert re.search(reason, warning)


def test_a_graph_with_a_wrong_gradient_is_never_used(monkeypatch):
    def doubling(graph, inputs):
        return lambda *values: [2 * x - x.detach() for x in graph(*values)]

    monkeypatch.setattr(step_compiler, "backend", lambda device: {"backend": doubling})
    assert "another gradient" in train_alike(PlugIn(), [*map(batch, range(2))]).refusal


def test_batches_of_ever_new_shapes_end_the_compilation(graphs, monkeypatch):
    monkeypatch.setattr(step_compiler, "MOST_GRAPHS", 2)
    batches = [
        replace(batch(n), arrays={name: a[..., n:] for name, a in batch(n).arrays.items()})
        for n in range(4)
    ]
    assert "more than 2 graphs" in train_alike(PlugIn(), batches).refusal
    assert len(graphs) == 2


def test_three_graphs_follow_the_eager_step_across_refreshes_a_cooldown_and_a_refusal(graphs):
    def make(step, part, odd):
        one = batch(step)
        scale = 1e30 if odd and step == 5 else 1
        return replace(one, arrays={**one.arrays, "target": scale * one.arrays["target"]})

    # Rounding would decide the eigenbases of larger matrices, and with `conserved` the bias.
    model = Supervised(**RECIPE | {"network": small, "conserved": ()}, free_rollout=45)
    workers = [
        worker_of(OPTIMIZERS["soap"], model=model, compile=flag, alone=True)
        for flag in (False, True)
    ]
    for worker in workers:
        worker.prepare(batch(0).arrays)
        refused = train(connected(worker), range(9), odd="huge", make=make)
        assert (len(refused.steps), bool(refused.objection)) == (5, True)
        assert train(worker, range(5, 12), make=make).goes_on(7)
    eager, compiled = workers
    saved = compiled.state()
    for name, array in eager.state().items():
        if name.startswith(("weights/", "average/")):
            np.testing.assert_allclose(saved[name], array, atol=2e-5)

    train(compiled, range(12, 18), make=make)
    unbroken = compiled.state()
    compiled.load_state(saved)
    train(compiled, range(12, 18), make=make)
    np.testing.assert_equal(compiled.state(), unbroken)
    assert (compiled.compiler.refusal, compiled.update_compiler.refusal) == ("", "")
    assert (compiled.compiler.graphs, compiled.update_compiler.graphs, len(graphs)) == (2, 1, 3)


def test_a_graph_with_a_wrong_update_is_never_used(monkeypatch):
    def twice(graph, inputs):
        return lambda *values: [graph(*values), graph(*values)][1]

    monkeypatch.setattr(step_compiler, "backend", lambda device: {"backend": twice})
    eager, compiled = (
        worker_of(OPTIMIZERS["soap"], model=Supervised(network=small), compile=flag, alone=True)
        for flag in (False, True)
    )
    for worker in (eager, compiled):
        train(worker, range(2), make=lambda step, *_: batch(step))
    assert "another change of arguments" in compiled.update_compiler.refusal
    assert compiled.digest() == eager.digest()


def small():
    return nn.Conv1d(2, 2, 1)


def test_votes_stay_eager(tmp_path, caplog):
    settings = "learners.compile=true", "learners.count=3", "reducer.redundancy=3"
    assert not plan(small_config(tmp_path, *settings)).config.learners.compile
    assert "the step runs eagerly, because votes" in caplog.text


def compare_runs(folder, count, *, inline):
    """The steps include refreshes of Soap, free rollouts and a cooldown."""
    config, settings = config_of(folder), (*SHORT, f"learners.count={count}", "learners.threads=1")
    eager = billow.run(config, *settings, out="eager", inline=True)
    settings += ("learners.compile=true",)
    whole = billow.run(config, *settings, out="whole", inline=inline)
    np.testing.assert_allclose(weights(whole), weights(eager), atol=0.02)
    billow.run(config, *settings, "limits.max_steps=11", out="parts", inline=inline)
    resumed = billow.resume("parts", "limits.max_steps=null", inline=inline)
    np.testing.assert_array_equal(weights(resumed), weights(whole))
    return whole


@pytest.mark.slow
def test_a_compiled_run_follows_the_eager_one_and_resumes_exactly(tmp_path, graphs, caplog):
    compare_runs(tmp_path, 2, inline=True)
    assert len(graphs) == 12  # of the loss and the free rollout, for two learners in three runs
    assert "eagerly" not in caplog.text


def warnings_of(run):
    return str([event for event in read_journal(run.folder) if event["event"] == "log/warning"])


def compare_on_ray(count):
    assert "eagerly" not in warnings_of(compare_runs(Path.cwd(), count, inline=False))


@pytest.mark.release
@pytest.mark.parametrize("count", [1, 2])
def test_so_does_one_with_generated_kernels_on_ray(tmp_path, monkeypatch, count):
    """In a new process, as the workers of a Ray that already runs would not get the variable."""
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / "kernels"))
    script = f"from {__name__} import compare_on_ray; compare_on_ray({count})"
    subprocess.run([sys.executable, "-c", script], env=python_environment(), check=True)
    assert any((tmp_path / "kernels").rglob("*.so"))


class Pausing(Counting):
    """Stands in for a compilation in the middle of a run."""

    def __init__(self, mark):
        super().__init__(1, 1, 1)
        self.mark = mark

    def forward(self, x):
        if self.calls == 150:
            with suppress(FileExistsError):
                os.mkdir(self.mark)
                time.sleep(20)
        return super().forward(x)


@pytest.mark.slow
def test_on_ray_a_learner_has_time_to_compile_and_the_run_gives_its_reason(tmp_path):
    config = config_of(tmp_path)
    network = {"use": f"{__name__}:Pausing", "mark": str(tmp_path / "paused")}
    config["learners"] |= {
        "model": {"use": "learners.supervised:Supervised", "network": network},
        "count": 1,
        "timeout_s": 2,
        "compile": True,
    }
    run = billow.run(
        config, *SHORT[:1], "limits.steps_after_end=200", "reducer.timeout_s=2", out="run"
    )
    assert (tmp_path / "paused").exists()
    assert run.summary["restarts"] == 0
    assert run.summary["training_steps"] >= 200
    assert "the step runs eagerly, because" in warnings_of(run)
