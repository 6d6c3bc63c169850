"""Released names in the config. Its old keys are still read, from files and in Python."""

MODULES: dict[str, str] = {}

NAMES: dict[str, str] = {"workflow.config.schema:HeldOutConfig": "ValidationConfig"}

# Section, without list indices -> {old key: current key}
CONFIG_KEYS: dict[str, dict[str, str]] = {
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

KEYWORDS: dict[str, dict[str, str]] = {
    "workflow.config.loader:Config": CONFIG_KEYS[""] | {"offers": "gradients"},
    "workflow.config.source:SourceConfig": CONFIG_KEYS["source"],
    "workflow.config.source:StreamConfig": CONFIG_KEYS["source.stream"],
    "workflow.config.schema:TransformsConfig": CONFIG_KEYS["transforms"],
    "workflow.config.schema:ValidationConfig": CONFIG_KEYS["validation"],
    "workflow.config.schema:ReplayConfig": CONFIG_KEYS["replay"],
    "workflow.config.schema:ReplayRatioRange": CONFIG_KEYS["replay.batches_per_sample"],
    "workflow.config.schema:LearnersConfig": CONFIG_KEYS["learners"],
    "workflow.config.schema:ReducerConfig": CONFIG_KEYS["reducer"]
    | {"most_liars": "assumed_byzantine"},
    "workflow.config.schema:FaultConfig": CONFIG_KEYS["faults"],
}
