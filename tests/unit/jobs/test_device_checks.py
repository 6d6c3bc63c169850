"""The doctor's all-reduce, whatever the order in which its ranks end."""

from concurrent.futures import ThreadPoolExecutor, wait
from threading import Barrier

import pytest

from learners.peers.probe import REPEATS, RankProbe
from workflow.commands.jobs.device_checks import _all_reduces


class Threads(ThreadPoolExecutor):
    def call(self, rank, method, *arguments):
        return self.submit(getattr(rank, method), *arguments)

    def wait(self, calls, timeout_s):
        return wait(calls, timeout_s).done

    def result(self, call):
        return call.result()


def finding(*classes):
    ranks = [cls(size=64, gpu=False) for cls in classes]
    offered = [rank.describe("127.0.0.1", []) for rank in ranks]
    with Threads(len(ranks)) as executor:
        (found,) = _all_reduces(executor, ranks, offered, "gloo_collective", "ranks")
    return found


@pytest.mark.parametrize("broken", [0, 2])
def test_the_cause_is_named_whichever_rank_fails(broken):
    connected = Barrier(3, timeout=30)

    class Rank(RankProbe):
        def _time(self, step):
            connected.wait()
            if self._transport.group.rank == broken:
                raise RuntimeError("a loose cable")
            return super()._time(step)

    found = finding(Rank, Rank, Rank)
    assert not found.passed
    assert "a loose cable" in found.text


def test_the_first_rank_to_finish_does_not_fail_the_other():
    finished = Barrier(2, timeout=30)

    class Fast(RankProbe):
        def all_reduce(self, endpoints):
            took_s = super().all_reduce(endpoints)
            finished.wait()
            return took_s

    class Slow(RankProbe):
        def _time(self, step):
            took_s = super()._time(step)
            if step == REPEATS:
                finished.wait()
                self._transport._store.thread.join(0.2)  # it ends if a rank has left
                self._transport._store.raise_if_ended()
            return took_s

    found = finding(Fast, Slow)
    assert found.passed, found.text
