"""Say what a generated config does with each array and number of its source.

The roles are read from the config's own transforms, so they hold for every format and task.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from transforms.columns import Columns
from transforms.fields import Channels, NextStep
from transforms.graph import Graph
from transforms.phase_space import PhaseSpace
from transforms.spectrum import LogSpectrum
from transforms.subsample import Subsample
from transforms.tables import Table
from workflow.commands.suggestion.inventory import Inventory
from workflow.commands.suggestion.stored_arrays import StoredArray
from workflow.config.loader import parse
from workflow.data import plugins
from workflow.data.abilities.transform_abilities import optional_records
from workflow.data.windows.steps import AFTER, TARGET
from workflow.errors import sanitise_text
from workflow.streams.layout_inference.draft import CONSTANT, COORDINATE

BOTH, INPUTS, TARGETS, WEIGHTS = "Inputs and targets", "Inputs", "Targets", "Weights"
PARAMETERS, COORDINATES, LEFT_OUT = "Parameters", "Coordinates", "Left out"
ROLES = BOTH, INPUTS, TARGETS, WEIGHTS, PARAMETERS, COORDINATES, LEFT_OUT
UNDECLARED = "may be a result; see --prescribed"
INITIAL = "sets only the initial state; if it also acts later, see --prescribed"
MAX_OWNERS = 8  # of an attribute that is listed for each
WIDTH = 98  # of a comment, unless one name is longer


@dataclass(frozen=True)
class Proposal:
    """The text of a config, why it leaves out records, species or parameters, and its limits."""

    text: str
    reasons: Mapping[str, str] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    advances_fields: bool = False  # whether its model takes a step in time


class Entry(NamedTuple):
    """One of the `ROLES`. An array that is left out also has a reason and its shape."""

    role: str
    reason: str = ""
    shape: tuple[int, ...] = ()


def beside_particles(source: Inventory, species: str) -> dict[str, str]:
    """Return the `reasons` of a proposal whose model learns the particles of one species."""
    reasons = dict.fromkeys(source.meshes, "a mesh, but the model learns particles")
    reasons |= dict.fromkeys(source.species, "of another species; see --species")
    return reasons | {species: "not among the model's columns"}


def account(source: Inventory, proposal: Proposal) -> dict[str, Entry]:
    """Return an entry for each array and number of the source."""
    chain = parse(proposal.text, "the generated config")[0]["transforms"]["chain"]
    records: dict[str, str] = {}
    for names, role in _roles_of_records(chain):
        for name in names:
            records.setdefault(name, role)
    parameters = {
        name: TARGETS if spec.get("name") == TARGET else PARAMETERS
        for spec in chain
        for name in spec.get("names", ())
    }

    def entry(array: StoredArray) -> Entry:
        if array.record:
            role = _look_up(array.record, records)
            reason = _look_up(array.record, proposal.reasons) or "no transform reads it"
        elif array.parameter:
            role = parameters.get(array.parameter)
            reason = proposal.reasons.get(array.parameter) or _why_unused(source, array.parameter)
        else:
            return unread_entry(array)
        return Entry(role) if role else Entry(LEFT_OUT, reason, array.shape)

    return {name: entry(array) for name, array in source.arrays.by_name.items()}


def _why_unused(source: Inventory, parameter: str) -> str:
    if parameter in source.input_parameters:
        return "the model takes no parameters"
    if parameter in source.initial:
        return INITIAL
    if parameter in source.varying_parameters:
        return UNDECLARED
    count, outputs = len(source.parameters.get(parameter, ())), len(source.stamps)
    return CONSTANT if count == outputs else f"in only {count} of {outputs} outputs"


def unread_entry(array: StoredArray) -> Entry:
    """Return the entry of an array that frames do not have."""
    if array.reason == COORDINATE:
        return Entry(COORDINATES)
    return Entry(LEFT_OUT, array.reason, array.shape)


def _roles_of_records(chain: Sequence[Mapping[str, Any]]) -> Iterator[tuple[Iterable[str], str]]:
    """Yield the records that the transforms read. The first role of a record counts."""
    stages = [plugins.build(dict(spec), "init") for spec in chain]
    is_inversion = any(isinstance(stage, LogSpectrum) for stage in stages)
    for stage in stages:
        needed, optional = stage.needs(), optional_records(stage)
        if isinstance(stage, NextStep):
            yield stage.records, BOTH if stage.history else TARGETS
            yield stage.given, INPUTS
        elif isinstance(stage, Table):
            yield (name for name in needed if name.startswith(f"{AFTER}/")), TARGETS
            yield needed, INPUTS
        elif isinstance(stage, Channels):
            yield needed, TARGETS if stage.name == TARGET else INPUTS
        elif isinstance(stage, Graph):
            yield (f"{stage.points}/position", f"{stage.points}_edges"), COORDINATES
        elif isinstance(stage, Subsample):
            yield (*needed, *optional), WEIGHTS
        elif isinstance(stage, LogSpectrum):
            yield needed, INPUTS
            yield optional, COORDINATES
        elif isinstance(stage, PhaseSpace | Columns):
            yield (name for name in optional if name.endswith("/positionOffset")), COORDINATES
            yield (*needed, *optional), TARGETS if is_inversion else BOTH


def _look_up(path: str, table: Mapping[str, str]) -> str | None:
    """Return the value of a path, of a record or species above it, or of one of its components."""
    for key, value in table.items():
        if f"{path}/".startswith(f"{key}/") or key.startswith(f"{path}/"):
            return value
    return None


def ledger_comments(entries: Mapping[str, Entry]) -> Iterator[str]:
    """Yield comments that name every entry. Each line is complete with its role and reason."""
    groups: dict[tuple[str, str], list[str]] = defaultdict(list)
    for name, entry in sorted(entries.items()):
        groups[entry.role, entry.reason].append(f"{name} {entry.shape}" if entry.shape else name)
    for role, reason in sorted(groups, key=lambda group: (ROLES.index(group[0]), group[1])):
        ending = f": {reason}" if reason else ""
        listed = _shortened(groups[role, reason], entries)
        for names in _lines_of(listed, WIDTH - len(f"{role}: {ending}")):
            yield "# " + " ".join(sanitise_text(f"{role}: {names}{ending}").split())


def _shortened(names: Sequence[str], entries: Mapping[str, Entry]) -> list[str]:
    """Write an attribute that many arrays have as "*/key"."""
    parts = {name: name.rpartition("/") for name in names}
    keys = {name: key for name, (owner, _, key) in parts.items() if owner in entries}
    counts = Counter(keys.values())
    short = {name: f"*/{key}" for name, key in keys.items() if counts[key] > MAX_OWNERS}
    return [*dict.fromkeys(short.get(name, name) for name in names)]


def _lines_of(names: Sequence[str], width: int) -> Iterator[str]:
    line = names[0]
    for name in names[1:]:
        if len(f"{line}, {name}") > width:
            yield line
            line = name
        else:
            line += f", {name}"
    yield line


def ledger_text(source: Inventory, entries: Mapping[str, Entry]) -> str:
    """Return the comments that end a generated config."""
    name = " ".join(sanitise_text(source.title or source.path.name).split())
    lines = [f"# The arrays and numbers of {name}:", *ledger_comments(entries)]
    return "\n" + "".join(f"{line}\n" for line in lines)
