"""The arrays and the header of a model, as its checkpoint has them."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from learners.inference.model_file import (
    EXAMPLE,
    MOMENTS,
)
from learners.inference.rollout import input_frames
from learners.inference.trust import RAGGED
from transforms import tables
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import context_of
from workflow.data.abilities.transform_abilities import DescribesUnits, supports
from workflow.data.arrays.digests import digest_of_weights
from workflow.data.arrays.stored import is_intact
from workflow.data.contract import extremes
from workflow.data.protocols import SELF_CHECK
from workflow.data.tiles import WHOLE
from workflow.data.types import Array
from workflow.data.windows.steps import single_step
from workflow.ingest.local.trained_chain import learns_whole_domain
from workflow.migrations.stored_text import keep_stored_text
from workflow.scoring import model_verdict
from workflow.scoring.model_verdict import Verdict
from workflow.state import plugin_code
from workflow.state.checkpoint import (
    best_or_all,
    inference_weights,
    read_checkpoint,
    read_newest_valid,
)
from workflow.state.source_facts import resume_arrays, source_facts, stored_extremes
from workflow.state.verdict_file import read_verdict
from workflow.system.prefixes import under

EXAMPLES = 4  # validation samples exported with the weights
HELD_OUT = "held_out/data/"  # key prefix in a checkpoint


def contents(place: Path) -> tuple[Path, dict[str, Array], dict[str, Any]]:
    """Return the checkpoint that `export` uses, and the arrays and header that it writes."""
    place = best_or_all(place)
    path, (state, moments, facts) = read_newest_valid(place, lambda p: (p, read_checkpoint(p)))
    weights = inference_weights(state)
    about = source_facts(path) | build_header(facts, weights, moments)
    saved = resume_arrays(path)
    about |= extremes.to_header(stored_extremes(path))
    about |= {key: facts[key] for key in (SELF_CHECK, plugin_code.KEY) if key in facts}
    about |= {model_verdict.KEY: _verdict(path, facts).to_stored()}
    arrays = {
        **weights,
        **{MOMENTS + name: array for name, array in moments.items()},
        **{EXAMPLE + name: array for name, array in _examples(saved, about).items()},
    }
    return path, arrays, about


def _verdict(checkpoint: Path, facts: Mapping[str, Any]) -> Verdict:
    verdict = Verdict.from_stored(read_verdict(checkpoint, facts))
    return replace(verdict, diverged=bool(facts.get("diverged")))


def build_header(
    facts: Mapping[str, Any], weights: Mapping[str, Array], moments: Mapping[str, Array]
) -> dict[str, Any]:
    """Return `Surrogate.about` from a checkpoint's metadata, without what it says of the source."""
    kept = copy.deepcopy(facts["kept"])
    keep_stored_text(kept, kept)
    model = plugins.build(kept["learners.model"], "learners.model")
    chain = [plugins.build(spec, "transforms.chain") for spec in kept["transforms.chain"]]
    units: dict[str, str] = {}
    for stage in chain:
        if supports(stage, DescribesUnits):
            units.update(stage.units())
    history = tables.input_frames(chain)
    is_whole = learns_whole_domain(chain, kept["replay"].get("augment", ()))
    return {
        **({"tiles": dict(WHOLE)} if is_whole else {}),
        **({"history": history} if history else {}),
        "model": kept["learners.model"],
        "normaliser": kept["transforms.normaliser"],
        "transforms": kept["transforms.chain"],
        "arrays": {
            name: {"row": None if shape is None else list(shape), "units": units.get(name, "")}
            for name, shape in model.needs().items()
        },
        "parameters": sum(array.size for array in weights.values()),
        "samples": int(moments["samples"]) if "samples" in moments else None,
        "step": facts["step"],
        "seed": facts["seed"],
        "weights_digest": digest_of_weights(weights),
    }


def _examples(saved: Mapping[str, Array], about: Mapping[str, Any]) -> dict[str, Array]:
    """Return a few evenly spaced validation samples, if the checkpoint has any."""
    held = under(HELD_OUT, saved)
    intact = [sample for sample in ragged.split(held) if is_intact(sample.values())]
    if not intact or {"use": RAGGED} in about["transforms"]:
        return {}
    alike = [sample for sample in intact if ragged.are_alike([intact[0], sample])]
    places = np.linspace(0, len(alike) - 1, min(len(alike), EXAMPLES)).round().astype(int)
    samples = [single_step(alike[place], input_frames(about)) for place in places]
    names = [name for name in (*about["arrays"], *context_of(held)) if name in held]
    return {name: np.stack([sample[name] for sample in samples]) for name in names}
