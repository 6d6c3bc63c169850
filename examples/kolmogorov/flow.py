"""Kolmogorov flow: a solver, a loss that knows its equation, and a callback for its spectrum.

    cd examples/kolmogorov && billow run train.yaml --page

The vorticity w obeys dw/dt = -u . grad(w) + nu laplace(w) + forcing on a periodic square.
"""

import math

import torch
from matplotlib.figure import Figure

CELLS = 32
SPACING = (2 * math.pi / CELLS,) * 2
DT = 0.04


def wavenumbers(w, spacing):
    ky = 2 * math.pi * torch.fft.fftfreq(w.shape[-2], spacing[0], dtype=w.dtype)
    kx = 2 * math.pi * torch.fft.rfftfreq(w.shape[-1], spacing[1], dtype=w.dtype)
    return ky[:, None].to(w.device), kx.to(w.device)


def tendency(w, forcing, nu, spacing):
    """Return dw/dt by the pseudo-spectral method, with the two-thirds rule against aliasing."""
    ky, kx = wavenumbers(w, spacing)
    k2 = kx**2 + ky**2
    modes = torch.fft.rfft2(w)
    stream = modes / k2.clamp(min=1)
    spectra = (ky * stream, -kx * stream, kx * modes, ky * modes)
    u, v, wx, wy = (torch.fft.irfft2(1j * spectrum) for spectrum in spectra)
    advection = torch.fft.rfft2(u * wx + v * wy) * (k2.sqrt() < 2 / 3 * kx.max())
    return forcing - torch.fft.irfft2(advection + nu * k2 * modes)


def simulate(nu, drive, seed, outputs=30):
    """Advance a random flow with the implicit midpoint rule."""
    generator = torch.Generator().manual_seed(seed)
    noise = torch.randn(CELLS, CELLS, dtype=torch.float64, generator=generator)
    ky, kx = wavenumbers(noise, SPACING)
    k2 = kx**2 + ky**2
    w = torch.fft.irfft2(torch.fft.rfft2(noise) * k2 * torch.exp(-k2 / 10))
    w *= drive / w.std()
    y = SPACING[0] * torch.arange(CELLS, dtype=w.dtype)
    forcing = drive * torch.cos(4 * y)[:, None].expand_as(w)
    for _ in range(outputs):
        yield {"w": w.numpy(), "forcing": forcing.numpy(), "spacing": SPACING, "dt": DT}
        middle = w
        for _ in range(16):
            middle = w + DT / 2 * tendency(middle, forcing, nu, SPACING)
        w = 2 * middle - w


def physics_loss(output, target, context, weight=0.5):
    """Add the residual of the solver's rule, which is zero on the true solution, to the error."""
    inputs = context.physical(context.inputs["input"])
    before, forcing = inputs[:, :1], inputs[:, 1:2]
    after = context.physical(output)
    rate = tendency((before + after) / 2, forcing, context.parameters["nu"], context.spacing)
    physics = ((after - before) / context.dt - rate).square().mean()
    data = ((after - context.physical(target)) / context.dt).square().mean()
    return {"total": data + weight * physics, "data": data, "physics": physics}


def energy_spectrum(w):
    """Return the mean kinetic energy of fields (..., y, x) at the wavenumbers 1 to 10."""
    k = torch.fft.fftfreq(CELLS, 1 / CELLS)
    k = torch.hypot(k[:, None], k)
    modes = torch.fft.fft2(torch.as_tensor(w).reshape(-1, CELLS, CELLS), norm="forward")
    energy = (modes.abs() / k.clamp(min=1)).square().mean(dim=0) / 2
    return torch.bincount(k.round().long().flatten(), energy.flatten())[1:11]


class Spectra:
    """Compares the energy spectrum at the end of each validation rollout with the true one."""

    def on_validation(self, model, samples, step):
        arrays = samples.unrolled
        start, truth = arrays["input"], arrays["target"]
        steps = truth.shape[1]
        nu = start[:, 2, 0, 0]
        frames = model.rollout(start[:, :1], steps, given=start[:, 1:2], parameters={"nu": nu})
        true = energy_spectrum(truth[:, -1])
        predicted = energy_spectrum(frames[:, -1])
        figure = Figure(figsize=(5, 3.2), layout="constrained")
        axes = figure.add_subplot(xlabel="wavenumber", ylabel=f"energy after {steps} steps")
        axes.loglog(range(1, 11), true, "k", label="simulation")
        axes.loglog(range(1, 11), predicted, "o--", label="model")
        axes.legend()
        return {"spectrum": figure, "spectrum_error": (predicted / true).log().abs().mean()}
