"""Tests that need a GPU or the stand-in for one. `test_stand_in.py` runs them in a subprocess."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import fields, is_dataclass, replace

import numpy as np
import pytest
import torch
from torch import nn

import billow
from learners.learner import TorchLearner
from learners.optimizers import SGD, Adam
from learners.peers.worker import Aggregation, Worker
from learners.reducers.rules import Mean
from tests.contracts.test_every_model import MODELS, arrays
from tests.integration.inference import cases as waves
from tests.integration.ingest import test_surrogates as surrogates
from tests.integration.research import kit, test_callbacks
from tests.support import robust
from tests.support.gpu.stand_in import counts
from tests.support.runs import run_in
from workflow.averaging.blocks import Block, Contribution
from workflow.averaging.schemes import GroupSpec
from workflow.commands.cli.app import main
from workflow.data import plugins
from workflow.data.types import Batch

UNET = {"use": "learners.unet:UNet", "channels": 2, "history": 1, "width": 4}


class Normed(nn.Module):
    def __init__(self, spare=False):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv2d(2, 64, 3, padding=1), nn.BatchNorm2d(64))
        self.last, self.spare = nn.Conv2d(64, 2, 1), nn.Linear(2, 2) if spare else None
        self.register_buffer("constant", torch.tensor([1.0, torch.nan, torch.inf]))

    def forward(self, x):
        return self.last(self.layers(x))


class OfPieces(nn.Conv1d):
    def forward(self, pieces):
        return torch.stack([nn.Conv1d.forward(self, x[:, order]) for x, order in pieces["pairs"]])


def in_pieces(samples):
    pairs = [(sample["input"], torch.arange(32)) for sample in samples]
    return {"input": {"pairs": pairs}, "target": torch.stack([s["target"] for s in samples])}


def supervised(network, **options):
    spec = {"use": "learners.supervised:Supervised", "network": network, **options}
    return plugins.build(spec, "model")


def anywhere(model):
    """Undo the contract tests' choice of the CPU."""
    if not is_dataclass(model):
        return model
    inner = {f.name: anywhere(getattr(model, f.name)) for f in fields(model) if f.init}
    return replace(model, **inner | ({"device": "auto"} if "device" in inner else {}))


def batch(model, step, rank):
    if hasattr(model, "network"):
        values = np.random.default_rng([step, rank]).random((2, 3, 2, 8, 8), np.float32)
        found = {"input": values[0], "target": values[1]}
    else:
        found = {name: (1 + rank) * t.numpy() for name, t in arrays(model).items()}
    return Batch(step=step, part=rank, seed=step, arrays=found, sample_keys=(), from_now=0)


class Group:
    """Two learners that run blocks of one step."""

    def __init__(self, model, optimizer, scheme="in_process", device=None):
        self.model, self.step, self.inline = model, 0, scheme == "in_process"
        made = {"model": model, "optimizer": optimizer, "seed": 0, "device": device}
        settings = Aggregation(rule=Mean(), gradients=2)
        self.workers = [
            Worker(TorchLearner(name=name, **made), name=name, aggregation=settings)
            for name in "ab"
        ]
        shared = {"size": 2, "addresses": ("127.0.0.1",), "timeout_s": 200, "secret": bytes(32)}
        endpoints = [
            one.listen(
                GroupSpec(scheme=scheme, rank=rank, on_device=device is None, **shared), one.shape
            )
            for rank, one in enumerate(self.workers)
        ]
        assert self.each(lambda rank: self.workers[rank].connect(endpoints, None)) == [None] * 2

    def each(self, work):
        with ThreadPoolExecutor(2) as threads:
            return list((map if self.inline else threads.map)(work, range(2)))

    def train(self, spoil=False):
        """Return the step's report, and what it cost each learner."""
        inputs = [Contribution(name, rank, (rank,)) for rank, name in enumerate("ab")]
        roles = {"aggregators": (0, 1), "replicas": 1, "timeout_s": 200, "hashed": False}
        block = Block(number=self.step, steps={self.step: inputs}, **roles)
        batches = [batch(self.model, self.step, rank) for rank in range(2)]
        if spoil:
            spoilt = {**batches[1].arrays, "target": batches[1].arrays["target"] * np.inf}
            batches[1] = replace(batches[1], arrays=spoilt)
        counts.clear()
        while None in (found := self.each(lambda r: self.workers[r].train(block, [batches[r]]))):
            pass
        assert [report.fault for report in found] == [None, None]
        self.step, self.reports = self.step + 1, [report.steps[0] for report in found]
        return found[0].steps[0], {name: count / 2 for name, count in counts.items()}

    def update_norm(self):
        """Return the norm of the last update of a group on the CPU."""
        return sum(one.gram[-1, -1] for one in self.reports if one.gram is not None) ** 0.5

    def close(self):
        for worker in self.workers:
            worker.roll_back(-1)


