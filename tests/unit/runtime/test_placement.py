"""Where actors go on a cluster."""

from workflow.runtime.placement import SIMULATION, ClusterNode, Placer, default_gpu_share

NODES = [
    ClusterNode(id="a", host="a", role=SIMULATION),
    ClusterNode(id="b", host="b", gpus=1),
    ClusterNode(id="c", host="c", gpus=3),
]


def hosts(placer, kind, count, nodes=NODES):
    placed = [placer.place(f"{kind}-{i}", kind, nodes) for i in range(count)]
    return "".join(node.host if node else "-" for node in placed)


def test_pairs_are_spread_and_move_together():
    placer = Placer(cpus={}, gpus={}, learners=3)
    assert hosts(placer, "shard", 6) == "bcbbcb"
    assert hosts(placer, "learner", 3) == "bcb"
    assert hosts(placer, "transform", 2) == "aa"
    left = [NODES[0], NODES[2], ClusterNode(id="d", host="d")]
    assert hosts(placer, "learner", 3, left) == hosts(placer, "shard", 3, left) == "dcc"


def test_a_shard_goes_where_its_learner_gets_a_gpu():
    placer = Placer(cpus={}, gpus={"learner": 1})
    assert hosts(placer, "shard", 5) == hosts(placer, "learner", 5) == "bccc-"


def test_learners_share_gpus_only_if_there_are_too_few():
    assert [default_gpu_share(gpus, 5) for gpus in (0, 1, 2, 5, 8)] == [0, 0.2, 0.3333, 1, 1]
