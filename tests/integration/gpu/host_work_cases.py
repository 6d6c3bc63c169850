"""A learner leaves a GPU's work to the GPU. `test_stand_in.py` runs these with the stand-in."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from learners.data.batches import gathered
from learners.data.prefetch import Prefetcher
from learners.learner import TorchLearner
from learners.optimizers import SGD, Adam
from learners.supervised import Supervised
from tests.integration.gpu.cases import Group, batch, supervised
from tests.integration.pytorch import test_compiled_step
from tests.support.gpu.stand_in import GPU, calls, counts
from tests.support.runs import small_config
from tests.unit.learners.peers.test_block_review import OPTIMIZERS, connected, train, worker_of
from workflow.data.arrays import stored
from workflow.data.recipes import BatchRecipe, RawSamples
from workflow.driver.planning.adapters import learner_options


class Spy(nn.Conv2d):
    """Records its input and the kernels' mode, then overwrites the input."""

    def __init__(self):
        super().__init__(2, 2, 1)

    def forward(self, x):
        Spy.input, Spy.mode = x.cpu().numpy().copy(), torch.get_deterministic_debug_mode()
        return super().forward(x.mul_(2))


class Norms(nn.Sequential):
    def __init__(self, count):
        super().__init__(*(nn.BatchNorm2d(2) for _ in range(count)))


class OddBuffers(nn.Conv2d):
    def __init__(self):
        super().__init__(2, 2, 1)
        self.register_buffer("rebound", torch.ones(2, 3).T)
        self.register_buffer("lowest", torch.tensor(torch.inf, dtype=torch.float64))
        self.register_buffer("phase", torch.ones(2, dtype=torch.cfloat))
        self.register_buffer("seen", torch.zeros(3, dtype=torch.bool))
        self.register_buffer("empty", torch.zeros(0))
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def forward(self, x):
        self.rebound = 0.5 * self.rebound + x[:, :, 0, 0]
        self.lowest.copy_(torch.minimum(self.lowest, x.min()))
        self.phase.mul_(1j)
        self.seen[1:].fill_(True)
        self.cache = x.new_ones(5)
        return super().forward(x)


@pytest.fixture(autouse=True)
def default_kernels():
    """Other cases run learners in threads, whose changes of this setting interleave."""
    torch.set_deterministic_debug_mode(0)


def learner(network="Spy", fields=(), arguments=(), **options):
    model = supervised({"use": f"{__name__}:{network}", **dict(arguments)}, **dict(fields))
    return TorchLearner(name="a", model=model, optimizer=SGD(lr=0.1), seed=0, **options)


def example(step=0):
    return batch(supervised({"use": f"{__name__}:Spy"}), step, 0)


def as_recipe(one):
    rows = {n: stored.stack([*map(stored.in_memory, a)]) for n, a in one.arrays.items()}
    return BatchRecipe(replace(one, arrays={}), RawSamples(rows, None, {}))


def test_the_stand_in_refuses_a_copy_that_may_not_have_arrived():
    side, main = torch.cuda.Stream(), torch.cuda.current_stream()
    with torch.cuda.stream(side):
        there = torch.ones(3).to(GPU, non_blocking=True)
    with pytest.raises(RuntimeError, match="before its copy"):
        there.sum()
    main.wait_event(side.record_event())
    with pytest.raises(RuntimeError, match="record_stream"):
        there.sum()


def test_a_block_copies_its_batches_from_pinned_memory_on_a_side_stream():
    _, cost = Group(supervised({"use": f"{__name__}:Spy"}), SGD(lr=0.1)).train()
    assert cost["ahead"] == sum(array.nbytes for array in example().arrays.values())


@pytest.mark.parametrize("describe", [as_recipe, lambda one: one], ids=["recipe", "arrays"])
def test_a_prefetched_batch_can_be_computed_again_after_the_next(describe):
    gpu, cpu, batches = learner(), learner(device="cpu"), [example(step) for step in range(3)]
    holes = {n: np.where(a < 0.2, np.float32("nan"), a) for n, a in batches[1].arrays.items()}
    batches[1] = replace(batches[1], arrays=holes)
    expected = [cpu.backward(one)[1] for one in batches]
    prefetched = [*gathered([*map(describe, batches)], Prefetcher(GPU))]
    for copied in (False, True):
        counts.clear()
        for one, gradient in zip(prefetched, expected, strict=True):
            assert torch.equal(gpu.backward(one)[1].cpu(), gradient)
        assert bool(counts["to_gpu"]) == copied


