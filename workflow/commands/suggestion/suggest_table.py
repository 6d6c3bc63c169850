"""Write a config that learns the step between the tables "before" and "after" of a source."""

from __future__ import annotations

from contextlib import closing
from itertools import islice
from statistics import median_high
from typing import Any

import numpy as np

from transforms.tables import Table
from workflow import streams
from workflow.commands.suggestion.array_ledger import Proposal
from workflow.commands.suggestion.channel_settings import ChannelSettings, Step, channel_settings
from workflow.commands.suggestion.config_text import render
from workflow.commands.suggestion.domain_settings import DomainSettings
from workflow.commands.suggestion.inventory import Inventory, readable_iterations
from workflow.commands.suggestion.network_size import cell_network
from workflow.commands.suggestion.suggest_fields import (
    CELL_STEPS,
    last_outputs,
    parameters_stage,
    storage_of_cells,
    training_of_cells,
)
from workflow.data.types import Array, Frame
from workflow.data.windows.steps import AFTER, BEFORE, INPUT, TARGET
from workflow.errors import ConfigError

FEWEST_ROWS, MOST_ROWS = 16, 4096  # of a sample
BATCH_ROWS = 512
# The rows of one output are alike, so a batch takes only a few from each of many.
DRAWN_SHARE, FEWEST_DRAWN, MOST_DRAWN = 1 / 32, 2, 8
MOST_OUTPUTS, EXAMINED_ROWS = 256, 512  # that are read, and of each
UNCHANGED = 1e-9  # of its size, by which a column may differ through rounding


def is_table(source: Inventory) -> bool:
    """Return whether a source has states before and after a step."""
    return source.species.keys() >= {BEFORE, AFTER}


def suggest_table_config(source: Inventory, section: str) -> Proposal:
    """Return YAML that trains a network on single rows.

    Raises:
        ConfigError: The step changes no column.
    """
    before, after = (
        sorted({path.partition("/")[0] for path in source.species[half].units})
        for half in (BEFORE, AFTER)
    )
    shared = [name for name in before if name in after]
    if not shared:
        raise ConfigError(
            f"{source.name}: '{BEFORE}' and '{AFTER}' need a column of the same name, but have "
            f"{before} and {after}."
        )
    steps, labels = _read(source, Table(records=(*shared,), rows=None))
    changing = {
        label.partition("/")[0]
        for i, label in enumerate(labels)
        if not all(np.allclose(one.before[i], one.after[i], UNCHANGED, 0) for one in steps)
    }
    records = [name for name in shared if name in changing]
    if not records:
        raise ConfigError(f"{source.name}: no row differs between '{BEFORE}' and '{AFTER}'.")
    given = [name for name in before if name not in records]
    stage = Table(records=(*records,), given=(*given,), rows=None)
    steps, labels = _read(source, stage)
    count = len(steps[0].after)
    states = [one._replace(before=one.before[:count]) for one in steps]
    others = [Step(one.before[count:], one.before[count:]) for one in steps]
    channels = channel_settings(states, labels[:count], are_rows=True)
    inputs = channel_settings(others, labels[count:], are_rows=True) if given else ChannelSettings()

    rows = min(max(median_high(source.species[BEFORE].counts), FEWEST_ROWS), MOST_ROWS)
    chain: list[dict[str, Any]] = [{"use": "transforms.tables:Table", "records": records}]
    chain[0] |= ({"given": given} if given else {}) | {"rows": rows}
    if parameters := source.input_parameters:
        chain.append(parameters_stage(parameters))
    drawn = min(max(round(DRAWN_SHARE * rows), FEWEST_DRAWN), MOST_DRAWN)
    training = training_of_cells(source, batch_size=BATCH_ROWS // drawn)
    training.rows = drawn
    training.validation |= last_outputs(source)
    extra = len(labels) - count + len(parameters)
    text = render(
        source=source.larger_section or section,
        chain=chain,
        training=training,
        storage=storage_of_cells(rows * (2 * count + extra)),
        network=cell_network(count, extra),
        domain=DomainSettings(channels=channels, inputs=inputs),
        on_grid=False,
        steady=False,
        is_local=True,
        steps_after_end=CELL_STEPS,
    )
    reasons = {f"{AFTER}/{name}": "the step does not change it" for name in given}
    reasons |= {f"{AFTER}/{name}": f"not in '{BEFORE}'" for name in after if name not in before}
    return Proposal(text, reasons)


def _read(source: Inventory, stage: Table) -> tuple[list[Step], list[str]]:
    """Return some rows of outputs that are spread over the source, and the inputs' names."""
    rng = np.random.default_rng(0)
    steps: list[Step] = []
    labels: list[str] = []
    every = -(-len(source.stamps) // MOST_OUTPUTS)
    reader = streams.open_reader(source.engine, source.path, name=source.path.name, follow=False)
    with closing(reader):
        iterations = islice(readable_iterations(reader, []), len(source.stamps))
        for place, iteration in enumerate(iterations):
            has_table = {*stage.needs()} <= {*iteration.offers()}
            boxes = iteration.boxes if has_table and not place % every else ()
            for frame in iteration.read(boxes[:1], stage.needs()):
                made = stage.apply(frame, rng) if isinstance(frame, Frame) else frame
                if isinstance(made, Frame):
                    labels = stage.input_names(made)
                    rows = rng.permutation(made.arrays[INPUT].shape[1])[:EXAMINED_ROWS]
                    ends: list[Array] = [made.arrays[n][:, rows] for n in (INPUT, TARGET)]
                    member = iteration.member.index if iteration.member else None
                    steps.append(Step(ends[0].astype(float), ends[1].astype(float), member))
            iteration.release()
    if not steps:
        raise ConfigError(f"{source.name}: no table has a row of finite values.")
    return steps, labels
