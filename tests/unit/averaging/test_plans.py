"""Plans of averaging: every vector counts once, whoever is dead and however the network looks.

Vectors of powers of two make the sum a list of those that are in it.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from functools import cache
from itertools import product

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.simulators.averaging import SimulatedPeers
from benchmarks.simulators.voting import StepFaults
from workflow.averaging import Cheapest, Direct, Grid, Mesh, Ring
from workflow.averaging.cycles import longest_cycle
from workflow.averaging.grid import (
    initial_group_keys,
    regroup,
)
from workflow.averaging.mesh import LINKS, SIZE, mesh
from workflow.averaging.plans import LinkCosts, after_round, estimate_seconds, ring, traffic
from workflow.errors import ConfigError

CHOICES = [Direct(), Ring(), Grid(), Grid(dimensions=3), Cheapest()]


def sums(plan):
    """By member: the distinct sums that its pieces have."""
    held = {cell: [1 << cell] * plan.pieces for cell in plan.members}
    for hops in plan.rounds:
        arriving = defaultdict(dict)
        for hop in hops:
            arriving[hop.way[-1]][hop] = held[hop.way[0]][hop.piece]
        for cell, arrived in arriving.items():
            held[cell] = after_round(cell, held[cell], arrived, lambda _, values: sum(values))
    return {cell: set(pieces) for cell, pieces in held.items()}


def counts_once(plan):
    everybody = sum(1 << cell for cell in plan.members)
    return sums(plan) == {cell: {everybody} for cell in plan.members}


# ---------------------------------------------------------------- anybody to anybody


@given(st.sets(st.integers(0, 40), min_size=1, max_size=20), st.sampled_from(CHOICES))
def test_every_vector_counts_once_whoever_the_members_are(members, choice):
    plan = choice.plan(sorted(members), size=10**6, links=LinkCosts())
    assert plan.members == tuple(sorted(members))
    assert counts_once(plan)


@pytest.mark.parametrize("n", [2, 3, 8])
def test_a_ring_takes_the_least_bytes_and_the_time_of_the_formula(n):
    plan, links = ring(range(n)), LinkCosts(latency_s=1e-3, bytes_per_s=1e6)
    assert set(traffic(plan).values()) == {2 * (n - 1)}  # pieces, n of which are a vector
    assert estimate_seconds(plan, 8000, links) == pytest.approx(
        2 * (n - 1) * (1e-3 + 8000 / n / 1e6)
    )


def test_a_slow_link_is_gone_round():
    slow_link = LinkCosts(slower={(0, 1): 50.0, (1, 0): 50.0})
    plan = Cheapest().plan(range(4), size=10**7, links=slow_link)
    assert plan.kind == "ring"
    assert not {(0, 1), (1, 0)} & set(traffic(plan))


def test_many_members_with_short_vectors_meet_in_small_groups():
    assert Cheapest().plan(range(64), size=400, links=LinkCosts()).kind == "grid"
    assert Cheapest().plan(range(4), size=10**8, links=LinkCosts()).kind == "direct"


# ---------------------------------------------------------------- groups that change


@pytest.mark.parametrize("sides", [(3, 3), (4, 4), (2,) * 4, (3,) * 3, (5,) * 3, (3, 4, 5)])
def test_on_a_full_grid_the_mean_is_exact_and_no_two_meet_twice(sides):
    count = int(np.prod(sides))
    names = range(count)
    values = np.random.default_rng(0).standard_normal(count)
    exact, lines, met = values.mean(), dict(zip(names, initial_group_keys(sides), strict=True)), []
    for _ in sides:
        groups, lines = regroup(lines)
        for group in groups:
            cells = [names.index(name) for name in group]
            values[cells] = values[cells].mean()
        met += [pair for group in groups for pair in itertools.combinations(sorted(group), 2)]
    assert values == pytest.approx(np.full(count, exact), abs=1e-15)
    assert len(set(met)) == len(met)


# ---------------------------------------------------------------- a mesh with dead cells


@pytest.mark.medium
@pytest.mark.parametrize(
    ("rows", "columns", "hole", "found", "positions"),
    [
        (4, 4, (1, 1), 0, 16),
        (6, 6, (1, 1), 0, 36),
        (6, 6, (1, 2), 22, 30),
        (4, 4, (2, 2), 5, 9),
        (6, 6, (2, 2), 17, 25),
        (6, 8, (2, 2), 27, 35),
        (6, 6, (2, 4), 9, 15),
        (6, 8, (2, 4), 17, 25),
        (6, 6, (2, 3), 12, 20),
        (6, 8, (2, 3), 22, 30),
    ],
)
def test_which_holes_leave_a_ring_through_all_others(rows, columns, hole, found, positions):
    """By parity and by corners with one neighbour; counted over all positions of the hole."""
    cells = set(product(range(rows), range(columns)))
    whole = []
    for i, j in product(range(rows - hole[0] + 1), range(columns - hole[1] + 1)):
        healthy = cells - set(product(range(i, i + hole[0]), range(j, j + hole[1])))
        cycle = longest_cycle(rows, columns, healthy)
        steps = zip(cycle, [*cycle[1:], cycle[0]], strict=True)
        assert all(abs(a - c) + abs(b - d) == 1 for (a, b), (c, d) in steps)
        assert len(set(cycle)) == len(cycle)
        whole.append(set(cycle) == healthy)
    assert (sum(whole), len(whole)) == (found, positions)


@cache
def checked(rows, columns, dead=frozenset()):
    """The plan, all of whose hops go over links between neighbours that live."""
    plan = mesh(rows, columns, dead)
    for a, b in traffic(plan):
        assert {a, b} <= set(plan.members)
        assert abs(a // columns - b // columns) + abs(a % columns - b % columns) == 1
    assert {*plan.members, *plan.left_out} | dead == set(range(rows * columns))
    assert counts_once(plan)
    return plan


@pytest.mark.medium
@given(st.integers(1, 6), st.integers(1, 6), st.data())
def test_whatever_is_dead_the_largest_connected_part_has_a_plan(rows, columns, data):
    dead = data.draw(st.frozensets(st.integers(0, rows * columns - 1)))
    checked(rows, columns, dead)


@pytest.mark.medium
@pytest.mark.parametrize("hole", [(1, 1), (2, 2)])
def test_on_8_x_8_any_small_hole_has_a_quick_plan(hole):
    """A tree would take 3 times as long."""
    tree = 8 * (LINKS.latency_s + SIZE / LINKS.bytes_per_s)
    for i, j in itertools.combinations_with_replacement((0, 1, 3), 2):
        dead = frozenset((i + a) * 8 + j + b for a, b in product(range(hole[0]), range(hole[1])))
        plan = checked(8, 8, dead)
        assert len(plan.members) == 64 - len(dead)
        assert estimate_seconds(plan, SIZE, LINKS) < tree


def test_row_pairs_ring_line_and_tree_each_have_their_mesh():
    kinds = {(8, 8): "row pairs", (4, 4): "ring", (1, 7): "ring", (1, 2): "tree"}
    assert {shape: checked(*shape).kind for shape in kinds} == kinds


def test_who_is_cut_off_is_told():
    plan = checked(3, 3, frozenset({1, 3}))
    assert plan.left_out == (0,)
    assert plan.members == (2, 4, 5, 6, 7, 8)


def test_a_mesh_that_is_too_small_is_refused():
    with pytest.raises(ConfigError, match="member 4 is outside the 2 x 2 mesh"):
        Mesh(rows=2, columns=2).plan(range(5), size=1, links=LinkCosts())


# ---------------------------------------------------------------- peers that die


def meet(choice, count, faults, seed=0):
    vectors = {f"peer-{i}": np.full(13, float(1 << i)) for i in range(count)}
    met = SimulatedPeers(vectors, choice, faults=faults, rng=np.random.default_rng(seed)).run()
    exact = sum(vectors[name] for name in met.counted) / len(met.counted)
    assert all(np.array_equal(mean, exact) for mean in met.means.values())
    return met


@given(
    st.sampled_from([*CHOICES, Mesh(rows=2, columns=4)]),
    st.sampled_from([2, 3, 8]),
    st.integers(0, 7),
    st.integers(0, 20),
    st.integers(0, 99),
)
def test_kill_anybody_after_any_message_and_the_others_have_the_mean(
    choice, count, who, messages, seed
):
    count = 8 if isinstance(choice, Mesh) else count  # where nobody is cut off by one
    dies = f"peer-{who % count}"
    met = meet(choice, count, StepFaults(dies_after={dies: messages}), seed)
    assert set(met.means) >= {f"peer-{i}" for i in range(count)} - {dies}
    assert met.took_s < 1


@pytest.mark.parametrize("choice", [Grid(), Mesh(rows=2, columns=2)])
def test_on_2_x_2_with_one_killed_no_survivor_waits_in_any_round(choice):
    """Where hivemind has one of the three wait out its time-out in every later round."""
    killed = meet(choice, 4, StepFaults(dies_after={"peer-3": 0}))
    assert killed.counted == ("peer-0", "peer-1", "peer-2")
    assert killed.took_s < 1
    assert meet(choice, 3, StepFaults()).took_s < 0.2


def test_who_stands_still_is_left_out():
    met = meet(Direct(), 4, StepFaults(frozen=["peer-1"]))
    assert met.counted == ("peer-0", "peer-2", "peer-3")
    assert met.took_s < 1