def test_a_batch_that_was_changed_does_not_use_the_earlier_copy():
    (one,), other = gathered([example(0)], Prefetcher(GPU)), example(1)
    learner().backward(replace(one, arrays=other.arrays))
    np.testing.assert_array_equal(Spy.input, other.arrays["input"])


@pytest.mark.parametrize(
    ("settings", "device", "mode"),
    [
        ([], "cuda", 0),
        (["learners.deterministic=true"], "cuda", 1),
        (["learners.count=3", "reducer.redundancy=3", "reducer.tolerance=1e-4"], "cuda", 1),
        (["cluster.gpus={learner: 0}"], "cpu", 1),
    ],
)
def test_the_config_chooses_the_device_and_its_kernels(tmp_path, settings, device, mode):
    one = learner(**learner_options(small_config(tmp_path, *settings), TorchLearner))
    one.backward(example())
    assert (one.device.type, Spy.mode) == (device, mode)


def test_noise_is_drawn_on_the_gpu_unless_devices_must_agree():
    def noise(one, **options):
        noisy = learner(fields={"noise": 0.5, "input_frames": 1}, **options)
        counts.clear()
        noisy.backward(one)
        return Spy.input - one.arrays["input"], counts["to_gpu"]

    one = example()
    size = one.arrays["input"].nbytes
    drawn, copied = noise(one, deterministic=False)
    assert copied == 2 * size
    assert drawn.std() == pytest.approx(0.5, rel=0.15)
    assert np.array_equal(drawn, noise(one, deterministic=False)[0])
    assert not np.array_equal(drawn, noise(replace(one, seed=9), deterministic=False)[0])
    assert np.array_equal(noise(one, deterministic=True)[0], noise(one, device="cpu")[0])


def test_the_kernels_for_buffers_do_not_grow_with_their_number():
    def kernels(count):
        one = learner("Norms", arguments={"count": count})
        calls.clear()
        one.step(0, one.backward(example())[1])
        return {name: calls[name] for name in ("clone", "copy_", "where", "sub", "clamp_", "all")}

    assert kernels(2) == kernels(8)


def test_unusual_buffers_change_as_on_the_cpu():
    gpu, cpu = learner("OddBuffers"), learner("OddBuffers", device="cpu")
    for step in range(2):
        for one in (gpu, cpu):
            one.step(step, one.backward(example(step))[1])
            one.evaluate(example(9).arrays)
    assert cpu.state()["weights/phase"].tolist() == [[-1, 0], [-1, 0]]
    np.testing.assert_equal(gpu.state(), cpu.state())


def test_adam_does_not_wait_for_the_gpu_if_only_some_parameters_can_be_fused():
    def trained(device):
        torch.manual_seed(0)
        values = [torch.randn(3), torch.randn(3, dtype=torch.cfloat), torch.randn(2, 3).T]
        parameters = {str(i): nn.Parameter(v.to(device)) for i, v in enumerate(values)}
        optimizer = Adam(lr=0.1).build(parameters)
        counts.clear()
        for _ in range(2):
            for p in parameters.values():
                p.grad = 2 * p.detach()
            optimizer.step()
        assert not counts["syncs"]
        return [p.cpu() for p in parameters.values()]

    torch.testing.assert_close(trained("cuda"), trained("cpu"))


def test_a_sole_learner_waits_once_in_a_block_of_the_recipe():
    """These steps have no refresh of `Soap` and no free rollout."""
    model = Supervised(**test_compiled_step.RECIPE, free_rollout=300)
    worker = worker_of(OPTIMIZERS["soap"], model=model)

    def make(step, *_):
        return test_compiled_step.batch(step, unroll=2)

    worker.prepare(make(0).arrays)
    train(connected(worker), range(20), make=make)
    counts.clear()
    assert train(worker, range(20, 39), make=make).goes_on(19)
    assert counts["syncs"] == 1
