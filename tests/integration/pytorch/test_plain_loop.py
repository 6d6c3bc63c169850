"""Awkward but ordinary modules train as in a plain loop. The others are refused, without blame."""

import json
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import billow
from learners.networks import seeded_rng, update_seed
from tests.integration.pytorch import kit
from tests.support.blocks import use_long_blocks
from tests.support.plain_training import record_batches
from workflow.commands.cli.app import main
from workflow.config.loader import dump_config
from workflow.state.checkpoint import list_checkpoints, read_checkpoint

STEPS, EVERY, SEED = 12, 4, 3
OPTIONS = {"lr": 0.05, "momentum": 0.5}


class Conv(nn.Conv1d):
    def __init__(self):
        super().__init__(1, 1, 3, padding=1)


class Folding(Conv):
    """Like a LoRA layer, whose `train` also returns nothing."""

    def __init__(self):
        super().__init__()
        self.weight.requires_grad_(False)
        self.delta = nn.Parameter(torch.zeros(1, 1, 3))
        self.folded = False

    def train(self, mode=True):
        super().train(mode)
        if self.folded == mode:
            self.weight.data += -self.delta.data if mode else self.delta.data
            self.folded = not mode

    def forward(self, x):
        return super().forward(x) + (0 if self.folded else torch.conv1d(x, self.delta, padding=1))


class Caching(Conv):
    kernel = None

    def train(self, mode=True):
        if mode:
            self.kernel = None
        return super().train(mode)

    def forward(self, x):
        kernel = self.weight.tanh() if self.kernel is None else self.kernel
        self.kernel = None if self.training else kernel
        return torch.conv1d(x, kernel, self.bias, padding=1)


class FrozenNorm(nn.Sequential):
    def __init__(self):
        super().__init__(Conv(), nn.BatchNorm1d(1), nn.Dropout(0.2))

    def train(self, mode=True):
        super().train(mode)
        self[1].eval()
        return self


class Masked(Conv):
    def forward(self, x):
        self.weight.data *= torch.tensor([1.0, 0.0, 1.0])
        return super().forward(x)


class MaxNorm(Conv):
    def forward(self, x):
        self.weight.data = self.weight.data.renorm(2, 0, 0.3)
        return super().forward(x)


class Shrinking(Conv):
    def forward(self, x):
        if self.training:
            with torch.no_grad():
                self.weight.mul_(0.9)
        return super().forward(x)


class Drawing(Conv):
    def forward(self, x):
        if self.training:
            x = x * random.uniform(0.5, 1.5) + 0.1 * np.random.normal()
        return super().forward(x)


class Noisy(torch.optim.SGD):
    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            parameter.data += 0.01 * (torch.randn_like(parameter) + self.noise())

    def noise(self):
        return random.random() - np.random.rand()


class Unseeded(Noisy):
    def noise(self):
        return np.random.default_rng().normal()


class Centring(Conv):
    def forward(self, x):
        self.bias.data = -x.mean()[None]
        return super().forward(x)


class Counting(Conv):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x) / self.calls


def config(network, optimizer=torch.optim.SGD, count=2):
    settings = kit.config(network) | {"seed": SEED, "validation": {"evaluate_every": EVERY}}
    settings["learners"] |= {"count": count, "optimizer": {"use": optimizer, **OPTIONS}}
    return settings | {"limits": {"max_steps": STEPS, "steps_after_end": STEPS}}


def check(settings, *overrides):
    Path("my.yaml").write_text(dump_config(billow.load_config(settings, *overrides)))
    return main(["check", "my.yaml"])


def seed_all(seed):
    torch.manual_seed(seed ^ 1)
    np.random.seed((seed ^ 2) % 2**32)
    random.seed(seed ^ 2)


def plain_loop(build, optimizer_class, batches, count):
    """Train a replica for each micro-batch with their mean gradient, as DDP does."""
    replicas = []
    for _ in range(count):
        torch.manual_seed(SEED)
        replicas.append(build())
    optimizers = [optimizer_class(network.parameters(), **OPTIONS) for network in replicas]
    for step in range(STEPS):
        for part, network in enumerate(replicas):
            batch = batches[step, part]
            x, y = (torch.tensor(batch.arrays[name]) for name in ("input", "target"))
            if step and step % EVERY == 0:
                network.eval()
                with torch.no_grad():
                    network(x)
            network.train()
            network.zero_grad()
            seed_all(batch.seed)
            nn.functional.mse_loss(network(x), y).backward()
        for twins in zip(*(network.parameters() for network in replicas), strict=True):
            if twins[0].requires_grad:
                mean = sum(parameter.grad for parameter in twins) / count
                for parameter in twins:
                    parameter.grad = mean.clone()
        for optimizer in optimizers:
            seed_all(update_seed(SEED, step))
            optimizer.step()
    return replicas[0]


