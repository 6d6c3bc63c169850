"""Distances of clouds against answers by hand, the full matrix, and exact transport."""

from __future__ import annotations

import itertools
import pickle
import subprocess
import sys

import pytest
import torch

from learners.components.distances import Chamfer, Power, Sinkhorn, Sliced, nearest
from workflow.errors import ConfigError

EVERY = [
    Chamfer(),
    Chamfer(power=Power.SQUARED, chunk=7),
    Sliced(),
    Sliced(random=0),
    Sinkhorn(),
]


@pytest.fixture(autouse=True)
def one_thread():
    """The tensors here are too small to share, and cores may be busy."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture(params=EVERY, ids=repr)
def distance(request):
    return request.param


def clouds(rows, points, features=6, seed=0, dtype=torch.float32):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(rows, points, features, generator=generator, dtype=dtype)


# ---------------------------------------------------------------- what every distance promises


def test_equal_clouds_are_at_distance_zero_with_a_finite_gradient(distance):
    a = clouds(2, 30).requires_grad_()
    apart = distance(a, a.detach()[:, torch.randperm(30)])
    apart.sum().backward()
    assert apart.tolist() == pytest.approx([0.0, 0.0], abs=1e-6)
    assert torch.isfinite(a.grad).all()


def test_a_row_does_not_know_the_others(distance):
    a, b = clouds(3, 20, seed=1), clouds(3, 31, seed=2)
    alone = torch.cat([distance(a[i : i + 1], b[i : i + 1]) for i in range(3)])
    assert torch.allclose(distance(a, b), alone, rtol=1e-5)


@pytest.mark.medium
def test_descending_the_gradient_brings_clouds_together(distance):
    a, b = clouds(1, 12, 2, seed=1), clouds(1, 12, 2, seed=2) + 3
    first = distance(a, b)
    optimizer = torch.optim.Adam([a.requires_grad_()], lr=0.1)
    for _ in range(80):
        optimizer.zero_grad()
        distance(a, b).sum().backward()
        optimizer.step()
    assert distance(a, b) < 0.2 * first


def test_the_same_clouds_give_the_same_bits(distance):
    gradients = []
    for _ in range(2):
        a = clouds(2, 50, seed=1).requires_grad_()
        distance(a, clouds(2, 40, seed=2)).sum().backward()
        gradients.append(a.grad)
    assert torch.equal(*gradients)


def test_a_distance_travels_and_compares(distance):
    assert pickle.loads(pickle.dumps(distance)) == distance


# ---------------------------------------------------------------- Chamfer


def test_chamfer_by_hand():
    a = torch.tensor([[[0.0, 0.0], [3.0, 4.0]]])
    b = torch.tensor([[[0.0, 0.0]]])
    assert Chamfer()(a, b).tolist() == [2.5]
    assert Chamfer(power=Power.SQUARED)(a, b).tolist() == [12.5]
    assert Chamfer(power=Power.SQUARED)(b, a).tolist() == [12.5]


@pytest.mark.parametrize("power", list(Power))
def test_chamfer_is_the_full_matrix_of_distances(power):
    a, b = clouds(3, 40, seed=1), clouds(3, 25, seed=2)
    exponent = 2 if power is Power.SQUARED else 1
    every = torch.cdist(a, b, compute_mode="donot_use_mm_for_euclid_dist") ** exponent
    wanted = every.amin(dim=2).mean(dim=1) + every.amin(dim=1).mean(dim=1)
    assert torch.allclose(Chamfer(power=power)(a, b), wanted, rtol=1e-5)


@pytest.mark.parametrize("chunk", [1, 7, 40, 1000])
def test_the_chunk_changes_memory_and_not_the_neighbours(chunk):
    a, b = clouds(3, 40, seed=1), clouds(3, 25, seed=2)
    for part, whole in zip(nearest(a, b, chunk=chunk), nearest(a, b, chunk=40), strict=True):
        assert torch.equal(part, whole)


def test_neighbours_are_found_far_from_the_origin():
    offset = 100 + 0.01 * clouds(2, 50)
    assert torch.equal(nearest(offset, offset, chunk=16)[0], torch.arange(50).expand(2, -1))


@pytest.mark.parametrize("power", list(Power))
def test_the_gradient_of_chamfer_is_that_of_finite_differences(power):
    a = clouds(2, 6, 3, seed=3, dtype=torch.float64).requires_grad_()
    b = clouds(2, 5, 3, seed=4, dtype=torch.float64).requires_grad_()
    assert torch.autograd.gradcheck(Chamfer(power=power, chunk=4), (a, b))


PAPER_SIZE = """
import resource, torch
from learners.components.distances import Chamfer
torch.set_num_threads(1)
b = torch.randn(1, 30_000, 6)
a = torch.randn(1, 4_096, 6, requires_grad=True)
Chamfer()(a[:, :8], b[:, :8]).sum().backward()  # what torch needs of its own
room = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 + 2**29
Chamfer()(a, b).sum().backward()
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 < room)
"""


@pytest.mark.slow
@pytest.mark.no_forks
def test_chamfer_of_the_papers_size_takes_less_than_half_a_gibibyte():
    """The matrix of all distances alone would take 0.46 GiB, and its gradient as much again."""
    done = subprocess.run([sys.executable, "-c", PAPER_SIZE], capture_output=True, text=True)
    assert done.stdout.strip() == "True", done.stdout + done.stderr


# ---------------------------------------------------------------- transport


def cheapest(a, b):
    """Wasserstein-1 of two small clouds of as many points, by trying every way to pair them."""
    apart = torch.cdist(a, b, compute_mode="donot_use_mm_for_euclid_dist")
    ways = itertools.permutations(range(len(a)))
    return min(apart[range(len(a)), list(way)].mean().item() for way in ways)


def test_sinkhorn_is_the_cheapest_pairing():
    a, b = clouds(3, 6, seed=1), 0.5 * clouds(3, 6, seed=2) + 0.5
    wanted = [cheapest(*pair) for pair in zip(a, b, strict=True)]
    assert Sinkhorn(blur=0.01, steps=200)(a, b).tolist() == pytest.approx(wanted, rel=1e-3)
    assert Sinkhorn()(a, b).tolist() == pytest.approx(wanted, rel=0.03)


def test_in_one_dimension_all_transport_is_that_of_quantiles():
    a, b = clouds(3, 40, 1, seed=1), clouds(3, 40, 1, seed=2) + 1
    wanted = (a.sort(dim=1).values - b.sort(dim=1).values).abs().mean(dim=(1, 2))
    assert torch.allclose(Sliced(random=0)(a, b), wanted)
    assert torch.allclose(Sinkhorn()(a, b), wanted, rtol=0.03)


def test_clouds_of_different_sizes_are_compared_exactly():
    a, b = clouds(2, 4, 1, seed=1), clouds(2, 6, 1, seed=2)
    wanted = Sliced()(a.repeat_interleave(3, dim=1), b.repeat_interleave(2, dim=1))
    assert torch.allclose(Sliced()(a, b), wanted)
    assert torch.allclose(Sliced()(b, a), wanted)


def test_chamfer_does_not_see_how_many_are_where_and_transport_does():
    left, right = torch.zeros(1, 1, 2), torch.ones(1, 1, 2)
    most_left = torch.cat([left.expand(1, 9, 2), right], dim=1)
    most_right = torch.cat([left, right.expand(1, 9, 2)], dim=1)
    assert Chamfer()(most_left, most_right) == 0
    assert Sliced(random=0)(most_left, most_right) == pytest.approx(0.8)
    assert Sinkhorn()(most_left, most_right) == pytest.approx(0.8 * 2**0.5, rel=0.01)


def test_the_gradient_of_sliced_is_that_of_finite_differences():
    a = clouds(2, 6, 3, seed=3, dtype=torch.float64).requires_grad_()
    b = clouds(2, 5, 3, seed=4, dtype=torch.float64).requires_grad_()
    assert torch.autograd.gradcheck(Sliced(), (a, b))


@pytest.mark.parametrize(
    ("factory", "fields"),
    [(Chamfer, {"chunk": 0}), (Sliced, {"random": -1}), (Sinkhorn, {"blur": 0.0})],
)
def test_a_distance_that_cannot_be_is_refused(factory, fields):
    with pytest.raises(ConfigError, match=r"must be|requires"):
        factory(**fields)
