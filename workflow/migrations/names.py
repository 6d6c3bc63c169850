"""The config keys, plug-in paths and plug-in fields that stored data has under an earlier name.

A user's config must have the present names. These tables also supply the hints of its errors.
"""

from __future__ import annotations

from typing import Any

MODULES = {
    "learners.choices": "learners.replay_policies",
    "learners.decoders": "learners.components.decoders",
    "learners.distances": "learners.components.distances",
    "learners.losses": "learners.components.losses",
    "learners.surrogate": "learners.inference.surrogate",
    "workflow.abilities.network_traits": "workflow.data.abilities.network_traits",
    "workflow.abilities.ragged": "workflow.data.abilities.ragged",
    "workflow.assignments": "workflow.ingest.assignments",
    "workflow.averaging.choices": "workflow.averaging.strategies",
    "workflow.drill.hook": "workflow.commands.drill.hook",
    "workflow.ensemble.adaptive": "workflow.ingest.ensemble.adaptive",
    "workflow.loggers.mlflow": "workflow.monitor.loggers.mlflow",
    "workflow.loggers.tensorboard": "workflow.monitor.loggers.tensorboard",
    "workflow.loggers.wandb": "workflow.monitor.loggers.wandb",
    "workflow.types": "workflow.data.types",
}
PROTOCOLS = ("Assignment", "Attack", "Compression", "Normaliser", "Producer", "Rule", "Transform")
NAMES = {  # in the present modules
    **{f"workflow.protocols:{name}": f"workflow.data.protocols:{name}" for name in PROTOCOLS},
    "learners.inference.surrogate:load": "learners.inference.loading:load",
    "learners.learner:Learner": "learners.learner:TorchLearner",
    "learners.peers.learner:PeerLearner": "learners.learner:TorchLearner",
    "workflow.ingest.assignments:Everyone": "workflow.ingest.assignments:Broadcast",
}
FIELDS = {  # by the module or package of their plug-ins
    "learners.optimizers": {"lr_rows": "lr_batch_size"},
    "learners.reducers": {"liars": "max_byzantine"},
}
KEYS = {  # by section, without list indices
    "": {"held_out": "validation"},
    "source": {"partners": "secondary_streams"},
    "source.stream": {
        "open_deadline_s": "open_timeout_s",
        "silence_s": "idle_timeout_s",
        "lost_deadline_s": "lost_timeout_s",
    },
    "transforms": {
        "ahead": "prefetch",
        "silent_s": "timeout_s",
        "look_at_plasma": "plasma_preview",
    },
    "validation": {"keep": "max_samples", "evaluate_rows": "evaluate_samples"},
    "replay": {
        "rows": "batch_size",
        "parts": "micro_batches",
        "now": "recent",
        "replayed": "replay_fraction",
        "prepare": "prefetch",
    },
    "replay.batches_per_sample": {"least": "min", "most": "max"},
    "learners": {"silent_s": "timeout_s"},
    "reducer": {"liars": "max_byzantine", "copies": "replicas", "deadline_s": "timeout_s"},
    "faults": {"node": "actor", "for_s": "duration_s"},
}


def current_path(path: str) -> str:
    """Return the present spelling of "package.module:Name"."""
    module, colon, name = path.partition(":")
    path = MODULES.get(module, module) + colon + name
    return NAMES.get(path, path)


def current_specs(value: Any) -> Any:
    """Return a copy of nested JSON values in which plug-ins have their present paths and fields."""
    if isinstance(value, list):
        return [current_specs(item) for item in value]
    if not isinstance(value, dict):
        return value
    spec = {key: current_specs(item) for key, item in value.items()}
    if not isinstance(spec.get("use"), str):
        return spec
    spec["use"] = current_path(spec["use"])
    renamed = _renamed_fields(spec["use"])
    return {renamed.get(key, key): item for key, item in spec.items()}


def current_keys(value: Any, section: str = "") -> Any:
    """Return a copy of the values of a config, or of one of its sections, with the present keys."""
    if isinstance(value, list):
        return [current_keys(item, section) for item in value]
    if not isinstance(value, dict) or section not in KEYS:
        return value
    values = {KEYS[section].get(key, key): item for key, item in value.items()}
    return {key: current_keys(item, f"{section}.{key}".lstrip(".")) for key, item in values.items()}


def key_hint(section: str, key: str) -> str:
    """Return a sentence, after a space, with the present name of a config key; or ""."""
    new = KEYS.get(section, {}).get(key)
    return _hint(new and f"{section}.{new}".lstrip("."))


def field_hint(plugin: type, field: str) -> str:
    """Like `key_hint`, for a field of a built-in plug-in or of a subclass."""
    found = (_renamed_fields(base.__module__).get(field) for base in plugin.__mro__)
    return _hint(next(filter(None, found), None))


def path_hint(path: str) -> str:
    """Like `key_hint`, for "package.module:Name"."""
    new = current_path(path)
    return _hint(new if new != path else None)


def _hint(new: str | None) -> str:
    return f" It has been renamed to '{new}'." if new else ""


def _renamed_fields(path: str) -> dict[str, str]:
    return next((fields for home, fields in FIELDS.items() if path.startswith(home)), {})
