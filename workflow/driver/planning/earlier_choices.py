"""Give a resumed run the values that its checkpoint has for what its config leaves to Billow."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from workflow.data import plugins
from workflow.driver.planning.chain_defaults import build_model
from workflow.driver.planning.plan import Plan
from workflow.driver.planning.pretrained import adapt_to_pretrained, with_fields
from workflow.ingest.local.trained_chain import with_prescribed

OWN_SCALE, STRIDED = "validation.own_scale", "validation.strided"  # keys of the fixed settings
DERIVED_FIELDS = {"inner_changes": False, "keep_statistics": False, "network_seed": None}


def with_earlier_choices(plan: Plan, kept: Mapping[str, Any]) -> Plan:
    """Return the plan that continues a checkpoint with the fixed settings `kept`."""
    config = plan.config
    if config.replay.recent is None and kept["replay"]["recent"] is not None:
        replay = config.replay.model_copy(update={"recent": kept["replay"]["recent"]})
        config = config.model_copy(update={"replay": replay})
    given, stored = _innermost(config.learners.model), _innermost(kept["learners.model"])
    fields = {
        name: stored.get(name, default)
        for name, default in DERIVED_FIELDS.items()
        if given.get(name) is None
    }
    if plan.moments and fields.get("keep_statistics") is False:
        plan = _with_own_statistics(plan)
    return replace(
        plan,
        config=config,
        chain=with_prescribed(plan.chain, kept["transforms.chain"]),
        model=with_fields(plan.model, **fields),
        scores_on_own_scale=kept.get(OWN_SCALE, True),
        holds_out_strided=kept.get(STRIDED, False),
    )


def _with_own_statistics(plan: Plan) -> Plan:
    model = with_fields(build_model(plan.config, plan.chain), keep_statistics=False)
    normaliser = plugins.build(plan.config.transforms.normaliser or {}, "transforms.normaliser")
    own = adapt_to_pretrained(model, normaliser)
    return replace(plan, model=own.model, normaliser=own.normaliser, moments=own.moments)


def _innermost(spec: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the specification of a model, or of the one that it wraps."""
    return _innermost(spec["model"]) if isinstance(spec.get("model"), Mapping) else spec
