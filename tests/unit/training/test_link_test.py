"""The link test is short at any size, tests hosts under NCCL, and leads up NCCL's ladder."""

from types import SimpleNamespace
from unittest import mock

import pytest

from workflow.averaging.blocks import Fault, FaultKind
from workflow.runtime.executor import ActorHandle
from workflow.training.planners.links import LinkTester

BROKEN = Fault(FaultKind.EXCHANGE, "NCCL error: unhandled system error")


class Cluster:
    """Answers a `LinkTester` for hosts of four ranks. `fails` receives the hosts of a group."""

    def __init__(self, hosts, fails, *, nccl=True):
        self.nodes = [
            ActorHandle(name=f"learner-{i}", kind="learner", engine=None, host=f"n{i // 4}")
            for i in range(4 * hosts)
        ]
        self.fails = fails
        self.learners = mock.Mock(steps=7)
        self.learners.state = lambda take: take("state")
        self.connector = mock.Mock(uses_nccl=nccl, survey=self._survey)
        self.connector.places = lambda survey, ranks: [*ranks]
        self.tester = LinkTester(
            mock.Mock(), self.connector, self.learners, mock.Mock(), tolerated=lambda: 0
        )

    def _survey(self, *_):
        yield from ()
        return SimpleNamespace(nodes=self.nodes, shape=None, timeout_s=1)

    def test(self):
        """Return the number of rounds."""
        self.tester.note_failure(BROKEN.why)
        requests = self.tester.test(self.nodes, [], [], example=None, step=0)
        replies, rounds = None, 0
        try:
            while request := requests.send(replies):
                replies = [first for first, *_ in request.arguments]  # a rank is its own endpoint
                if request.method == "test_link":
                    rounds += 1
                    hosts = [{self.nodes[rank].host for rank in group} for group in replies]
                    replies = [BROKEN if some and self.fails(some) else "" for some in hosts]
        except StopIteration:
            return rounds

    def blamed(self):
        return {call.args[0].name for call in self.learners.blame.call_args_list}


@pytest.mark.parametrize("nccl", [True, False])
def test_it_stops_after_three_clean_rounds(nccl):
    assert Cluster(100, lambda hosts: False, nccl=nccl).test() == 3


@pytest.mark.parametrize("nccl", [True, False])
def test_it_finds_the_one_host_that_is_cut_off(nccl):
    cluster = Cluster(100, lambda hosts: "n5" in hosts and len(hosts) > 1, nccl=nccl)
    assert cluster.test() <= 8
    assert cluster.blamed() == {f"learner-{i}" for i in range(20, 24)}
    cluster.learners.renew.assert_not_called()


@pytest.mark.parametrize("hosts", [2, 4, 100])
def test_nccl_that_fails_between_hosts_gets_new_processes_and_then_gloo(hosts):
    cluster = Cluster(hosts, lambda hosts: len(hosts) > 1)
    assert cluster.test() <= 4
    cluster.learners.keep.assert_called_once_with(7, "state")
    assert BROKEN.why in cluster.learners.renew.call_args.args[0]
    assert cluster.tester.busy()
    cluster.learners.expects_learner.return_value = False
    assert not cluster.tester.busy()
    cluster.connector.give_up_nccl.assert_not_called()
    cluster.test()
    cluster.connector.give_up_nccl.assert_called_once_with(BROKEN.why)
    assert (cluster.blamed(), cluster.tester.aside()) == (set(), {})


def test_a_passing_outage_costs_no_process_unless_the_group_fails_again():
    cluster = Cluster(4, lambda hosts: False)
    cluster.test()
    cluster.tester.note_progress()
    cluster.test()
    cluster.learners.renew.assert_not_called()
    cluster.test()
    cluster.learners.renew.assert_called_once()
