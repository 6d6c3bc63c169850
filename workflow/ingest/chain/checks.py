"""Find the errors in a chain before any frame is read."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from workflow.data.abilities import transform_abilities as abilities
from workflow.data.abilities.transform_abilities import ChecksPlace, FixesCounts, supports
from workflow.data.contract.particle_names import WEIGHTING, WEIGHTS, likely_weights
from workflow.data.plugins import suggest_name
from workflow.data.protocols import Transform
from workflow.errors import INIT_ADVICE, ConfigError
from workflow.ingest.chain.description import (
    from_stream,
    is_available,
    mandatory_records,
    output_shapes,
    shapes_match,
    stage_name,
)
from workflow.streams.openpmd.step import StreamWarnings


def check(chain: Sequence[Transform], available: Iterable[str] | None) -> None:
    """Validate a chain against the records of a stream.

    Args:
        chain: The transforms, in order.
        available: The stream's records. If None (not yet known), only the chain is checked.

    Raises:
        ConfigError: A record is missing, stages are misordered, or their outputs are invalid.
    """
    if available is not None:
        records = sorted(available)
        _check_records(chain, records)
        warn_of_ignored_records(chain, records)
    _check_partial_reads(chain)
    _check_unique_names(chain)
    _check_taken_arrays(chain)
    _check_output_shapes(chain)
    for stage in chain:
        if supports(stage, ChecksPlace):
            stage.check_place(chain)


def warn_of_ignored_records(chain: Sequence[Transform], available: Sequence[str]) -> None:
    """Warn of records that the chain does not read, although the user probably expects it to."""
    _warn_of_unused_weights(chain, available)
    _warn_of_hidden_records(chain, available)


def _check_records(chain: Sequence[Transform], available: Sequence[str]) -> None:
    all_species = sorted({record.partition("/")[0] for record in available if "/" in record})
    for i, stage in enumerate(chain):
        name = stage_name(stage)
        species = abilities.species_of(stage)
        if all_species and species is not None and species not in all_species:
            raise ConfigError(
                f"transform {name}: the stream has no species "
                f"'{species}'.{suggest_name(species, all_species)} {INIT_ADVICE}"
            )
        needed = [*mandatory_records(stage), *abilities.static_records(stage)]
        for record in from_stream(needed, chain[:i]):
            if not is_available(record, available):
                raise ConfigError(
                    f"transform {name} needs the record '{record}'; the stream contains "
                    f"{', '.join(available) or 'nothing'}. Have the simulation write '{record}', "
                    f"or configure {name} without it. {INIT_ADVICE}"
                )


def _warn_of_unused_weights(chain: Sequence[Transform], available: Sequence[str]) -> None:
    """Warn if a stage would draw by weight, but the weights have a name that it does not know."""
    for stage in chain:
        prefix = f"{abilities.species_of(stage)}/"
        if supports(stage, FixesCounts) and prefix + WEIGHTING in abilities.optional_records(stage):
            own = [record.removeprefix(prefix) for record in available if record.startswith(prefix)]
            name = likely_weights(own)
            if name is not None and name not in WEIGHTS:
                StreamWarnings(stage_name(stage)).warn(
                    name,
                    f"all particles are drawn alike, but {prefix}{name} may hold their weights. "
                    f"If it does, set `weights: {name}`, and otherwise `by: uniform`.",
                )


def _warn_of_hidden_records(chain: Sequence[Transform], available: Sequence[str]) -> None:
    """Warn if a stage names a record of the stream, but gets an unrelated array of that name."""
    for i, maker in enumerate(chain):
        hidden = set(available).intersection(maker.makes()).difference(maker.needs())
        for stage in chain[i + 1 :]:
            for name in sorted(hidden.intersection(stage.needs())):
                StreamWarnings(stage_name(stage)).warn(
                    name,
                    f"'{name}' is the output of {stage_name(maker)} here, not the stream's record "
                    f"'{name}'. To read the record, rename that output or change the order.",
                )


def _check_partial_reads(chain: Sequence[Transform]) -> None:
    """Check that a stage which reads part of a species precedes all others that use it."""
    for i, stage in enumerate(chain):
        for species in abilities.sampled_species(stage):
            for earlier in chain[:i]:
                if _uses_species(earlier, species):
                    raise ConfigError(
                        f"transform {stage_name(stage)} reads only a subset of '{species}', so it "
                        "must precede all other transforms of that species, but it comes after "
                        f"{stage_name(earlier)}. Move it first, or configure it to read all "
                        "particles."
                    )


def _uses_species(stage: Transform, species: str) -> bool:
    in_records = any(record.split("/")[0] == species for record in stage.needs())
    return in_records or abilities.species_of(stage) == species


def _check_unique_names(chain: Sequence[Transform]) -> None:
    made_by: dict[str, str] = {}
    for stage in chain:
        for name in stage.makes():
            if name in made_by:
                raise ConfigError(
                    f"'{name}' is produced twice, by {made_by[name]} and by {stage_name(stage)}. "
                    "Rename one of the outputs."
                )
            made_by[name] = stage_name(stage)


def _check_taken_arrays(chain: Sequence[Transform]) -> None:
    for i, stage in enumerate(chain):
        made = output_shapes(chain[:i])
        for name, shape in abilities.taken_arrays(stage).items():
            if name not in made:
                got = ", ".join(made) or "nothing"
            elif not shapes_match(made[name], shape):
                got = f"shape {made[name]}"
            else:
                continue
            raise ConfigError(
                f"transform {stage_name(stage)} needs '{name}' of shape {shape}, but the preceding "
                f"transforms produce {got}. Put the transform that produces it first, and match "
                "the sizes."
            )


def _check_output_shapes(chain: Sequence[Transform]) -> None:
    made = output_shapes(chain)
    if not made:
        raise ConfigError(
            "The transform chain produces no array, so samples would be empty. Add a transform "
            "that produces one, such as transforms.phase_space:PhaseSpace."
        )
    for name, shape in made.items():
        if shape and -1 in shape:
            raise ConfigError(
                f"'{name}' has no fixed length (shape {shape}), so samples cannot be stacked. Put "
                "a transforms.subsample:Subsample of the same species before the transform that "
                "produces it, or give the model a 'collate' function."
            )
