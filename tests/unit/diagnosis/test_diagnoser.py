"""The shipped classifier on clusters, networks and models that differ from its training data."""

import math
import random

import pytest

from tests.support.telemetry import Cluster, delayed, learner, links, silent

IDLE = {"cpu_s": 0, "gradients": 0}


@pytest.mark.parametrize("hosts", [1, 2, 12])
@pytest.mark.parametrize(("delay_s", "gradient_s"), [(2e-6, 1e-4), (0.02, 3.0)])
def test_a_healthy_run_has_no_incident(hosts, delay_s, gradient_s):
    cluster = Cluster(hosts, delay_s=delay_s, gradient_s=gradient_s)
    cluster.run(1)
    assert cluster.result.status == "not enough data"
    assert cluster.run(8) == []
    assert cluster.result.status == "no fault found"


@pytest.mark.medium
@pytest.mark.parametrize("hosts", [3, 12])
@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (learner(2, states="TTTT", **IDLE), ("learner-2", "hang")),
        (learner(2, states="DDDD", **IDLE), ("learner-2", "hang")),
        (learner(2, states="SSSS", computing_s=4, **IDLE), ("learner-2", "hang")),
        (learner(2, states="TTRT"), ("learner-2", "cpu_slow")),
        (learner(2, log_compute_s=4 * math.log(0.06)), ("learner-2", "cpu_slow")),
        (delayed("n2"), ("n2", "delay")),
        (delayed("n1", "n2"), ("n1 <-> n2", "delay")),
        (silent("n2", tcp_flows=False), ("n2", "link_down")),
    ],
)
def test_a_fault_is_one_incident_within_five_seconds(hosts, fault, expected):
    cluster = Cluster(hosts)
    cluster.run(3)
    assert cluster.run(5, fault) == [expected]
    (incident,) = cluster.result.incidents
    assert incident.ongoing
    assert incident.evidence
    assert cluster.run(6) == [expected]
    assert not incident.ongoing


@pytest.mark.medium
def test_faults_from_the_start_are_found_and_never_become_normal():
    cluster = Cluster(6)
    found = cluster.run(130, delayed("n1"), learner(4, log_compute_s=4 * math.log(0.06)))
    assert sorted(found) == [("learner-4", "cpu_slow"), ("n1", "delay")]
    assert all(one.ongoing for one in cluster.result.incidents)


@pytest.mark.parametrize("hosts", [2, 5])
def test_a_link_has_one_name_in_whatever_order_the_hosts_report(hosts):
    rng = random.Random(0)

    def shuffled(snapshot):
        rng.shuffle(snapshot["reports"])
        for key in ("hosts", "actors"):
            snapshot[key] = dict(rng.sample([*snapshot[key].items()], hosts))

    cluster = Cluster(hosts)
    cluster.run(10, shuffled)
    assert cluster.run(20, delayed("n0", "n1"), shuffled) == [("n0 <-> n1", "delay")]


def test_two_hosts_cannot_be_told_apart():
    cluster = Cluster(2)
    cluster.run(10)
    assert cluster.run(5, delayed("n1")) == [("n0 <-> n1", "delay")]


@pytest.mark.parametrize("change", [{"log_compute_s": -4.0}, {"computing_s": 9, "gradients": 0}])
def test_a_change_in_all_learners_is_blamed_on_none(change):
    cluster = Cluster()
    cluster.run(10)
    assert cluster.run(10, *(learner(i, **change) for i in range(4))) == []


def test_a_congested_network_is_blamed_on_no_host():
    def congested(snapshot):
        for probe, tcp in links(snapshot):
            probe["queue_s"], tcp["retransmits"], tcp["gaps"] = 0.005, 20, 60

    cluster = Cluster()
    cluster.run(10)
    assert cluster.run(5, congested) == cluster.run(5, congested, delayed()) == []


def test_a_dead_agent_is_missing_data_and_not_a_dead_link():
    cluster = Cluster()
    cluster.run(5)
    assert cluster.run(30, silent("n2", tcp_flows=True)) == []
    assert cluster.result.status == "not enough data"
    assert "no telemetry from n2" in cluster.result.headline()


def test_actors_of_an_unreachable_host_are_not_blamed():
    cluster, down = Cluster(), silent("n2", tcp_flows=False)
    cluster.run(5)
    cluster.run(30, down)
    died = [("learner-2", "died", "node lost"), ("learner-3", "died", "killed")]
    found = cluster.run(0.5, down, lambda snapshot: snapshot.update(facts=died))
    assert found == [("n2", "link_down"), ("learner-3", "crash")]


def test_fixed_limits():
    def change(snapshot):
        snapshot["free_bytes"] = 4096
        snapshot["reports"][1]["pressure"] = {"memory_s": 0.3}
        snapshot["reports"][2]["infiniband"] = {"mlx5_0/1/symbol_error": 9}
        snapshot["reports"][3]["infiniband"] = {"mlx5_0/1/port_xmit_wait": 10**6}

    expected = [("n0", "disk_full"), ("n1", "mem_pressure"), ("n2:mlx5_0/1", "corrupt")]
    assert sorted(Cluster().run(4, change)) == expected


def stage(i, index, gradient_s, **values):
    return learner(i, stage=index, log_compute_s=4 * math.log(gradient_s), **values)


@pytest.mark.medium
@pytest.mark.parametrize("hosts", [2, 4], ids=["one pipeline", "two pipelines"])
@pytest.mark.parametrize(
    ("factors", "expected"),
    [
        ((5, 5, 5, 5), []),
        ((5, 3, 4, 9), []),  # an overloaded machine slows its actors unevenly
        ((0.2, 1, 0.2, 1), []),
        ((5, 1, 1, 1), [("learner-0", "cpu_slow")]),  # although it is still the faster stage
        ((1, 5, 1, 1), [("learner-1", "cpu_slow")]),
    ],
)
def test_unequal_pipeline_stages_are_each_judged_by_their_own_cost(hosts, factors, expected):
    def pipelines(*factors):
        return [stage(i, i % 2, factors[i] * (0.01, 0.2)[i % 2]) for i in range(hosts)]

    cluster = Cluster(hosts)
    assert cluster.run(20, *pipelines(1, 1, 1, 1)) == []
    assert cluster.run(2, *pipelines(1, 8, 1, 1)) == cluster.run(5, *pipelines(1, 1, 1, 1)) == []
    assert cluster.run(5, *pipelines(*factors)) == expected


def test_an_expensive_stage_is_overdue_only_by_its_own_standard():
    cluster, cheap = Cluster(2), stage(0, 0, 0.001)
    assert cluster.run(20, cheap, stage(1, 1, 1.0, computing_s=2.5)) == []
    stuck = stage(1, 1, 1.0, computing_s=20, states="SSSS", **IDLE)
    assert cluster.run(5, cheap, stuck) == [("learner-1", "hang")]


def test_a_dead_stage_is_not_compared_with_the_first():
    def dead(snapshot):
        snapshot["reports"][1]["processes"]["learner-1"] = {"pid": 101, "states": "XXXX"}

    cluster, cheap = Cluster(2), stage(0, 0, 0.01)
    cluster.run(10, cheap, stage(1, 1, 0.2))
    assert cluster.run(3, cheap, dead) == []
