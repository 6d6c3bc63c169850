"""Write a config that trains on a given source, for `billow init --from`."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path

from workflow.commands.suggestion.array_ledger import (
    COORDINATES,
    INPUTS,
    LEFT_OUT,
    PARAMETERS,
    UNDECLARED,
    Entry,
    Proposal,
    account,
    beside_particles,
    ledger_text,
)
from workflow.commands.suggestion.config_text import (
    BATCH_SIZE,
    BATCHES,
    EVERY,
    LEARNERS,
    Training,
    one_line,
    render,
)
from workflow.commands.suggestion.inventory import Inventory
from workflow.commands.suggestion.readers import choose_readers
from workflow.commands.suggestion.stored_arrays import ATTRIBUTE
from workflow.commands.suggestion.suggest_declared import suggest_declared_config
from workflow.commands.suggestion.suggest_fields import STEPS, last_outputs, suggest_field_config
from workflow.commands.suggestion.suggest_table import is_table, suggest_table_config
from workflow.commands.suggestion.trial import try_config
from workflow.data.contract.particle_names import (
    POSITION_COMPONENT,
    WEIGHTS,
    likely_weights,
    motion_components,
)
from workflow.data.types import MOMENTUM, Unit
from workflow.errors import ConfigError
from workflow.streams.files.foreign import RECIPE
from workflow.streams.layout_inference.infer import InferredLayout
from workflow.streams.layout_inference.parameters import DRIFTING
from workflow.streams.layout_inference.text import layout_lines

MOST_NAMED = 6  # arrays that are left out
LR = 0.03  # at the first step
TRIED = "# Tried: "  # starts the comments on the outcome of the trial
HOW_TO_PRESCRIBE = (
    "If a value is known in advance, as a coefficient or a forcing is, the model should get it. "
    "Repeat this command with --prescribed {}, and any further names."
)
SOURCE = """\
source:
  contact: {contact}   # or the .sst contact file of the running simulation
  follow: {follow:18}# true: also read files that the simulation has yet to write
