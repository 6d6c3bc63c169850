"""Describe, validate and apply a chain of transforms.

A chain is a sequence of `workflow.data.protocols.Transform` stages in config order. Their optional
members are the protocols of `workflow.data.abilities.transform_abilities`.

    description   the records that a chain reads, the arrays that it makes, and its time window
    checks        errors in a chain, found before any frame is read
    sampling      random generators, and the particles to read
    apply         from a frame to a sample
"""

from workflow.data.abilities.transform_abilities import Shape
from workflow.ingest.chain.apply import (
    add_to_window,
    complete,
    finish,
    has_static,
    measure,
    needs_values,
    prepare,
    prepare_stored,
    run,
    stacked,
)
from workflow.ingest.chain.checks import check, warn_of_ignored_records
from workflow.ingest.chain.description import (
    after_window,
    field_arrays,
    has_mesh,
    history_length,
    is_ragged,
    keeps_references,
    missing_records,
    offered_records,
    output_shapes,
    partial_reads,
    readable_records,
    records_to_read,
    required_records,
    selects_box,
    shapes_match,
    stacks_first,
    time_windows,
)
from workflow.ingest.chain.field_check import FieldCheck, with_field_check
from workflow.ingest.chain.members import MemberChains
from workflow.ingest.chain.sampling import draw_ranges, except_unequal, frame_rng

__all__ = [
    "FieldCheck",
    "MemberChains",
    "Shape",
    "add_to_window",
    "after_window",
    "check",
    "complete",
    "draw_ranges",
    "except_unequal",
    "field_arrays",
    "finish",
    "frame_rng",
    "has_mesh",
    "has_static",
    "history_length",
    "is_ragged",
    "keeps_references",
    "measure",
    "missing_records",
    "needs_values",
    "offered_records",
    "output_shapes",
    "partial_reads",
    "prepare",
    "prepare_stored",
    "readable_records",
    "records_to_read",
    "required_records",
    "run",
    "selects_box",
    "shapes_match",
    "stacked",
    "stacks_first",
    "time_windows",
    "warn_of_ignored_records",
    "with_field_check",
]
