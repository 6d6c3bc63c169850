"""Prefer a node without waiting for it, which only a private argument of Ray offers."""

from __future__ import annotations

from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy


def on_node(node_id: str, *, strict: bool) -> NodeAffinitySchedulingStrategy:
    """Return the strategy to run on a node or, unless `strict`, elsewhere if it has no room."""
    return NodeAffinitySchedulingStrategy(
        node_id, soft=not strict, _spill_on_unavailable=not strict
    )
