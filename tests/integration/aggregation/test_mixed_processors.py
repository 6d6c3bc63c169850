"""Learners whose optimizers round differently are refused before they train, and never blamed."""

import re
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import billow
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.peers import worker
from learners.torch_optim import InverseSquareRoot, Scheduled
from tests.support.plugins import bad_samples
from tests.support.robust import config, events
from workflow.data.plugins import Call
from workflow.errors import NodeLost
from workflow.runtime.ray_executor import RayExecutor

SOAP = "learners.optimizer={use: 'learners.optimizers:Soap', lr: 0.01}"
ADAM = "learners.optimizer={use: 'learners.optimizers:Adam', lr: 0.01}"
SCHEDULE = "learners.schedule={use: 'learners.torch_optim:InverseSquareRoot'}"
CPU = Path("/proc/cpuinfo").read_text()
needs_avx512 = pytest.mark.skipif(
    not (torch.backends.mkl.is_available() and "avx512f" in CPU and "GenuineIntel" in CPU),
    reason="an older processor is simulated by limiting MKL to AVX2, which acts only on Intel's",
)


@pytest.fixture
def variables_of_learners(monkeypatch):
    """MKL reads its variables while PyTorch is imported, so each actor must start with them."""
    variables, start = {"learner-0": {}, "learner-1": {}}, RayExecutor.start

    def start_with_variables(self, name, *arguments, **placement):
        def options(**given):
            return actor_class.options(**given | {"runtime_env": {"env_vars": variables[name]}})

        actor_class = self._actor_class
        with monkeypatch.context() as patch:
            if name in variables:
                patch.setattr(self, "_actor_class", SimpleNamespace(options=options))
            return start(self, name, *arguments, **placement)

    monkeypatch.setattr(RayExecutor, "start", start_with_variables)
    return variables


@needs_avx512
@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
def test_soap_is_refused_on_two_kinds_of_processor_until_the_advice_is_followed(
    tmp_path, variables_of_learners
):
    variables_of_learners["learner-1"]["MKL_ENABLE_INSTRUCTIONS"] = "AVX2"
    with pytest.raises(billow.RunFailed, match=r"Soap rounds differently.*MKL_CBWR=AVX2"):
        billow.run(config(2), SOAP, out=tmp_path / "refused")
    assert not events(billow.load_run(tmp_path / "refused"), "reduce/update")
    for variables in variables_of_learners.values():
        variables["MKL_CBWR"] = "AVX2"
    summary = billow.run(config(2), SOAP, out=tmp_path / "run").summary
    assert (summary["training_steps"], summary["restarts"], summary["suspects"]) == (6, 0, {})


@pytest.mark.medium
def test_a_replacement_that_rounds_otherwise_ends_the_run_without_losing_a_step(
    tmp_path, monkeypatch
):
    def is_replacement(learner):
        return started.setdefault(learner, len(started)) >= 3

    def describe(self, *arguments):
        return honest(self, *arguments)._replace(environment=str(is_replacement(self.wrapped)))

    def die_once(self, transport, block, step, *rest):
        if (self.name, step, len(started)) == ("learner-1", 3, 3):
            raise NodeLost("learner-1: killed")
        return take_step(self, transport, block, step, *rest)

    started, honest, take_step = {}, worker.Worker.describe, worker.Worker._step
    settings = config(3, quorum=3, rule="median")
    whole = billow.run(settings, SOAP, inline=True, out=tmp_path / "whole")
    with monkeypatch.context() as patch:
        patch.setattr(worker.Worker, "describe", describe)
        patch.setattr(worker.Worker, "_step", die_once)
        patch.setattr(TorchLearner, "try_optimizer", lambda self: str(is_replacement(self)))
        with pytest.raises(billow.RunFailed, match="No learner is faulty"):
            billow.run(settings, SOAP, inline=True, out=tmp_path / "run")
    stopped = billow.load_run(tmp_path / "run").summary
    assert (stopped["training_steps"], stopped["suspects"]) == (3, {})
    resumed = billow.resume(tmp_path / "run", inline=True).summary
    assert resumed["weights_digest"] == whole.summary["weights_digest"]


@pytest.mark.medium
@pytest.mark.parametrize("optimizer", [[SOAP], [ADAM, SCHEDULE]])
def test_a_trial_that_passes_leaves_no_trace(tmp_path, monkeypatch, optimizer):
    alike = billow.run(config(2), *optimizer, inline=True, out=tmp_path / "alike")
    digests, trial = [], TorchLearner.try_optimizer
    numbers = count()
    monkeypatch.setattr(worker, "fingerprint", lambda *_: str(next(numbers)))
    monkeypatch.setattr(
        TorchLearner, "try_optimizer", lambda self: digests.append(trial(self)) or digests[-1]
    )
    mixed = billow.run(config(2), *optimizer, inline=True, out=tmp_path / "mixed")
    assert len(digests) == 2
    assert mixed.summary["weights_digest"] == alike.summary["weights_digest"]


@pytest.mark.parametrize("fused", [True, False])
def test_adam_stays_fused_under_a_schedule(fused):
    schedule = Call.of({"use": f"{InverseSquareRoot.__module__}:InverseSquareRoot"}, "schedule")
    plugin = Scheduled(optimizer=Adam(lr=0.1, fused=fused), schedule=schedule)
    (group,) = plugin.build({"weight": torch.nn.Parameter(torch.ones(3))}).param_groups
    assert bool(group["fused"]) == fused


@pytest.mark.medium
@pytest.mark.parametrize("learners", [2, 3])
def test_decompositions_that_do_not_repeat_end_the_run_with_a_remedy_that_works(
    tmp_path, monkeypatch, learners
):
    def rounded(matrices):
        noise = torch.from_numpy(rng.uniform(-1, 1, matrices.shape))
        return exact(matrices * (1 + 2.2e-16 * noise))

    exact, rng = torch.linalg.eigh, np.random.default_rng(0)
    monkeypatch.setattr(torch.linalg, "eigh", rounded)
    settings = bad_samples.config() | {"reducer": {}, "limits": {"max_steps": 10}}
    settings["learners"]["count"] = learners
    settings["learners"]["model"]["network"]["width"] = 32  # its covariances have a low rank
    with pytest.raises(billow.RunFailed, match="Soap gives different results") as failure:
        billow.run(settings, SOAP, inline=True, out=tmp_path / "refused")
    refused = billow.load_run(tmp_path / "refused")
    assert len(events(refused, "learner/diverged")) == 1
    assert not refused.summary["suspects"]
    remedy = re.findall(r"learners\.[\w.]+=[\w:.]*\w", str(failure.value))
    run = billow.run(settings, SOAP, *remedy, inline=True, out=tmp_path / "run")
    assert run.summary["training_steps"] == 10
