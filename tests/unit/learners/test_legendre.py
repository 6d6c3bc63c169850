"""A Legendre memory: one step at a time, all at once, or the end alone are the same but for
rounding, and it remembers what was."""

import numpy as np
import pytest
import torch
from numpy.polynomial.legendre import legval

from learners.components.legendre import LegendreMemory, state_matrices
from learners.temporal import CloudFromHistory
from workflow.errors import ConfigError


def signal(rows=3, steps=40, features=2):
    return torch.randn(rows, steps, features, generator=torch.Generator().manual_seed(4))


def step_by_step(given, order, window):
    """m(t) = A m(t - 1) + B u(t), for each feature: (rows, steps, features, order)."""
    a, b = (part.float() for part in state_matrices(order, window))
    states = [torch.zeros(*given[:, 0].shape, order)]
    for newest in given.unbind(1):
        states.append(states[-1] @ a.T + newest[..., None] * b)
    return torch.stack(states[1:], dim=1)


@pytest.mark.parametrize(("order", "window"), [(1, 1), (4, 16), (16, 64), (12, 200)])
def test_the_stream_and_the_convolution_agree(order, window):
    memory, given = LegendreMemory(order=order, window=window), signal(steps=window)
    streamed = step_by_step(given, order, window)
    torch.testing.assert_close(memory(given), streamed[:, -1], rtol=0, atol=3e-6)


def test_it_remembers_a_slow_signal_over_its_window():
    """u(t - d) = sum of m_i P_i(2 d / window - 1) (Voelker et al. 2019, eq. 3)."""
    window, errors = 100, []
    t = np.arange(300)
    slow = torch.tensor(np.sin(2 * np.pi * t / 90), dtype=torch.float32)
    for order in (2, 4, 8):
        state = step_by_step(slow.reshape(1, -1, 1), order, window)[:, -1]
        ago = np.arange(5, 95)
        recalled = legval(2 * ago / window - 1, state[0, 0].double().numpy())
        errors.append(np.abs(recalled - slow.numpy()[299 - ago]).max())
    assert errors[0] > errors[1] > errors[2]
    assert errors[2] < 0.05


def test_an_order_above_the_window_is_refused():
    with pytest.raises(ConfigError, match="order 5 and window 4"):
        LegendreMemory(order=5, window=4)


@pytest.mark.parametrize("arrivals", [1, 12, 40])
def test_a_network_that_follows_a_stream_says_what_it_says_of_the_history(arrivals):
    torch.manual_seed(0)
    network = CloudFromHistory(steps=12, values=5, points=16, device="cpu").build()
    given, seen = signal(steps=arrivals, features=5), None
    for newest in given.unbind(1):
        seen = network.step(seen, newest)
    first = given[:, :1].expand(-1, 12, -1)
    history = torch.cat([first, given], dim=1)[:, -12:]
    torch.testing.assert_close(network.clouds(seen), network(history), rtol=0, atol=1e-5)
