"""Write a config that predicts the next output of a source's meshes, for `billow init --from`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any

from transforms.meshes import stack
from workflow import streams
from workflow.commands.suggestion.array_ledger import Proposal
from workflow.commands.suggestion.config_text import (
    ASSEMBLE,
    BATCH_SIZE,
    BATCHES,
    LAST,
    Storage,
    Training,
    render,
)
from workflow.commands.suggestion.domain_settings import DomainSettings, domain_settings
from workflow.commands.suggestion.inventory import Inventory, readable_iterations
from workflow.commands.suggestion.network_size import cell_network
from workflow.commands.suggestion.pairing import (
    NEXT_STEP,
    count_samples,
    has_short_members,
    pairing_settings,
    takes_interval,
    validation_period,
)
from workflow.commands.suggestion.parts import choose_parts
from workflow.commands.suggestion.reach import Travel, is_large
from workflow.config.schema import LEAST_RECENT, ReplayConfig, ValidationConfig
from workflow.data.tiles import make_tiles
from workflow.data.types import Frame
from workflow.data.windows.period import INTERVAL
from workflow.driver.planning.recipe import AUTO
from workflow.errors import ConfigError
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.meshes import REFINED
from workflow.streams.openpmd.schema import OFF_GRID

STEPS = 200  # training steps that even a short series should get
NOISY_STEPS = 400  # the same with input noise, which slows the learning
COVERINGS = 3  # how often the patches of an output cover it, which misses 5 % of its cells
REPLAY_BYTES = 2**32  # that the frames of a replay shard may take
PART_REPLAY_BYTES = 3 * 2**29  # if they are tiles, which are more varied than whole outputs
MIN_RESERVOIR = 2
PATCH_BATCHES = {1: 8, 2: 4, 3: 2}  # by the number of axes
PATCH_STEPS = {1: 2500, 2: 2500, 3: 1500}  # after the end of the stream
CELL_STEPS, CELL_EVALUATION = 8000, 200  # after the end of the stream, for states without a grid
CELL_BATCH, CELL_RESERVOIR = 64, 4096  # such states, unless they are rows of a table
COMPRESSED_STEPS, COMPRESSED_RATE = 2000, 0.01  # for fields that span orders of magnitude
MOST_BATCHES = 50  # per sample, however many patches it would take to cover it
RECENT_OUTPUTS = 2  # of a large grid, each of which gives many patches
LARGE_BYTES = 2**20  # of an output whose checkpoints get a budget
CHECKPOINT_BUDGET = 0.05


def suggest_field_config(source: Inventory, section: str, stride: int = 1) -> Proposal:
    """Return YAML that trains a network on the meshes that share the source's main grid.

    Args:
        section: The text of the config's `source` section.
        stride: The outputs that one model step advances.

    Raises:
        ConfigError: There is no such mesh, or only one output of it.
    """
    channels, static, grid, numbers = _survey(source)
    static |= {name: channels.pop(name) for name in [*channels] if source.prescribes(name)}
    if not channels:
        raise ConfigError(
            f"{source.name} has no particles and no mesh on a grid (meshes: "
            f"{', '.join(source.meshes) or 'none'}). It needs a transform of your own in "
            "transforms.chain: a function that takes `arrays` and returns a dict of arrays."
        )
    if len(numbers) < 2 and source.recording.finished:
        raise ConfigError(
            f"{source.name} has no particles and only one output of its meshes. Predicting the "
            "next output needs at least two."
        )
    records, count = [*channels], sum(channels.values())
    pairing = pairing_settings(source, records, unroll=True, stride=stride)
    options = {key: value for key, value in {"given": [*static], **pairing}.items() if value}
    shape = (count, *grid)
    domain = domain_settings(source, [], records, shape=shape, given=[*static], stride=stride)
    parameters = source.input_parameters + [INTERVAL] * takes_interval(pairing)
    is_local = math.prod(grid) == 1
    training = training_settings(domain.travel, BATCH_SIZE, domain.axes if source.axes else None)
    if is_local:
        training = training_of_cells(source, CELL_BATCH)
    stages = [ASSEMBLE] if source.axes and not training.parts else []  # a histogram has no boxes
    chain: list[dict[str, Any]] = [*stages, {"use": NEXT_STEP, "records": records, **options}]
    if parameters:
        chain.append(parameters_stage(parameters))
    training.has_stall_budget = not source.section  # those simulations run only for the training
    training.validation |= last_outputs(source)
    fit_to_windows(training, source, records, pairing)
    frame_values = math.prod(grid) * (count + len(parameters))
    extra = sum(static.values()) + len(parameters)
    most = CELL_RESERVOIR if domain.channels.is_compressed else None
    storage = storage_settings(frame_values, pairing, training, most)
    network = domain.network(channels=count, **{"extra_channels": extra} if extra else {})
    steps = steps_after_end(domain)
    if is_local:
        storage = storage_of_cells(frame_values * (1 + pairing.get("unroll", 1)))
        network, steps = cell_network(count, extra), CELL_STEPS
    if source.larger_section and (is_local or domain.channels.is_compressed):
        section, training.batches = source.larger_section, max(1, training.batches // 2)
        training.fitted_batches = None
    text = render(
        source=section,
        lr=learning_rate(domain),
        meshes=sorted(source.meshes),
        chain=chain,
        training=training,
        storage=storage,
        network=network,
        domain=domain,
        on_grid=not is_local,
        is_local=is_local,
        steady=False,
        steps_after_end=steps,
    )
    reasons = {name: _why_unused(source, name, [*channels]) for name in source.meshes}
    reasons |= dict.fromkeys(source.species, "the species is empty")
    return Proposal(text, reasons, domain.warnings, advances_fields=True)


def _why_unused(source: Inventory, mesh: str, predicted: Sequence[str]) -> str:
    if REFINED.search(mesh):
        return "a refined level"
    count, outputs = (len(source.stamps_with(own)) for own in ([mesh, *predicted], predicted))
    if count < outputs:
        return f"in only {count} of {outputs} outputs"
    return f"not on the grid of {predicted[0]}"


def steps_after_end(domain: DomainSettings) -> int:
    """Return the training steps that a next-step model gets once the data has ended."""
    if is_large(domain.travel.grid):
        return PATCH_STEPS[len(domain.travel.grid)]
    return COMPRESSED_STEPS if domain.channels.is_compressed else NOISY_STEPS


def learning_rate(domain: DomainSettings) -> float | str:
    """Return that of the optimizer. Under a power law, a convolution needs a lower one."""
    has_grid = math.prod(domain.travel.grid) > 1
    return COMPRESSED_RATE if domain.channels.is_compressed and has_grid else AUTO


def training_of_cells(source: Inventory, batch_size: int) -> Training:
    """Return the settings for states without a grid, whose steps are cheap."""
    return Training(
        validation={"windows": ValidationConfig().windows, "evaluate_every": CELL_EVALUATION},
        batch_size=batch_size,
        batches=1,
        balances_regimes=False,
        has_stall_budget=not source.section,
    )


def storage_of_cells(sample_values: int) -> Storage:
    """Return room for many small samples."""
    samples = min(CELL_RESERVOIR, REPLAY_BYTES // (8 * sample_values))
    return Storage(reservoir=samples, frames=samples, gib=samples * 4 * sample_values / 2**30)


def last_outputs(source: Inventory) -> dict[str, int]:
    """Return the key of `validation` that a single simulation needs for a verdict."""
    return {} if source.is_ensemble else {"last": LAST}


def parameters_stage(names: list[str]) -> dict[str, Any]:
    """Return the stage that gives the model these parameters as further channels."""
    return {"use": "transforms.fields:Parameters", "names": names, "append_to": "input"}


def training_settings(travel: Travel, batch_size: int, axes: Sequence[str] | None) -> Training:
    """Return the settings for fields. A large grid is trained on in patches that cover it.

    Args:
        axes: The `Box.axes`, or None if the chain needs the whole domain as one box.
    """
    training = Training(validation={"windows": ValidationConfig().windows}, batch_size=batch_size)
    grid = travel.grid
    if is_large(grid):
        training.patch = travel.patch_size()
        training.batch_size = PATCH_BATCHES[len(grid)]
        patches = COVERINGS * math.prod(grid) / math.prod(training.patch)
        covering = math.ceil(patches / training.batch_size)
        training.batches = min(max(BATCHES, covering), MOST_BATCHES)
    if training.patch and axes is not None:
        training.parts = choose_parts(grid, training.patch, axes)
        training.batches = math.ceil(training.batches / training.parts.per_output)
    return training


def fit_to_windows(
    training: Training,
    source: Inventory,
    records: Sequence[str],
    pairing: dict[str, Any],
    obstacle: str = "",
) -> None:
    """Adjust the settings to the time windows of the source.

    Args:
        obstacle: What rules out unrolling, if it is not the length of the source.
    """
    # Each short member brings every phase, and balancing gave their rollouts no gain.
    training.balances_regimes = not has_short_members(source, records)
    if "unroll" not in pairing:
        training.why_no_unroll = obstacle or "too few outputs follow each other"
        return
    if every := validation_period(source, records, pairing):
        training.validation["every"] = every
    if not source.recording.finished:
        return
    samples = count_samples(source, records, pairing)
    if not training.patch and 2 * samples < training.batch_size:  # half of it starts training
        training.batch_size = 2 * samples
        training.is_batch_lowered = True
    if source.is_ensemble:  # short members have far fewer windows
        single = count_samples(source, records, pairing | {"unroll": 1})
        if single >= 1.5 * samples:
            training.fitted_batches = round(training.batches * single / samples)


def storage_settings(
    frame_values: int,
    pairing: Mapping[str, Any],
    training: Training,
    most: int | None = None,
) -> Storage:
    """Return the settings that bound the memory and the disk.

    The time windows of the recent buffer overlap, but those of a long stream's reservoir do not.
    """
    default = ReplayConfig().reservoir
    tiles = math.prod(training.parts.tiles.values()) if training.parts else 1
    read = training.parts.per_output if training.parts else 1
    frame_bytes = 4 * max(1, frame_values // tiles)
    per_sample = pairing.get("history", 1) + pairing.get("unroll", 1)
    span = (per_sample - 1) * pairing.get("stride", 1)
    recent = read * ((RECENT_OUTPUTS if training.patch else LEAST_RECENT) + span)
    room = REPLAY_BYTES if tiles == 1 else PART_REPLAY_BYTES
    fitting = (room // frame_bytes - recent) // per_sample
    samples = min(most or default, max(MIN_RESERVOIR, fitting))
    frames = recent + samples * per_sample
    return Storage(
        recent=read * RECENT_OUTPUTS if training.patch else None,
        reservoir=samples if samples != default else None,
        checkpoint_budget=CHECKPOINT_BUDGET if frame_bytes >= LARGE_BYTES else None,
        frames=frames,
        gib=frames * frame_bytes / 2**30,
    )


def _survey(source: Inventory) -> tuple[dict[str, int], dict[str, int], tuple[int, ...], list[int]]:
    """Return the channels of predicted and of static records, their grid, and the outputs."""
    channels: dict[str, int] = {}
    grid: tuple[int, ...] = ()
    offered: list[tuple[int, set[str]]] = []
    reader = streams.open_reader(source.engine, source.path, name=source.path.name, follow=False)
    with closing(reader):
        for iteration in readable_iterations(reader, []):
            offered.append((iteration.iteration, set(iteration.offers())))
            if not channels:
                channels, grid = _main_meshes(iteration)
            iteration.release()
    outputs = {name: sum(name in records for _, records in offered) for name in channels}
    most = max(outputs.values(), default=0)
    static = {name: n for name, n in channels.items() if outputs[name] == 1 < most - 1}
    channels = {name: n for name, n in channels.items() if outputs[name] == most}
    return (
        channels,
        static,
        grid,
        [number for number, records in offered if channels.keys() <= records],
    )


def _main_meshes(iteration: Iteration) -> tuple[dict[str, int], tuple[int, ...]]:
    """Count the channels of the records on the largest grid, by reading one corner of each."""
    found = iteration.meshes.on_grid()
    if not found:
        return _histograms(iteration)
    if (domain := iteration.boxes[0].domain) is None:
        return {}, ()
    grid = found[0][1].shape
    tiles = {axis: min(n, 8) for axis, n in zip(domain.axes, domain.shape, strict=True)}
    corner, channels = make_tiles(domain, tiles)[:1], {}
    for name in sorted(component.split("/")[0] for component, _ in found):
        lattices = map(iteration.meshes.lattice, iteration.contents.records[name])
        on_grid = (lattice and lattice.shape == grid for lattice in lattices)
        if not REFINED.search(name) and all(on_grid):
            (frame,) = iteration.read(corner, [name])
            if isinstance(frame, Frame):
                channels[name] = len(stack(frame, [name]))
    return channels, grid


def _histograms(iteration: Iteration) -> tuple[dict[str, int], tuple[int, ...]]:
    """Like `_main_meshes`, for meshes whose axes are not all spatial, such as (ux, x)."""
    contents = iteration.contents
    meshes = sorted(name for name in contents.meshes if name not in OFF_GRID)
    shapes = {name: contents.shape(contents.records[name][0]) for name in meshes}
    grids = [shape for shape in shapes.values() if 1 <= len(shape) <= 3 and min(shape) > 1]
    grid = max(grids, key=math.prod, default=())
    return {
        name: len(contents.records[name]) for name in meshes if grid and shapes[name] == grid
    }, grid
