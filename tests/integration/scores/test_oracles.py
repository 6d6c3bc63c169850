"""The solver's own rule is an exact model, and can be spoiled in known ways."""

import numpy as np
import pytest
import torch

import billow
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.training.validation.work_budget import Share

pytestmark = pytest.mark.medium

CELLS, OUTPUTS = 32, 41
X = 2 * np.pi * np.arange(CELLS) / CELLS
SEA = torch.tensor(X < 5)


@pytest.fixture(autouse=True)
def no_limit_of_work(monkeypatch):
    monkeypatch.setattr("workflow.training.validation.work_budget.FINAL", Share(0, 2**40))


def curvature(u):
    return u.roll(1, -1) - 2 * u + u.roll(-1, -1)


def lorenz_96(u):
    def rate(v):
        return (v.roll(-1, -1) - v.roll(2, -1)) * v.roll(1, -1) - v + 8

    for _ in range(4):
        u = u + 0.025 * rate(u + 0.0125 * rate(u))
    return u


def in_a_basin(u):
    return torch.where(SEA, u.nan_to_num().roll(1, -1) * 0.99, 0)


def wave(rng):
    return np.sin(X + 6 * rng.random()) + 0.5 * np.sin(2 * X + 6 * rng.random())


def bump(rng):
    return np.maximum(0, np.sin(X + 6 * rng.random())) ** 2


def faint_noise(rng):
    return 1e-3 * rng.normal(size=CELLS)


PHYSICS = {  # the first state, and the rule
    "quiet start": (lambda rng: 1e-4 * wave(rng), lambda u: u + 0.4 * u * (1 - u * u)),
    "decay": (lambda rng: 1 + wave(rng), lambda u: 0.6 * u + 0.4 * u.mean(-1, keepdim=True)),
    "growth from noise": (faint_noise, lambda u: 1.15 * (u + 0.2 * curvature(u))),
    "moving wave": (wave, lambda u: u.roll(3, -1)),
    "forcing": (wave, lambda u: 0.9 * u.roll(1, -1)),
    "accumulation": (bump, lambda u: u + torch.tensor(0.1 + 0.1 * np.sin(X)).float()),
    "non-negative": (bump, lambda u: (u + 0.1 * curvature(u)).roll(1, -1)),
    "chaos": (lambda rng: 2 + 3 * rng.normal(size=CELLS), lorenz_96),
    "land": (wave, in_a_basin),
    "single simulation": (wave, lambda u: (u + 0.05 * curvature(u)).roll(1, -1)),
}
SPOILERS = {  # of the state and the exact next one
    "exact": lambda u, exact: exact,
    "unstable": lambda u, exact: exact - 0.8 * curvature(u) + 0.01 * (-1) ** torch.arange(CELLS),
    "drifting": lambda u, exact: exact + 1 + u.abs().amax(-1, keepdim=True) / 2,
    "frozen": lambda u, exact: u,
}


def simulate(seed, physics):
    first, rule = PHYSICS[physics]
    u = torch.tensor(first(np.random.default_rng(seed))).float()
    for step in range(5 * OUTPUTS if physics == "single simulation" else OUTPUTS):
        heating = np.float32(np.sin(np.pi * step / 2 + 1) * (0.3 + 0.1 * np.cos(X)))
        u = rule(u) + torch.tensor(heating) * (physics == "forcing")
        shown = torch.where(SEA, u, torch.nan) if physics == "land" else u
        yield {"u": shown.numpy(), "heating": heating}


class Oracle(torch.nn.Module):
    def __init__(self, physics, spoiler):
        super().__init__()
        self.physics, self.spoiler = physics, spoiler
        self.unused = torch.nn.Parameter(torch.zeros(1))

    def forward(self, fields):
        u = fields[:, :1]
        exact = PHYSICS[self.physics][1](u)
        if self.physics == "forcing":
            exact = exact + fields[:, 1:]
        return SPOILERS[self.spoiler](u, exact) + 0 * self.unused


def judged(folder, physics, spoiler):
    """Return the verdict of a run and its remedy, after checking that `evaluate` agrees."""
    stage = {"use": "transforms.fields:NextStep", "records": ["u"]}
    source = {"producer": {"use": f"{__name__}:simulate", "physics": physics}}
    if physics == "forcing":
        stage["given"] = ["heating"]
    if physics != "single simulation":
        source["ensemble"] = {"members": 3}
    network = {"use": f"{__name__}:Oracle", "physics": physics, "spoiler": spoiler}
    config = {
        "source": source,
        "transforms": {"chain": [stage], "normaliser": None},
        "replay": {"batches_per_sample": 0.1, "batch_size": 4},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:SGD", "lr": 1e-9},
        },
    }
    run = billow.run(config, out=folder / "run", inline=True)
    verdict = RolloutVerdict.from_stored(run.summary["rollout"])
    again = RolloutVerdict.from_stored(billow.evaluate(run, out=folder / "scores")["verdict"])
    assert again.sentences() == verdict.sentences()
    return verdict, run.summary


@pytest.mark.parametrize("physics", PHYSICS)
def test_an_exact_model_gets_no_bad_verdict(tmp_path, physics):
    verdict, summary = judged(tmp_path, physics, "exact")
    assert not verdict.fails, verdict.sentences()
    assert verdict.accurate_steps == verdict.compared_steps >= 25  # until a field is uniform
    # The members of "land" are all alike, so its held-out one was trained on.
    doubt = {"land": "trained", "single simulation": "between"}.get(physics, "")
    assert (verdict.doubt, bool(verdict.useful_steps)) == (doubt, not doubt)
    assert (summary["baselines"]["beaten_by"], summary["remedy"]) == ([], "")


@pytest.mark.parametrize("spoiler", ["unstable", "drifting"])
@pytest.mark.parametrize("physics", PHYSICS)
def test_a_spoiled_model_fails(tmp_path, physics, spoiler):
    verdict, _ = judged(tmp_path, physics, spoiler)
    assert verdict.fails, verdict.sentences()
    assert verdict.accurate_steps < verdict.compared_steps


@pytest.mark.parametrize("physics", PHYSICS)
def test_a_model_that_changes_nothing_beats_nothing(tmp_path, physics):
    verdict, _ = judged(tmp_path, physics, "frozen")
    assert not verdict.useful_steps, verdict.sentences()
    assert verdict.accurate_steps < verdict.compared_steps
