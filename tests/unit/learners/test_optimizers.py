"""Our optimizers are torch's, bit for bit, without the compiler that its classes bring along."""

import subprocess
import sys

import pytest
import torch

from learners.optimizers import SGD, Adam

CASES = {
    "adam": (Adam(lr=1e-2), torch.optim.AdamW, {"lr": 1e-2, "weight_decay": 0.0}),
    "adamw": (
        Adam(lr=1e-2, betas=(0.8, 0.95), eps=1e-6, weight_decay=0.1),
        torch.optim.AdamW,
        {"lr": 1e-2, "betas": (0.8, 0.95), "eps": 1e-6, "weight_decay": 0.1},
    ),
    "sgd": (SGD(lr=1e-2, weight_decay=0.1), torch.optim.SGD, {"lr": 1e-2, "weight_decay": 0.1}),
    "momentum": (SGD(lr=1e-2, momentum=0.9), torch.optim.SGD, {"lr": 1e-2, "momentum": 0.9}),
}


@pytest.mark.parametrize("name", CASES)
def test_steps_and_state_are_those_of_torch(name):
    plugin, theirs, settings = CASES[name]
    generator = torch.Generator().manual_seed(3)
    start = [torch.randn(shape, generator=generator) for shape in ((5, 4), (4,), (2, 3, 1))]
    ours, others = ([torch.nn.Parameter(t.clone()) for t in start] for _ in range(2))
    mine = plugin.build({str(n): p for n, p in enumerate(ours)})
    wanted = theirs(others, **settings, fused=getattr(plugin, "fused", None))
    for step in range(6):
        for n, (p, q) in enumerate(zip(ours, others, strict=True)):
            gradient = torch.randn(p.shape, generator=generator)
            p.grad, q.grad = (gradient.clone(), gradient) if (n, step) != (1, 2) else (None, None)
        mine.step()
        wanted.step()
        for p, q in zip(ours, others, strict=True):
            assert torch.equal(p, q)
            entries = {k: v for k, v in wanted.state[q].items() if v is not None}
            assert mine.state[p].keys() == entries.keys()
            assert all(torch.equal(mine.state[p][k], entries[k]) for k in entries)


@pytest.mark.medium
def test_a_learner_does_not_load_the_compiler_of_torch():
    code = """
import sys, torch
from learners.optimizers import SGD, Adam
for plugin in Adam(lr=0.1), SGD(lr=0.1, momentum=0.9):
    weight = torch.nn.Parameter(torch.ones(3))
    (weight * weight).sum().backward()
    plugin.build({"weight": weight}).step()
from learners.components.soap import Soap
from learners.runtime.environment import deterministic_torch
with deterministic_torch(1):
    Soap([weight]).step()
sys.exit("torch._dynamo" in sys.modules)
"""
    subprocess.run([sys.executable, "-c", code], check=True)
