"""Write a config that predicts the next output of the fields or the mesh of a declared layout."""

from __future__ import annotations

import math
from typing import Any

from workflow.commands.suggestion.array_ledger import UNDECLARED, Proposal
from workflow.commands.suggestion.config_text import ASSEMBLE, BATCH_SIZE, render
from workflow.commands.suggestion.domain_settings import DomainSettings, domain_settings
from workflow.commands.suggestion.inventory import Inventory
from workflow.commands.suggestion.pairing import NEXT_STEP, pairing_settings, takes_interval
from workflow.commands.suggestion.reach import Travel, is_large
from workflow.commands.suggestion.suggest_fields import (
    PATCH_STEPS,
    STEPS,
    fit_to_windows,
    last_outputs,
    learning_rate,
    parameters_stage,
    steps_after_end,
    storage_settings,
    training_settings,
)
from workflow.data.windows.period import INTERVAL
from workflow.data.windows.steps import PRESCRIBED
from workflow.driver.planning.recipe import UNROLL
from workflow.errors import ConfigError
from workflow.streams.files.foreign import RECIPE
from workflow.streams.layouts.spec import PLACEHOLDER, ArraySpec

MAX_EDGES = 2**20  # in all steps of a batch; a gradient needs about 2 kB for each
SEEDS = 1024
CROP = "transforms.fields:Crop"  # which gives staggered fields one grid
# Settings for a mesh that needs seeds.
LARGE_VALIDATION = {"windows": 2, "max_samples": 2, "evaluate_every": 200}
LARGE_RESERVOIR = 64
MOVING_MESH = (
    "The mesh moves, and the model gets its positions before each step. If the motion is known in "
    "advance, repeat this command with --prescribed position."
)

Stage = dict[str, Any]


