"""The settings of unrolled training that a resume may change.

With another `unroll`, the stored samples have the wrong number of steps. The run then keeps its
weights, optimizer, statistics and ledger, but empties replay and the validation set. The source
continues as a new restart generation: a live stream with new data, and any other from its start.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from workflow.config.loader import Config
from workflow.data import plugins
from workflow.state.checkpoint import BEST, REGULAR_BEST

NEXT_STEP = "transforms.fields:NextStep"
FREE_FIELDS = {
    NEXT_STEP: ("unroll", "validation_unroll"),
    "learners.supervised:Supervised": (
        "noise",
        "relative_noise",
        "damping",
        "pink_noise",
        "pushforward",
        "segment",
        "conserved",
        "cell_sizes",
        "bounds",
        "sums",
        "scaling",  # a copy of the normaliser's, which is fixed
    ),
}
EVERY = "validation.every"


def free_keys(settings: Mapping[str, Any]) -> set[str]:
    """Return the keys that may change, of flattened `resume.fixed_settings`."""
    free = {key for key in settings if key.endswith(".model.input_frames")}  # it follows from them
    for key, value in settings.items():
        plugin, _, field = key.rpartition(".")
        if field == "use" and isinstance(value, str):
            fields = tuple(f"{plugin}.{name}." for name in FREE_FIELDS.get(value, ()))
            free |= {other for other in settings if f"{other}.".startswith(fields)}
    return free


def _next_step(chain: Any) -> dict[str, Any]:
    return next((spec for spec in chain if spec.get("use") == NEXT_STEP), {})


def _steps(chain: Any) -> tuple[int, int]:
    """Return the model steps of a training sample and of a validation sample."""
    spec = _next_step(chain)
    unroll = int(spec.get("unroll", 1))
    return unroll, int(spec.get("validation_unroll") or unroll)


def changes_samples(config: Config, facts: Mapping[str, Any]) -> bool:
    """Return whether a valid config makes samples of other lengths than a checkpoint has."""
    return _steps(config.transforms.chain) != _steps(facts["kept"]["transforms.chain"])


def with_adapted_validation(config: Config, before: Config) -> Config:
    """Let a default `validation.every`, which a run's config.yaml spells out, follow `unroll`."""
    old, new = (_next_step(each.transforms.chain) for each in (before, config))
    holds_out_frames = config.source.ensemble is None and not config.validation.data
    if not (old and new and holds_out_frames) or old == new:
        return config
    stages = (plugins.build(spec, "transforms.chain") for spec in (old, new))
    was, now = (stage.defaults([stage])[EVERY] for stage in stages)
    if not was == before.validation.every == config.validation.every:
        return config
    validation = config.validation.model_copy(update={"every": now})
    return config.model_copy(update={"validation": validation})


def with_new_patience(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's metadata in which no comparison counts towards the patience yet."""
    rankings = {key: facts[key] for key in (BEST, REGULAR_BEST) if facts.get(key)}
    return {**facts, **{key: {**ranking, "stale": 0} for key, ranking in rankings.items()}}
