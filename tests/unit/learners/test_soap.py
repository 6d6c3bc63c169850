"""SOAP against its definition, against AdamW where it reduces to that, and within its memory."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.training.device_work import DeviceWork
from learners.components.soap import EARLY_REFRESHES, REFRESH_EVERY, Soap, is_refreshed
from learners.state.snapshots import OptimizerState
from learners.torch_optim import from_config
from workflow.errors import ConfigError

PLUGIN = {"use": "learners.optimizers:Soap", "lr": 0.01}


def take_steps(step, parameters, numbers):
    """Give the parameters gradients that depend only on the number of the step."""
    for number in numbers:
        generator = torch.Generator().manual_seed(number)
        for parameter in parameters:
            parameter.grad = torch.randn(parameter.shape, generator=generator).to(parameter.dtype)
        step(number)


def test_it_is_adam_in_the_eigenbases_of_the_covariances():
    rng = np.random.default_rng(0)
    weight = nn.Parameter(torch.zeros(12, 5, 4, dtype=torch.float64))
    optimizer = Soap([weight], lr=0.1, betas=(0.9, 0.99))
    expected, mean, squares = np.zeros((3, 12, 20))
    left, right, rows, columns = np.zeros((12, 12)), np.zeros((20, 20)), np.eye(12), np.eye(20)
    for step in range(1, 2 * REFRESH_EVERY + 5):
        gradient = rng.normal(size=(12, 20)) @ np.tri(20)
        weight.grad = torch.tensor(gradient).view(12, 5, 4)
        optimizer.step()
        mean = 0.9 * mean + 0.1 * gradient
        squares = 0.99 * squares + 0.01 * (rows.T @ gradient @ columns) ** 2
        adam = rows.T @ mean @ columns / (1 - 0.9**step) / np.sqrt(squares / (1 - 0.99**step))
        expected -= 0.1 * np.sqrt(16 / 20) * rows @ adam @ columns.T
        left = 0.99 * left + gradient @ gradient.T
        right = 0.99 * right + gradient.T @ gradient
        if step in EARLY_REFRESHES or step % REFRESH_EVERY == 0:
            new_rows, new_columns = np.linalg.eigh(left)[1], np.linalg.eigh(right)[1]
            squares = (new_rows.T @ rows) ** 2 @ squares @ (columns.T @ new_columns) ** 2
            rows, columns = new_rows, new_columns
    assert weight.detach().view(12, 20).numpy() == pytest.approx(expected, abs=1e-6)


@pytest.mark.parametrize("shape", [(), (5,), (1025, 1)])
def test_without_an_eigenbasis_it_is_adamw(shape):
    ours, theirs = (nn.Parameter(torch.ones(shape)) for _ in range(2))
    settings = {"lr": 0.01, "betas": (0.9, 0.99), "weight_decay": 0.1}
    soap, adam = Soap([ours], **settings), torch.optim.AdamW([theirs], **settings)
    take_steps(lambda _: soap.step(), [ours], range(6))
    take_steps(lambda _: adam.step(), [theirs], range(6))
    torch.testing.assert_close(ours, theirs)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize("saved_at", [1, 5, REFRESH_EVERY])
def test_a_restored_optimizer_continues_bit_for_bit(dtype, saved_at):
    def new():
        shapes = {"conv": (16, 8, 3, 3), "bias": (16,), "a": (33, 17), "b": (33, 17)}
        parameters = {n: nn.Parameter(torch.ones(s, dtype=dtype)) for n, s in shapes.items()}
        return parameters, OptimizerState(from_config(PLUGIN, "optimizer"), parameters)

    going, optimizer = new()
    take_steps(optimizer.step, going.values(), range(saved_at))
    restored, other = new()
    state = optimizer.arrays()
    other.restart(saved_at, state)
    other.load(other.checked(state))
    for name, parameter in restored.items():
        parameter.data.copy_(going[name])
    for parameters, one in ((going, optimizer), (restored, other)):
        take_steps(one.step, parameters.values(), range(saved_at, saved_at + 5))
    assert all(torch.equal(going[name], restored[name]) for name in going)
    assert not any(name.endswith(".json") for name in state)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64, torch.complex64])
def test_a_state_dict_resumes_a_loop_of_ones_own(dtype):
    going = [nn.Parameter(torch.ones(shape, dtype=dtype)) for shape in [(4, 8), (4, 8), (4,)]]
    optimizer = Soap(going)
    take_steps(lambda _: optimizer.step(), going, range(3))
    restored = copy.deepcopy(going)
    other = Soap(restored)
    other.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    take_steps(lambda _: optimizer.step(), going, range(3, 6))
    take_steps(lambda _: other.step(), restored, range(3, 6))
    assert all(map(torch.equal, going, restored))


def test_stacked_matrices_move_as_they_do_alone_even_if_one_pauses_or_overflows():
    together = [nn.Parameter(torch.ones(6, 6, dtype=torch.float64)) for _ in range(4)]
    alone = copy.deepcopy(together)
    optimizers = [Soap(together), *(Soap([parameter]) for parameter in alone)]

    def step(number):
        together[1].grad = None if number % 7 == 3 else together[1].grad
        together[2].grad *= 1e200 if number == 5 else 1
        for ours, theirs in zip(together, alone, strict=True):
            theirs.grad = ours.grad
        for optimizer in optimizers:
            optimizer.step()

    take_steps(step, together, range(50))
    torch.testing.assert_close(together, alone)


def test_the_kernels_do_not_grow_with_the_number_of_equal_layers():
    def kernels(layers):
        network = nn.Sequential(*(nn.TransformerEncoderLayer(16, 2, 64) for _ in range(layers)))
        parameters = [*network.parameters()]
        optimizer = Soap(parameters)
        take_steps(lambda _: optimizer.step(), parameters, range(2))
        with DeviceWork() as work:
            optimizer.step()
        return work.kernels

    assert kernels(2) == kernels(16) < 120


def test_the_bases_are_refreshed_less_often_later():
    assert [*filter(is_refreshed, range(3900, 4500))] == [3920, 3960, 4000, 4200, 4400]


def test_a_step_leaves_the_precision_of_the_models_products_alone():
    weight = nn.Parameter(torch.ones(3, 3))
    before = torch.backends.cuda.matmul.fp32_precision
    take_steps(lambda _: Soap([weight]).step(), [weight], range(1))
    assert torch.backends.cuda.matmul.fp32_precision == before != "tf32"


@pytest.mark.parametrize(
    "shapes",
    [
        [(1024, 1024)] * 16 + [(4096, 1024), (1024, 4096)] * 4,
        [(512, 512, 3, 3)] * 21,
        [(32, 1024)] * 1526,
        [(7072, 7072)],
    ],
    ids=["transformer", "convolutions", "narrow", "one layer"],
)
def test_a_large_network_takes_at_most_three_times_the_memory_of_adam(shapes):
    parameters = [nn.Parameter(torch.empty(shape, device="meta")) for shape in shapes]
    optimizer = Soap(parameters)
    sides = optimizer.sides_with_basis()
    weights = sum(parameter.numel() for parameter in parameters)
    lengths = [p.flatten(1).shape[axis] for p, axes in sides.items() for axis in axes]
    assert weights == pytest.approx(50e6, rel=0.02)
    assert 2 * weights + sum(2 * length**2 for length in lengths) <= 3 * 2 * weights
    assert bool(lengths) == (len(shapes) > 1)


def test_the_state_has_only_the_moments_and_the_chosen_sides():
    weight = nn.Parameter(torch.ones(3, 1025))
    optimizer = Soap([weight])
    take_steps(lambda _: optimizer.step(), [weight], range(3))
    tensors = [entry for entry in optimizer.state[weight].values() if torch.is_tensor(entry)]
    assert sum(tensor.numel() for tensor in tensors) == 2 * weight.numel() + 2 * 3**2


@pytest.mark.parametrize("size", [0.0, 1e-30, 1e25])
def test_extreme_gradients_leave_the_weights_finite(size):
    weight = nn.Parameter(torch.ones(4, 6))
    optimizer = Soap([weight])
    for _ in range(20):
        weight.grad = torch.full_like(weight, size)
        optimizer.step()
    assert weight.isfinite().all()


@pytest.mark.parametrize("wrong", [{"lr": 0}, {"betas": (0.9, 1)}, {"betas": (0.9,)}, {"eps": 0}])
def test_impossible_settings_are_refused(wrong):
    with pytest.raises(ConfigError, match="Soap requires"):
        Soap([nn.Parameter(torch.ones(2))], **wrong)
