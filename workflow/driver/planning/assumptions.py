"""Collect what a config assumes about its fields, so that the run can check it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from transforms.fields import Coarsen, Crop, NextStep, Patch, autoregressive_stage
from transforms.tables import has_table
from workflow.config.loader import Config
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.protocols import Transform
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.assumptions import Assumptions
from workflow.ingest.cell_check import CellAssumptions
from workflow.ingest.local.trained_chain import learns_whole_domain


def assumptions_of(config: Config, model: object, chain: Sequence[Transform]) -> Assumptions:
    """Return those that the readers' frames can show.

    Raises:
        ConfigError: The model conserves the integral of a part of the domain.
    """
    attributes = ModelAttributes(model)
    step, layout = autoregressive_stage(chain), config.source.layout
    declared = layout.static_records() if layout and step and step.history else set()
    static = [record for record in (step.given if step else ()) if record in declared]
    later = chains.after_window(chain)
    if attributes.conserved and any(isinstance(stage, Crop | Patch) for stage in later):
        raise ConfigError(
            "learners.model.conserved is for a closed domain, but a transform after NextStep cuts "
            "it. Move Patch to replay.augment, or Crop before NextStep, or remove the setting."
        )
    cells = CellAssumptions(
        bounds=attributes.bounds, sums=attributes.sums, scaling=attributes.scaling
    )
    window = next((stage for stage in chain if isinstance(stage, NextStep)), None)
    records = window.records if window else ()
    if chains.has_mesh(chain) or has_table(chain):
        return Assumptions(static=static, records=records, cells=cells, is_table=has_table(chain))
    # A model that is trained on patches is applied to the grid that they were cut from.
    on_whole_grid = takewhile(lambda stage: not isinstance(stage, Patch), later)
    return Assumptions(
        periodic=attributes.periodic or False,
        conserved=attributes.conserved or (),
        repeated=attributes.repeated or (),
        cell_sizes=attributes.cell_sizes,
        static=static,
        of_domain=learns_whole_domain(chain, config.replay.augment),
        records=records,
        cells=cells,
        resampling=[stage for stage in on_whole_grid if isinstance(stage, Crop | Coarsen)],
    )