ORDINARY = Folding, Caching, FrozenNorm, Masked, MaxNorm, Shrinking, Drawing


@pytest.mark.medium
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    ("network", "optimizer"), [*((one, torch.optim.SGD) for one in ORDINARY), (Conv, Noisy)]
)
def test_a_resumed_run_equals_a_plain_loop(monkeypatch, network, optimizer, count):
    settings = config(network, optimizer, count)
    assert check(settings) == 0
    batches = record_batches(monkeypatch)
    use_long_blocks(monkeypatch)  # with the warm-up of a run on Ray
    kit.run(settings, "limits.max_steps=7")
    summary = billow.resume("run", f"limits.max_steps={STEPS}", inline=True).summary
    assert (summary["suspects"], summary["warnings"], summary["steps_lost"]) == ({}, [], 0)
    assert len(kit.events("learner/heldout_loss")) >= 3

    expected = plain_loop(network, optimizer, batches, count)
    state = read_checkpoint(list_checkpoints(Path("run"))[0])[0]
    for name, values in expected.state_dict().items():
        np.testing.assert_allclose(state[f"weights/{name}"], values, atol=1e-6, err_msg=name)
    expected.eval()
    x = torch.randn(2, 1, 16)
    torch.testing.assert_close(kit.load().network(x), expected(x))


class Unfolded(Folding):
    train = nn.Module.train


@pytest.mark.medium
@pytest.mark.torchscript
def test_a_folded_average_is_validated_and_exported():
    for network in (Folding, Unfolded):
        kit.run(config(network), "learners.ema=0.9", out=network.__name__)
    curves = [kit.events("learner/heldout_loss", name) for name in ("Folding", "Unfolded")]
    np.testing.assert_allclose(*([event["value"] for event in one] for one in curves), rtol=1e-4)
    x = next(kit.wave(5))["u"][None, None].astype(np.float32)
    expected = kit.load("Unfolded")(x)
    np.testing.assert_allclose(kit.torchscript("Folding")(torch.tensor(x)), expected, atol=1e-3)
    for file in ("m.safetensors", "m.onnx"):
        assert main(["export", "Folding", "--out", file, "--allow-failing"]) == 0
        np.testing.assert_allclose(kit.load(file)(x), expected, atol=1e-3)


SPARE = "learners.count=3", "replay.micro_batches=2"
UNEQUAL = [
    (Centring, (), "'bias' equal, because forward changes it by its data"),
    (Masked, SPARE, "do not call it equally often"),
    (Shrinking, ("replay.micro_batches=3",), "do not call it equally often"),
]


@pytest.mark.parametrize(("network", "overrides", "cause"), UNEQUAL)
def test_unequal_writes_are_refused_and_blame_no_learner(capsys, network, overrides, cause):
    assert check(config(network), *overrides, "learners.count=1") == 0
    assert check(config(network), *overrides) == 2
    assert cause in " ".join(capsys.readouterr().err.split())
    with pytest.raises(billow.RunFailed, match=cause):
        kit.run(config(network), *overrides)
    summary = json.loads(Path("run/summary.json").read_text())
    assert (summary["suspects"], summary["restarts"]) == ({}, 0)


@pytest.mark.parametrize(
    ("network", "optimizer", "cause"),
    [(Counting, torch.optim.SGD, "Keep state in buffers"), (Conv, Unseeded, "learners.optimizer")],
)
def test_what_no_seed_determines_is_refused(capsys, network, optimizer, cause):
    assert check(config(network, optimizer)) == 2
    assert cause in " ".join(capsys.readouterr().err.split())


def test_a_seeded_pass_leaves_the_callers_normal_deviates_alone():
    np.random.seed(0)
    drawn = [np.random.normal()]  # NumPy keeps the second of a pair
    with seeded_rng(1, torch.device("cpu")):
        np.random.normal()
    assert [*drawn, *np.random.normal(size=2)] == [*np.random.RandomState(0).normal(size=3)]
