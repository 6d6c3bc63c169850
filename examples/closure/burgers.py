"""Learn a closure for a coarse Burgers solver from a live fine one, and use it meanwhile.

    python burgers.py stream &                  # both solvers
    billow run closure.yaml --out run           # the training
    billow export run --out closure.onnx
    python burgers.py test closure.onnx         # unseen initial states
    make && python burgers.py test closure.onnx ./coarse closure.onnx   # the same in Fortran

The equation is u_t + (u^2 / 2)_x = nu u_xx on the periodic interval [0, 1). The closure is what one
coarse step lacks to reach the cell averages of the fine solution.
"""

import subprocess
import sys
from contextlib import suppress
from functools import partial

import numpy as np
import torch
from torch import nn

import billow

FINE, COARSE = 1024, 64  # cells
NU, DT = 0.002, 0.004
SUBSTEPS = 32  # of the fine solver in one coarse step
STEPS = 100  # of one simulation; shocks form after about 30
TEST_SEEDS = range(1000, 1020)


class Closure(nn.Module):
    """Predicts a flux and returns its difference, so that the correction conserves momentum."""

    def __init__(self, width=32):
        super().__init__()
        self.flux = nn.Sequential(
            nn.Conv1d(1, width, 7, padding=3, padding_mode="circular"),
            nn.SiLU(),
            nn.Conv1d(width, width, 3, padding=1, padding_mode="circular"),
            nn.SiLU(),
            nn.Conv1d(width, width, 1),
            nn.SiLU(),
            nn.Conv1d(width, 1, 1),
        )

    def forward(self, u):
        flux = self.flux(u)
        return flux.roll(1, -1) - flux


def initial_state(seed):
    rng = np.random.default_rng(seed)
    x = (np.arange(FINE) + 0.5) / FINE
    u = sum(rng.normal() / k * np.sin(2 * np.pi * (k * x + rng.random())) for k in (1, 2, 3))
    return u / np.abs(u).max()


def advance(u, dt, *, upwind):
    """Take one finite-volume step, with Rusanov's flux or the central one."""
    right = np.roll(u, -1)
    diffusion = NU * len(u) + upwind * np.maximum(np.abs(u), np.abs(right)) / 2
    flux = (u**2 + right**2) / 4 - diffusion * (right - u)
    return u - dt * len(u) * (flux - np.roll(flux, 1))


def fine_step(u):
    for _ in range(SUBSTEPS):
        u = advance(u, DT / SUBSTEPS, upwind=False)
    return u


def coarse_step(u, closure=None):
    correction = 0.0 if closure is None else closure(u[None, None])[0, 0]
    return advance(u, DT, upwind=True) + correction


def averaged(u):
    return u.reshape(COARSE, -1).mean(axis=1)


def error(found, truth):
    return np.linalg.norm(np.subtract(found, truth)) / np.linalg.norm(truth)


def newest_model(model):
    """Return the run's newest weights, or None before its first checkpoint."""
    if model is not None:
        return model.latest()
    with suppress(billow.CheckpointError):
        return billow.load_model("run", trust="burgers")
    return None


def stream(simulations=60):
    """Send the fine solver's steps, while the coarse one runs beside it with the newest closure."""
    model = None
    with billow.Writer("burgers.sst", spacing=1 / COARSE, dt=DT) as writer:
        for simulation in range(int(simulations)):
            fine = initial_state(simulation)
            coarse = averaged(fine)
            for step in range(STEPS):
                before = averaged(fine)
                fine = fine_step(fine)
                if step % 2:
                    fields = {"u": before, "correction": averaged(fine) - coarse_step(before)}
                    writer.write(simulation * STEPS + step, fields)
                model = newest_model(model)
                coarse = coarse_step(coarse, model)
            weights = f"the weights of step {model.about['step']}" if model else "no closure"
            print(f"simulation {simulation}: error {error(coarse, averaged(fine)):.4f}, {weights}")


def last_state(step, u):
    for _ in range(STEPS):
        u = step(u)
    return u


def score(file, *command):
    """Print the relative errors at the last step, over all unseen initial states."""
    corrected_step = partial(coarse_step, closure=billow.load_model(file))
    starts = [initial_state(seed) for seed in TEST_SEEDS]
    truth = [averaged(last_state(fine_step, u)) for u in starts]
    starts = [averaged(u) for u in starts]
    plain = [last_state(coarse_step, u) for u in starts]
    corrected = [last_state(corrected_step, u) for u in starts]
    print(f"without the closure: {error(plain, truth):.4f}")
    print(f"with the closure: {error(corrected, truth):.4f}")
    if command:
        text = "\n".join(" ".join(map(repr, u.tolist())) for u in starts) + "\n"
        printed = subprocess.check_output(command, input=text, text=True)
        in_fortran = np.loadtxt(printed.splitlines())
        print(f"Fortran differs from Python by: {error(in_fortran, corrected):.1e}")


if __name__ == "__main__":
    torch.set_num_threads(1)
    {"stream": stream, "test": score}[sys.argv[1]](*sys.argv[2:])
