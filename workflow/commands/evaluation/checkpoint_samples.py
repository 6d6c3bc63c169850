"""Read the validation and replay samples that a checkpoint contains."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from workflow.data.abilities import ragged
from workflow.data.arrays.stored import fetched, is_intact
from workflow.data.protocols import Normaliser
from workflow.data.types import Box, Sample
from workflow.errors import CheckpointError, ConfigError
from workflow.scoring.fingerprints import TRAINED, TrainedFrames
from workflow.state.checkpoint import read_samples
from workflow.state.source_facts import resume_arrays
from workflow.system.prefixes import under
from workflow.training.validation.held_out import HeldOutWindows
from workflow.training.validation.whole_outputs import WholeOutputs


def held_out_windows(
    checkpoint: Path, *, normaliser: Normaliser | None = None, **options: Any
) -> HeldOutWindows:
    """Return the intact validation samples by window; for the options, see `HeldOutWindows`."""
    windows = HeldOutWindows(windows=1, keep=1, normaliser=normaliser, **options)
    if state := under("held_out/", read_samples(checkpoint)):
        windows.load_state(state)
    return windows


def stored_held_out_samples(checkpoint: Path) -> list[Sample]:
    """Return the intact validation samples, oldest first, without reading large arrays."""
    return held_out_windows(checkpoint).samples()


def whole_outputs(checkpoint: Path) -> list[Sample]:
    """Return the samples that a model of patches has kept uncut; see `WholeOutputs`."""
    whole = WholeOutputs()
    held_out_windows(checkpoint, whole=whole)
    return whole.samples()


def trained_frames(checkpoint: Path) -> TrainedFrames:
    """Return what recognises the training samples. It knows none for an older checkpoint."""
    frames = TrainedFrames()
    with suppress(CheckpointError, KeyError):
        frames.load_state(read_samples(checkpoint)[f"held_out/{TRAINED}"])
    return frames


def held_out_samples(checkpoint: Path) -> list[Sample]:
    """Return the validation samples, oldest first; raise ConfigError if there are none."""
    if not (samples := stored_held_out_samples(checkpoint)):
        raise ConfigError(
            f"{checkpoint} contains no validation samples. Pass data with --on, or run for longer "
            "or with a lower validation.every."
        )
    return [replace(sample, arrays=fetched(sample.arrays)) for sample in samples]


def replay_samples(checkpoint: Path) -> list[Sample]:
    """Return the samples of the built-in replay shards, without their times and places."""
    arrays = under("replay/", resume_arrays(checkpoint))
    found = []
    for name in sorted(name for name in arrays if name.partition("/")[2] == "keys"):
        samples = ragged.split(under(name.replace("/keys", "/data/"), arrays))
        for slot, (stream, iteration, index) in enumerate(json.loads(arrays[name].tobytes())):
            sample = samples[slot]
            if not is_intact(sample.values()):
                continue
            found.append(
                Sample(
                    stream=stream,
                    iteration=iteration,
                    time_s=0.0,
                    box=Box(index=index, offset=(0,), extent=(1,)),
                    arrays=fetched(sample),
                )
            )
    return found