def suggest_declared_config(
    source: Inventory, section: str, mesh: str | None, stride: int = 1
) -> Proposal:
    """Return YAML that trains a network on the fields, or on the nodes of a `mesh`.

    Args:
        section: The text of the config's `source` section.
        stride: The outputs that one model step advances.

    Raises:
        ConfigError: Nothing changes from one output to the next.
    """
    assert source.inferred is not None
    layout, seen = source.inferred.layout, source.inferred.changes
    specs = layout.fields
    if mesh is not None:
        records = layout.points[mesh].records.items()
        specs = {f"{mesh}/{k.partition('/')[0]}": spec for k, spec in records}
        specs = {
            k: spec for k, spec in specs.items() if k not in (f"{mesh}/id", f"{mesh}/position")
        }
    if source.inferred.targets:
        return _steady_config(source, section, mesh)
    undeclared = [name for name, spec in specs.items() if _may_be_result(source, name, spec)]
    used = [name for name in specs if name in seen.shapes and name not in undeclared]
    given = [name for name in used if specs[name].static or source.prescribes(name)]
    predicted = [name for name in used if name not in given]
    steady = max(seen.outputs.values()) == 1 and source.recording.finished
    if mesh is not None and not predicted:
        raise ConfigError(
            f"{source.path} has an unstructured mesh, but no values that change on the "
            f"{layout.points[mesh].rows} that Billow reads. {RECIPE}"
        )
    if not seen.valid.intersection(specs):
        raise ConfigError(
            f"{source.path}: all values of {', '.join(specs)} are missing or invalid."
        )
    if not predicted or (steady and (not given or len(seen.outputs) == 1)):
        raise ConfigError(
            f"{source.path} has {'only one output' if steady else 'no values that change'}. "
            "Predicting the next output needs at least two that differ."
        )
    varying = source.input_parameters
    chain: list[Stage] = [{"use": NEXT_STEP, "records": predicted}]
    prescribed = {k: patches for k, patches in source.inferred.prescribed.items() if k in predicted}
    chain[0] |= {"given": given + [PRESCRIBED] * bool(prescribed)} if given else {}
    batch_size = BATCH_SIZE
    if mesh is not None:  # whose batches are costly
        batch_size = min(BATCH_SIZE, max(2, len(source.recording.iterations) // 4))
    has_seeds = _count_edges(source, mesh) * batch_size > MAX_EDGES
    fits = _count_edges(source, mesh) * batch_size * UNROLL <= MAX_EDGES
    obstacle = "" if fits else "the mesh is too large"
    if f"{mesh}/position" in seen.changed:
        obstacle = "the mesh moves"
    if mesh is not None and source.prescribes(f"{mesh}/position"):
        chain[0]["prescribed_mesh"] = True
    pairing = (
        {"history": 0}
        if steady
        else pairing_settings(source, predicted, unroll=not obstacle, stride=stride)
    )
    chain[0] |= pairing
    if takes_interval(chain[0]):
        varying.append(INTERVAL)
    if varying:
        chain.append(parameters_stage(varying))
    sizes = {"channels": seen.channels(predicted)} | ({"history": 0} if steady else {})
    if extra := seen.channels([*given, *prescribed]) + len(varying):
        sizes["extra_channels"] = extra
    grid: list[int] = []
    domain = DomainSettings()
    if mesh is None:
        shapes = {seen.shapes[name][0] for name in (*predicted, *given)}
        grid = [min(cells) for cells in zip(*shapes, strict=True)]
        crop = [{"use": CROP, "region": [[0, cells] for cells in grid]}] if len(shapes) > 1 else []
        chain = crop + chain
        shape = (seen.channels(predicted), *grid)
        domain = domain_settings(
            source, crop, predicted, shape=shape, steady=steady, given=given, stride=stride
        )
        network = domain.network(**sizes)
    else:
        chain.insert(0, {"use": "transforms.graph:Graph", "points": mesh})
        chain[0] |= {"prescribed": prescribed, "constant_boundary": True} if prescribed else {}
        chain[0] |= {"seeds": SEEDS} if has_seeds else {}
        network = _graph_network(source, mesh, sizes)
    takes_parts = mesh is None and not steady and chain[0]["use"] != CROP
    training = training_settings(domain.travel, batch_size, domain.axes if takes_parts else None)
    if mesh is None and not training.parts:
        chain.insert(0, ASSEMBLE)
    training.is_batch_lowered = batch_size < BATCH_SIZE
    training.validation |= LARGE_VALIDATION if has_seeds else {}
    training.validation |= last_outputs(source)
    if not steady:
        fit_to_windows(training, source, predicted, pairing, obstacle)
    values = _frame_values(source, predicted + given if steady else predicted, varying)
    most = LARGE_RESERVOIR if has_seeds else None
    steps = STEPS if steady else steps_after_end(domain)
    text = render(
        source=section,
        chain=chain,
        training=training,
        storage=storage_settings(values, pairing, training, most),
        network=network,
        domain=domain,
        on_grid=mesh is None,
        steady=steady,
        lr=learning_rate(domain),
        steps_after_end=PATCH_STEPS[len(grid)] if is_large(grid) else steps,
    )
    warnings = [*domain.warnings]
    if f"{mesh}/position" in seen.changed and not source.prescribes(f"{mesh}/position"):
        warnings.append(MOVING_MESH)
    reasons = dict.fromkeys(undeclared, UNDECLARED)
    return Proposal(text, reasons, warnings, advances_fields=not steady)


def _may_be_result(source: Inventory, record: str, spec: ArraySpec) -> bool:
    """Return whether a field belongs to one simulation, and to none of its outputs.

    Its final state is stored in the same way as its coefficients.
    """
    assert source.inferred is not None
    layout = source.inferred.layout
    if record in source.declared or source.prescribes(record):
        return False
    is_timeless = any(map(_has_time, layout.arrays())) and not _has_time(spec)
    return is_timeless and record in source.inferred.changes.individual


def _has_time(spec: ArraySpec) -> bool:
    return "time" in spec.axes or bool({"step", "time"} & {*PLACEHOLDER.findall(spec.array)})


def _graph_network(source: Inventory, mesh: str, sizes: dict[str, int]) -> Stage:
    assert source.inferred is not None
    dimensions = source.inferred.changes.channels([f"{mesh}/position"])
    return {"use": "learners.graph_network:GraphNetwork", **sizes, "dimensions": dimensions}


def _frame_values(source: Inventory, records: list[str], parameters: list[str]) -> int:
    """Return the size of a frame of these records, with a further channel for each parameter."""
    assert source.inferred is not None
    seen = source.inferred.changes
    cells = max(math.prod(seen.shapes[name][0]) for name in records)
    return cells * (seen.channels(records) + len(parameters))


def _count_edges(source: Inventory, mesh: str | None) -> int:
    edges = source.species.get(f"{mesh}_edges")
    return max(edges.counts) if edges else 0


def _steady_config(source: Inventory, section: str, mesh: str | None) -> Proposal:
    """Return YAML that predicts the results of a design from all else that is known of it."""
    assert source.inferred is not None
    seen, results = source.inferred.changes, source.inferred.targets
    inputs = [n for n in seen.shapes if n not in results and not n.startswith(f"{mesh}_edges/")]
    fields = [name for name in results if name in seen.shapes]
    names = [name for name in source.input_parameters if name not in results]
    if len(seen.outputs) < 2 or not inputs or not (fields or mesh):
        raise ConfigError(f"{source.path} needs several designs, each with inputs and results.")
    chain: list[Stage] = [{"use": "transforms.fields:Channels", "records": inputs, "name": "input"}]
    if names:
        chain.append(parameters_stage(names))
    sizes = {"channels": seen.channels(fields) or len(results), "history": 0}
    sizes["extra_channels"] = seen.channels(inputs) + len(names)
    if fields:
        chain.append({"use": "transforms.fields:Channels", "records": fields})
    else:
        chain.append({"use": "transforms.fields:Parameters", "names": results, "name": "target"})
        sizes["pooled"] = True
    has_seeds = fields and 2 * _count_edges(source, mesh) > MAX_EDGES
    domain = DomainSettings()
    if mesh is None:
        grid = seen.shapes[fields[0]][0]
        shape = (seen.channels(fields), *grid)
        domain = domain_settings(source, [], fields, shape=shape, steady=True)
        network = domain.network(**sizes)
    else:
        graph: Stage = {"use": "transforms.graph:Graph", "points": mesh}
        chain.insert(0, graph | ({"seeds": SEEDS} if has_seeds else {}))
        network = _graph_network(source, mesh, sizes)
    training = training_settings(Travel(), 2, None)
    training.validation |= LARGE_VALIDATION if has_seeds else {}
    values = _frame_values(source, inputs + fields, names)
    text = render(
        source=section,
        chain=chain,
        training=training,
        storage=storage_settings(
            values, {"history": 0}, training, LARGE_RESERVOIR if has_seeds else None
        ),
        network=network,
        domain=domain,
        on_grid=mesh is None,
        steady=True,
        steps_after_end=5 * STEPS,
    )
    return Proposal(text, dict.fromkeys(results, "a result, but the model predicts the fields"))