def test_the_stand_in_enforces_and_counts():
    there = torch.ones(3, device="cuda")
    with pytest.raises(RuntimeError, match="same device"):
        there + torch.ones(3)
    with pytest.raises(TypeError, match="numpy"):
        there.numpy()
    counts.clear()
    there.cpu(), there.sum().item(), torch.ones(2).cuda(), there[there > 0]
    assert counts == {"syncs": 4, "to_host": 16, "to_gpu": 8}


@pytest.mark.parametrize(
    "model",
    [
        *map(anywhere, MODELS),
        supervised(UNET, noise=0.1),
        supervised({"use": f"{__name__}:Normed"}),
    ],
    ids=lambda model: type(model).__name__,
)
def test_a_step_waits_twice_and_leaves_the_parameters_on_the_gpu(model):
    optimizer = Adam(lr=1e-3, clip_norm=0.5)
    gpu, cpu = Group(model, optimizer), Group(model, optimizer, device="cpu")
    (first, _), (exact, _) = gpu.train(), cpu.train()
    (report, cost), (expected, _) = gpu.train(), cpu.train()
    assert cost["syncs"] <= 2
    assert cost["to_host"] <= 400 < gpu.workers[0].size
    assert gpu.workers[0].device.type == "cuda"
    assert report.totals == pytest.approx(expected.totals, rel=1e-4)
    assert first.totals == pytest.approx(exact.totals, rel=1e-4)
    assert report.metrics["norm"] == pytest.approx(cpu.update_norm(), rel=1e-2)
    assert gpu.workers[0].digest() == gpu.workers[1].digest()


@pytest.mark.parametrize("scheme", ["in_process", "nccl"])
@pytest.mark.parametrize("spare", [False, True])
def test_the_gpu_handles_bad_gradients_buffers_and_unused_parameters_like_the_cpu(scheme, spare):
    model = supervised({"use": f"{__name__}:Normed", "spare": spare})
    optimizer = SGD(lr=0.1, momentum=0.5, weight_decay=0.1)
    gpu, cpu = Group(model, optimizer, scheme), Group(model, optimizer, device="cpu")
    for spoil in (False, True, False, False):
        (report, cost), _ = gpu.train(spoil), cpu.train(spoil)
        assert report.rejected == ("b",) * spoil
    assert cost["syncs"] <= 2 + 2 * spare
    gpu.close()
    ours, theirs = gpu.workers[0].state(), cpu.workers[0].state()
    assert ours.keys() == theirs.keys()
    for name, values in theirs.items():
        np.testing.assert_array_equal(ours[name], values, err_msg=name)


def test_a_run_copies_its_weights_only_for_checkpoints_and_resumes_exactly(run_small):
    seen = {}

    def note(run):
        seen[run.training.steps] = counts["to_host"]

    whole = run_small(
        "validation.evaluate_every=50", "limits.max_steps=20", inline=True, on_turn=note
    )
    assert seen[19] - seen[3] < 16 * 2 * 400
    assert whole.summary["devices"][0].startswith("GPU 0 of ")
    half = run_small("limits.max_steps=10", inline=True, name="half").folder
    assert main(["run", "--resume", str(half), "--inline", "limits.max_steps=20"]) == 0
    assert billow.load_run(half).summary["weights_digest"] == whole.summary["weights_digest"]


@pytest.mark.parametrize(
    "settings",
    [
        ["reducer.rule=median", "learners.count=3"],
        ["reducer.redundancy=3", "learners.count=3"],
        ["reducer.sends=weights"],
        ["reducer.count=2"],
        ["learners.ema=0.9", "learners.optimizer={use: 'torch.optim:RMSprop', lr: 0.001}"],
    ],
    ids=lambda settings: settings[0],
)
def test_other_aggregations_and_optimizers_train(run_small, settings):
    summary = run_small(*settings, "limits.max_steps=12", inline=True).summary
    assert (summary["training_steps"], summary["weights_agree"]) == (12, True), summary["reason"]
    assert summary["loss_last"] < summary["loss_first"]
    assert all(device.startswith("GPU") for device in summary["devices"])


@pytest.mark.parametrize("rule", ["median", "bulyan", "mixed_trimmed_mean"])
def test_a_robust_rule_leaves_gradients_and_momenta_on_the_gpu_and_resumes(tmp_path, rule):
    def note(run):
        seen[run.training.steps] = counts["to_host"]

    seen = {}
    settings = robust.config(7, 200, rule=rule, max_byzantine=1, momentum=0.8)
    settings["limits"] = {"max_steps": 12, "steps_after_end": 4}
    whole = run_in(tmp_path, text=json.dumps(settings), inline=True, on_turn=note)
    assert seen[10] - seen[2] < 7 * 4 * 200 * 201  # in eight steps, less than one gradient each
    billow.run(settings, "limits.max_steps=6", inline=True, out=tmp_path / "part")
    resumed = billow.resume(tmp_path / "part", "limits.max_steps=12", inline=True)
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]


