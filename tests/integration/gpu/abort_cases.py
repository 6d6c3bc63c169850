"""When and where NCCL is aborted. These need the stand-in; `test_stand_in.py` runs them."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from learners.peers import distributed
from learners.peers.transport import ExchangeFailed, ExchangeTimeout
from tests.support.gpu.stand_in import Nccl
from tests.support.stream_kit import wait_for
from workflow.averaging.schemes import GroupSpec

LONG_S = 120


@pytest.fixture
def pair():
    shared = {"size": 2, "addresses": ("127.0.0.1",), "timeout_s": LONG_S, "secret": bytes(32)}
    both = [distributed.NcclCollectives(GroupSpec(scheme="nccl", rank=r, **shared)) for r in (0, 1)]
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda one: one.connect([t.endpoint for t in both]), both))
    yield both
    for one in both:
        one.close()


def replace_abort(transport, then=lambda: None):
    """Return an event that is set when the transport's communicator is aborted."""
    aborted = threading.Event()
    transport._backend.abort = lambda: (aborted.set(), then())
    return aborted


def test_nccl_is_aborted_while_the_main_thread_waits_for_the_device(pair):
    survivor, peer = pair
    aborted = replace_abort(survivor)
    peer.close()
    assert aborted.wait(LONG_S)
    with pytest.raises(ExchangeFailed):
        survivor.all_reduce(survivor.allocate(1))


def test_close_returns_while_the_abort_blocks(pair):
    release, returned = threading.Event(), threading.Event()
    aborted = replace_abort(pair[0], lambda: (release.wait(LONG_S), returned.set()))
    pair[0].close()
    assert aborted.wait(LONG_S)
    assert not returned.is_set()
    release.set()


@pytest.mark.parametrize("stuck", [False, True])
def test_the_abort_waits_for_a_post_unless_that_is_stuck(pair, monkeypatch, stuck):
    survivor, peer = pair
    monkeypatch.setattr(distributed, "STUCK_S", 0.01 if stuck else LONG_S)
    aborted, during = replace_abort(survivor), []

    def post(*_):
        peer.close()
        during.append(aborted.wait(LONG_S if stuck else 0.5))

    monkeypatch.setattr(Nccl, "allreduce", post)
    with pytest.raises(ExchangeFailed):
        survivor.all_reduce(survivor.allocate(1))()
    assert aborted.wait(LONG_S)
    wait_for(lambda: during, "the end of the post")
    assert during == [stuck]


def alone(timeout_s):
    place = {"rank": 0, "size": 1, "addresses": ("127.0.0.1",), "secret": bytes(32)}
    return distributed.NcclCollectives(GroupSpec(scheme="nccl", timeout_s=timeout_s, **place))


def test_no_start_follows_one_that_hangs_until_that_has_ended(monkeypatch):
    monkeypatch.delenv("TORCH_NCCL_NONBLOCKING_TIMEOUT", raising=False)
    monkeypatch.setenv("STAND_IN_NCCL", "hangs")
    hanging = alone(2)
    hanging.timeout_s = 0.2
    with pytest.raises(ExchangeTimeout):
        hanging.connect([hanging.endpoint])
    hanging.close()
    with monkeypatch.context() as patch:
        patch.setattr(distributed, "STUCK_S", 0.01)
        with pytest.raises(ExchangeFailed, match="has not returned"):
            alone(2)
    alone(2).close()  # the hanging start has ended with its timeout, and not after half an hour


def test_a_gpu_error_in_a_sum_is_not_taken_for_a_lost_peer(pair, monkeypatch):
    def post(*_):
        raise torch.AcceleratorError("CUDA error: uncorrectable NVLink error")

    monkeypatch.setattr(Nccl, "allreduce", post)
    with pytest.raises(RuntimeError, match="AcceleratorError: CUDA error"):
        pair[0].all_reduce(pair[0].allocate(1))
