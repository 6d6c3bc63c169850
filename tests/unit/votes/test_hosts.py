"""Voting groups span hosts."""

from collections import Counter

import pytest

from workflow.votes.hosts import across_hosts
from workflow.votes.manifest import audit, step_key
from workflow.votes.placements import Fixed, Redrawn


@pytest.mark.parametrize("placement", [Redrawn(), Fixed()])
@pytest.mark.parametrize(
    ("machines", "each", "parts"), [(3, 3, 3), (3, 4, 1), (4, 2, 8), (2, 3, 2)]
)
def test_groups_use_as_many_hosts_as_possible(placement, machines, each, parts):
    hosts = {f"learner-{i}": f"host-{i // each}" for i in range(machines * each)}
    for step in range(30):
        key, copies = step_key(1, step, ""), [3] * parts
        groups = across_hosts(placement, hosts).groups(sorted(hosts), copies, key=key)
        assert {len({hosts[name] for name in group}) for group in groups} == {min(3, machines)}
        assert {len(set(group)) for group in groups} == {3}
        assert len(set(Counter(name for group in groups for name in group).values())) == 1
        deal = {"step": step, "weights": "", "key": key, "among": hosts, "shadows": {}}
        deal |= {"copies": copies, "groups": [*map(list, groups)], "hosts": hosts}
        assert audit(deal, seed=1, placement=placement)
