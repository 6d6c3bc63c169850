"""Render the config of `billow init --from` from the template `config.yaml.jinja`."""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import jinja2

from workflow.commands.suggestion.domain_settings import LONGER_STRIDE
from workflow.commands.suggestion.pairing import EXPLAINED, NEXT_STEP
from workflow.commands.suggestion.parts import Parts
from workflow.driver.planning.recipe import AUTO, RELATIVE_NOISE, UNROLL
from workflow.errors import sanitise_text
from workflow.streams.layout_inference.text import flow

ASSEMBLE = {"use": "transforms.fields:Assemble"}
KEEP_VALUES = {"use": "transforms.fields:Mask", "detect": False}
BATCH_SIZE = 8
BATCHES = 4  # per sample
EVERY = 6  # outputs of particles, of which one is held out
LAST = 4  # outputs of a single simulation that are never trained on
MANY_SAMPLES = 1000  # in the reservoir, which each checkpoint writes
LEARNERS = 2  # for particles


@dataclass(kw_only=True)
class Training:
    """The settings of validation and replay."""

    validation: dict[str, int]
    batch_size: int
    is_batch_lowered: bool = False  # because the sample is short
    batches: int = BATCHES
    fitted_batches: int | None = None  # replaces them for a short sample
    patch: list[int] | None = None
    rows: int | None = None  # of a table, at each use
    parts: Parts | None = None
    balances_regimes: bool = True
    has_stall_budget: bool = True
    why_no_unroll: str = ""


@dataclass(frozen=True, kw_only=True)
class Storage:
    """The settings that bound memory and disk, each None if its default suits."""

    recent: int | None = None
    reservoir: int | None = None
    checkpoint_budget: float | None = None
    frames: int = 0  # that replay then holds
    gib: float = 0.0  # of those

    @property
    def is_many_samples(self) -> bool:
        return (self.reservoir or 0) > MANY_SAMPLES


def one_line(text: str) -> str:
    """Return a text that cannot break out of a comment."""
    return " ".join(sanitise_text(text).split())


_ENVIRONMENT = jinja2.Environment(
    loader=jinja2.FileSystemLoader(Path(__file__).parent),
    undefined=jinja2.StrictUndefined,
    line_statement_prefix="%",
    keep_trailing_newline=True,
)
_ENVIRONMENT.filters.update(
    flow=flow, json=partial(json.dumps, ensure_ascii=False), one_line=one_line
)
_DEFAULTS = {
    "ASSEMBLE": ASSEMBLE,
    "BATCH_SIZE": BATCH_SIZE,
    "EVERY": EVERY,
    "EXPLAINED": EXPLAINED,
    "KEEP_VALUES": KEEP_VALUES,
    "LEARNERS": LEARNERS,
    "LONGER_STRIDE": LONGER_STRIDE,
    "NEXT_STEP": NEXT_STEP,
    "RELATIVE_NOISE": RELATIVE_NOISE,
    "UNROLL": UNROLL,
    "lr": AUTO,
    "is_local": False,
    "meshes": None,
    "particles": None,
    "storage": Storage(),
}
_TEMPLATE = _ENVIRONMENT.get_template("config.yaml.jinja", globals=_DEFAULTS)


def render(**values: Any) -> str:
    """Return a config for `particles`, for openPMD `meshes`, or else for a declared layout."""
    return _TEMPLATE.render(values)


def render_block(name: str, **values: Any) -> str:
    """Return the lines of one block of the template."""
    return "".join(_TEMPLATE.blocks[name](_TEMPLATE.new_context(values)))
