"""The actor with which `billow doctor` tries a device and an all-reduce."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from learners.peers.capabilities import capabilities
from learners.peers.collective import CollectiveMean
from learners.peers.direct import DirectAllReduce
from learners.peers.transport import ExchangeFailed, complete
from learners.peers.worker import make_transport
from learners.reducers.rules import Mean, Median
from learners.runtime.devices import check_reserved_gpu
from workflow.averaging.blocks import Block, Contribution, GradientShape, StepReport
from workflow.averaging.schemes import Capabilities, GroupSpec

REPEATS = 3  # after one that warms up


class RankProbe:
    """Averages known vectors of `size` values with the code that averages gradients."""

    def __init__(self, *, size: int, gpu: bool) -> None:
        self._size = size
        self._device = torch.device("cuda" if gpu else "cpu")

    def describe(self, address: str, interfaces: Sequence[str]) -> Capabilities:
        """Run an operation on the GPU, if there is one, and describe this process."""
        check_reserved_gpu()
        return capabilities(self._device, address, interfaces)

    def call(self, function: Callable[[], str]) -> str:
        """Return the result of a further check that needs this process's GPU."""
        return function()

    def listen(self, group: GroupSpec, robust: bool = False) -> Any:
        """Return the endpoint of a new group, whose rule may be a `robust` one."""
        self._robust = robust
        self._transport = make_transport(group, 4 * self._size + 2**10 * group.size**2)
        return self._transport.endpoint

    def all_reduce(self, endpoints: Sequence[Any]) -> float:
        """Return the median seconds of an all-reduce. Raise ExchangeFailed if one goes wrong."""
        transport = self._transport
        try:
            transport.connect(endpoints)
            return sorted([self._time(step) for step in range(1 + REPEATS)][1:])[REPEATS // 2]
        except Exception:
            self.leave()  # so that the other ranks stop waiting
            raise

    def leave(self) -> None:
        """End the group. This fails the all-reduce of any rank that has not yet returned."""
        self._transport.close()

    def _time(self, step: int) -> float:
        transport = self._transport
        size = self._size
        group = self._transport.group
        if not step:
            self._own = transport.allocate(size).fill_(2.0 * group.rank)
            is_collective_mean = group.collective and not self._robust
            self._mean = self._collective() if is_collective_mean else self._direct()
        began = time.perf_counter()
        mean = self._mean(step)
        took_s = time.perf_counter() - began
        if not torch.allclose(mean, mean.new_full((), group.size - 1)):
            raise ExchangeFailed("the all-reduce gave a wrong mean")
        return took_s

    def _collective(self) -> Callable[[int], Tensor]:
        reduction = CollectiveMean(self._transport, GradientShape(self._size, self._size, 0))
        return lambda step: complete(reduction.add(self._own)).div_(self._transport.group.size)

    def _direct(self) -> Callable[[int], Tensor]:
        size = self._size
        group = self._transport.group
        ranks = tuple(range(group.size))
        inputs = [Contribution(str(rank), rank, (rank,)) for rank in ranks]
        rule = Median() if self._robust else Mean()  # the two are equal for these vectors
        reduction = DirectAllReduce(self._transport, rule, size=size, parameters=size, voting=False)
        reduction.prepare(
            Block(number=0, steps={}, aggregators=ranks, replicas=1, timeout_s=group.timeout_s)
        )

        def mean(step: int) -> Tensor:
            reduction.begin(step, inputs, {str(group.rank): self._own})
            return reduction.finish(StepReport())

        return mean
