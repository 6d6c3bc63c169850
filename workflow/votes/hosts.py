"""Put the members of a voting group on different hosts, so that one host holds no majority."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from workflow.votes.placements import Fixed, Groups, Placement, Redrawn, shuffled


def across_hosts(placement: Placement, hosts: Mapping[str, str]) -> Placement:
    """Adapt `Redrawn` or `Fixed` to the learners' hosts. Swaps would spoil other designs."""
    if len(set(hosts.values())) > 1 and isinstance(placement, Redrawn | Fixed):
        return _AcrossHosts(placement, hosts)
    return placement


@dataclass(frozen=True)
class _AcrossHosts:
    """Swaps members while that separates more pairs on a host. Loads stay balanced."""

    placement: Placement
    hosts: Mapping[str, str]

    def groups(self, names: Sequence[str], copies: Sequence[int], *, key: str) -> Groups:
        groups = [list(group) for group in self.placement.groups(names, copies, key=key)]
        used = {name for group in groups for name in group}
        order = names if isinstance(self.placement, Fixed) else shuffled(names, key)
        others = [*([name] for name in order if name not in used), *groups]
        while sum(self._swap(group, i, others) for group in groups for i in range(len(group))):
            pass
        return tuple(map(tuple, groups))

    def _swap(self, group: list[str], i: int, others: Sequence[list[str]]) -> bool:
        own = group[i]
        crowding = self._neighbours(own, group, i)
        for other in others if crowding else ():
            for j, new in enumerate(other):
                before = crowding + self._neighbours(new, other, j)
                after = self._neighbours(new, group, i) + self._neighbours(own, other, j)
                if after < before and new not in group and own not in other:
                    group[i], other[j] = new, own
                    return True
        return False

    def _neighbours(self, name: str, group: Sequence[str], place: int) -> int:
        """Count the members that would share a host with `name` if it took this place."""
        return sum(self.hosts[n] == self.hosts[name] for i, n in enumerate(group) if i != place)