@pytest.mark.parametrize("stages", [None, "sync", "stale", "greedy"])
def test_a_field_model_is_resumed_evaluated_exported_and_applied(tmp_path, stages):
    source = waves.write(tmp_path / "seen.bp5", waves.waves(16))
    network = {"use": f"{waves.__name__}:Network"}
    config = {
        "source": {"contact": str(source)},
        "transforms": {"count": 1, "chain": waves.NEXT_STEP},
        "replay": {"micro_batches": 2},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.02},
            **({"stages": {"count": 2, "schedule": stages}} if stages else {}),
        },
        "limits": {"steps_after_end": 20, "max_steps": 8},
    }
    run, model = str(tmp_path / "run"), str(tmp_path / "model.safetensors")
    billow.run(config, out=run, inline=True)
    assert main(["run", "--resume", run, "--inline", "limits.max_steps=16"]) == 0
    summary = billow.load_run(run).summary
    assert summary["training_steps"] == 16
    assert [device[:3] for device in summary["devices"]] == ["GPU"] * (2 if stages else 1)
    if stages in (None, "sync"):
        assert main(["evaluate", run, "--on", str(source)]) == 0
        assert main(["export", run, "--out", model, "--allow-failing"]) == 0
        assert next(billow.load_model(model, trust=["tests"]).network.parameters()).is_cuda
        assert (
            len(waves.infer(model, source, tmp_path / "out.bp5", "--actors", 0, "--trust", "tests"))
            == 16
        )


def resumed(folder, outputs, model, **window):
    """Train in two runs, check them against an uninterrupted one, and return the exported model."""
    source = surrogates.write(folder / "u.bp5", outputs)
    config = {
        "source": {"contact": str(source)},
        "transforms": {"count": 1, "chain": [surrogates.NEXT | window]},
        "replay": {"batch_size": 2},
        "validation": {"keep_best": True, "evaluate_every": 2},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", **model},
            "optimizer": {"use": "torch.optim:NAdam", "lr": 0.01},
            "schedule": {"use": "torch.optim.lr_scheduler:CosineAnnealingLR", "T_max": 8},
            "ema": 0.9,
        },
        "limits": {"max_steps": 8},
    }
    whole = billow.run(config, out=folder / "whole", inline=True).summary
    billow.run(config, "limits.max_steps=4", out=folder / "run", inline=True)
    gpu = billow.resume(folder / "run", "limits.max_steps=8", inline=True).summary
    assert gpu["devices"][0].startswith("GPU")
    assert gpu["weights_digest"] == whole["weights_digest"]
    assert (
        main(
            [
                "export",
                str(folder / "run"),
                "--out",
                str(folder / "model.safetensors"),
                "--allow-failing",
            ]
        )
        == 0
    )
    return billow.load_model(folder / "model.safetensors", trust="tests")


def test_an_unrolled_masked_surrogate_with_a_lazy_buffer_is_resumed_and_rolled_out(tmp_path):
    model = {
        "network": surrogates.UNET,
        "loss": {"use": "learners.components.losses:RelativeError"},
        "noise": 0.01,
        "predict_change": True,
        "pushforward": True,
    }
    surrogate = resumed(tmp_path, surrogates.sea(), model, unroll=2)
    assert all(buffer.is_cuda for buffer in surrogate.network.buffers())
    start = surrogates.sea(1)[0]
    assert (np.isnan(surrogate.rollout(start[None, None], 2)) == (start < 0)).all()


def test_nested_tensors_of_a_collated_batch_reach_the_gpu(tmp_path):
    sizes = {"in_channels": 1, "out_channels": 1, "kernel_size": 1}
    model = {
        "network": {"use": f"{__name__}:OfPieces", **sizes},
        "collate": f"{__name__}:in_pieces",
    }
    outputs = [surrogates.wave(shift) for shift in range(30)]
    sample = {"input": outputs[0][None], "target": outputs[1][None]}
    assert resumed(tmp_path, outputs, model).predict([sample])["target"].shape == (1, 1, 32)


def test_a_context_and_callbacks_work_on_the_gpu(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    kit.write_set()
    chain = ({**kit.NEXT, "unroll": 2}, kit.ALPHA)
    settings = kit.config(*chain, loss=kit.physics, predict_change=True)
    callbacks = (test_callbacks.Watcher, test_callbacks.pictures)
    options = {"settings": settings, "data": "set.bp5", "criterion": "error"}
    summary = kit.run(test_callbacks.with_callbacks(*callbacks, **options))
    assert (summary["best"]["criterion"], kit.events("callback/failed")) == ("error", [])
    test_callbacks.check_weights()
    model = kit.exported()
    assert model.network.bias.is_cuda
    assert model.losses(model.examples)["truth"] < 2e-5
    assert model.predict(model.examples, seed=1, draws=2)["target"].shape == (4, 2, 1, 4, 6)