"""


def suggest_config(source: Inventory, species: str | None = None, stride: int = 1) -> str:
    """Return YAML that trains an autoencoder on one species, by default the most numerous.

    A source without particles gets a config for its meshes, or for its unstructured mesh. The
    config is tried on the source, and ends with comments on each array and on the outcome.

    Raises:
        ConfigError: The source has no such particles, or would give no training sample.
    """
    proposal = _propose(source, species, stride)
    if stride > 1 and not proposal.advances_fields:
        raise ConfigError(f"--stride needs fields that change in time, and {source.name} has none.")
    entries = account(source, proposal)
    _require_prescribed(source, entries)
    outcome = [*try_config(source, proposal.text), *proposal.warnings, *source.warnings]
    unused = [n for n, one in entries.items() if one.role == LEFT_OUT and one.reason != ATTRIBUTE]
    if unused:
        more = f" and {len(unused) - MOST_NAMED} more" if len(unused) > MOST_NAMED else ""
        outcome.append(f"The config leaves out {', '.join(unused[:MOST_NAMED])}{more}.")
    if undeclared := [name for name in unused if entries[name].reason in (UNDECLARED, DRIFTING)]:
        outcome.append(HOW_TO_PRESCRIBE.format(undeclared[0].rpartition("/")[2]))
    text = proposal.text + ledger_text(source, entries)
    return text + "\n" + "".join(f"{TRIED}{one_line(line)}\n" for line in outcome)


def _require_prescribed(source: Inventory, entries: Mapping[str, Entry]) -> None:
    """Raise ConfigError for a name of --prescribed that has not become an input."""
    inputs = []
    for name, entry in entries.items():
        array = source.arrays.by_name[name]
        if entry.role in (INPUTS, PARAMETERS, COORDINATES):
            inputs += [array.record, array.parameter]
    for name in source.prescribed:
        if not any(f"/{name}/" in f"/{path}/" for path in inputs):
            raise ConfigError(
                f"--prescribed: '{name}' is no number, field or position of {source.name} that "
                "the model can take as an input. `billow inspect` lists their names."
            )


def _propose(source: Inventory, species: str | None, stride: int) -> Proposal:
    totals = {name: sum(info.counts) for name, info in source.species.items() if any(info.counts)}
    if is_table(source) and source.inferred is None and species is None:
        return suggest_table_config(source, _source_section(source))
    if source.inferred is not None and species is None:
        layout = source.inferred.layout
        mesh = next((name for name, table in layout.points.items() if table.cells), None)
        if layout.fields or mesh:
            return suggest_declared_config(source, _source_section(source), mesh, stride)
        _refuse_fixed_points(source.path, source.inferred)
    if not totals and "DetectorFrequency" in source.meshes:
        raise ConfigError(
            f"{source.name} has only radiation. Add the particles of the same simulation with a "
            "second --from."
        )
    if not totals and species is None:
        return suggest_field_config(source, _source_section(source), stride)
    if not totals:
        raise ConfigError(
            f"{source.name} has no particles (meshes: {', '.join(source.meshes) or 'none'}). "
            "Remove --species to train on the meshes."
        )
    species = species or max(sorted(totals), key=totals.__getitem__)
    if species not in totals:
        raise ConfigError(
            f"{source.name} has no particles of '{species}'. Choose from: {', '.join(totals)}."
        )
    info = source.species[species]
    weights = likely_weights(info.units)
    signed = weights if len(info.weight_signs) > 1 else None
    records = _column_records(_changing(source, species) or info.units, signed)
    has_usual_weights = weights in WEIGHTS and -1 not in info.weight_signs
    # Boxes may be empty, so only one sample per populated iteration is certain.
    iterations = sum(map(bool, info.counts))
    readers, per_reader = choose_readers(max(source.boxes), max(info.counts))
    boxes = readers * per_reader or sum(source.boxes) / len(source.boxes)
    samples = iterations * boxes
    batch_size = min(BATCH_SIZE, max(2, iterations // 2))
    batches = math.ceil(STEPS / samples)
    training = Training(
        validation={"every": min(EVERY, max(2, len(source.boxes))), **last_outputs(source)},
        batch_size=batch_size,
        is_batch_lowered=batch_size < BATCH_SIZE,
        fitted_batches=batches if batches > BATCHES else None,
        has_stall_budget=not source.section,
    )
    particles = {
        "tiles": dict.fromkeys(source.axes or ("x", "y"), 2),
        "all_species": sorted(totals),
        "readers": readers,
        "boxes_per_actor": per_reader,
        "species": species,
        "has_signed_weights": len(info.weight_signs) > 1,
        "weights": None if has_usual_weights else weights,
        "records": records,
        "groups": [[0, 1, 2]] if records is None else [[i] for i in range(len(records))],
        "learners": LEARNERS if iterations >= 40 else 1,
    }
    text = render(source=_source_section(source), particles=particles, training=training, lr=LR)
    return Proposal(text, beside_particles(source, species))


def _refuse_fixed_points(path: Path, inferred: InferredLayout) -> None:
    """Raise ConfigError if values change at points that never move, as the nodes of a mesh do."""
    changed, tables = inferred.changes.changed, inferred.layout.points
    positions = {f"{name}/position" for name in tables} & inferred.changes.shapes.keys()
    if changed and positions and changed.isdisjoint(positions):
        raise ConfigError(
            f"{path} has values at points that do not move, as on an unstructured mesh, but no "
            f"cells that Billow can read. {RECIPE} If they are particles, add --species "
            f"{next(iter(tables))}."
        )


def _source_section(source: Inventory) -> str:
    if source.section:
        return source.section
    contact = _quote(str(source.path).replace("$", "$$"))
    layout = layout_lines(source.inferred) if source.inferred else ()
    text = SOURCE.format(contact=contact, follow=json.dumps(not source.recording.finished))
    if source.inferred and source.inferred.cases:
        cases = (_quote(str(case).replace("$", "$$")) for case in source.inferred.cases)
        text = "source:\n  ensemble:\n    last_output: true\n    files:\n"
        text += "".join(f"      - {case}\n" for case in cases)
        layout = (line for line in layout if not line.startswith("  files:"))
    return text + "".join(f"  {line}\n" for line in layout)


def _changing(source: Inventory, species: str) -> dict[str, Unit]:
    """Return the units of the components that an inferred layout does not declare static."""
    table = source.inferred.layout.points.get(species) if source.inferred else None
    records = table.records if table else {}
    static = {name.partition("/")[0] for name, spec in records.items() if spec.static}
    units = source.species[species].units
    return {name: unit for name, unit in units.items() if name.partition("/")[0] not in static}


def _column_records(units: Mapping[str, Unit], signed: str | None) -> list[str] | None:
    """Return the records that become the columns, or None if `PhaseSpace` makes them.

    Args:
        signed: The record of weights by which particles cannot be drawn, if there is one.
    """
    momenta = [units.get(f"momentum/{axis}") for axis in "xyz"]
    has_momenta = all(unit and tuple(unit.dimension) == MOMENTUM for unit in momenta)
    if "mass" in units and has_momenta and signed is None:
        return None
    motion, weights = motion_components(units), likely_weights(units)
    records = [name for name in units if POSITION_COMPONENT.fullmatch(name) or name in motion]
    records = records or [name for name in units if name not in ("id", weights)] or [*units]
    if signed is not None and signed not in records:
        records.append(signed)
    return records


def _quote(value: str) -> str:
    return json.dumps(value, ensure_ascii=False)
