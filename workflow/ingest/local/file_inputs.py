"""Make a loaded model's inputs from the last outputs in a file, which need not have its target."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from workflow.data.abilities.transform_abilities import NamesParameters, supports
from workflow.data.contract import DataContract
from workflow.data.protocols import Transform
from workflow.data.types import Dropped, Frame, Sample
from workflow.data.windows import Instant, ModelStep, TimeWindows
from workflow.data.windows.period import instant_of
from workflow.errors import DataError
from workflow.ingest import chain as chains
from workflow.ingest.local.offline import each_frame
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.trained_chain import applicable_stages, for_trained_model
from workflow.ingest.local.unseen_data import read_simulations, source_config

log = logging.getLogger(__name__)


def read_inputs(path: Path, chain: Sequence[Transform], about: Mapping[str, Any]) -> Sample:
    """Return the sample that follows the last output, or without a history that output's own.

    Its arrays lack the channels of the parameters.

    Raises:
        DataError: The file gives no such sample.
    """
    chain = for_trained_model([stage for stage in chain if not supports(stage, NamesParameters)])
    contract = DataContract.from_stored(about)
    unseen = replace(contract, edge_length=0, region=(), ranges={})  # the model compares these
    pipeline = Pipeline(chain, seed=0, contract=unseen, where=path)
    windows = pipeline.windows
    *_, series = read_simulations([path], chain, source_config(about), "file", contract=contract)
    admitted = map(pipeline.admit, each_frame(series.iterations))
    if windows and windows.history:
        frames = _input_frames(path, admitted, windows)
        # The latest output stands in for the unknown ones up to the target.
        frames += frames[-1:] * windows.stride
        windows.step = ModelStep(tolerance=None).fixed(Instant(1, 0.0))
    else:
        frames = [*deque(admitted, 1)]
    made: Sample | Dropped | None = None
    for number, frame in enumerate(frames):
        if not isinstance(frame, Frame):
            raise DataError(f"{path}: {frame.reason}.")
        if frame.box.index or (frame.member and frame.member.index):
            raise DataError(f"{path} has several boxes or simulations. Use `billow infer`.")
        frame = replace(frame, iteration=number, member=None)
        made = chains.run(applicable_stages(pipeline.stages(frame), frame), frame, seed=0)
    if not isinstance(made, Sample):
        raise DataError(f"{path} gives no input: {made.reason if made else 'it has no output'}.")
    return made


def _input_frames(
    path: Path, admitted: Iterable[Frame | Dropped], windows: TimeWindows
) -> list[Frame | Dropped]:
    """Return the outputs that the model's input frames span, and adapt `windows` to them."""
    frames: list[Frame | Dropped] = []
    span = 1
    for frame in admitted:
        if frames and isinstance(frame, Frame) and isinstance(frames[-1], Frame):
            windows.adopt(instant_of(frame).since(instant_of(frames[-1])), frame)
        span = (windows.history - 1) * windows.stride + 1
        frames = [*frames, frame][-max(2, span) :]
    _check_intervals(path, frames, windows, span)
    return frames[-span:]


def _check_intervals(
    path: Path, frames: Sequence[Frame | Dropped], windows: TimeWindows, span: int
) -> None:
    """Raise DataError unless the `span` input frames are at the model's time step.

    A single input frame is valid at any interval, but the steps will not be those of its file.
    """
    step = windows.step
    outputs = [frame for frame in frames if isinstance(frame, Frame) and not frame.box.index]
    if step.known is None or len(outputs) < len(frames):
        return
    for earlier, later in pairwise(map(instant_of, outputs)):
        interval = later.since(earlier)
        if step.matches(interval):
            continue
        if span > 1:
            raise DataError(f"{path}: {windows.step_mismatch(interval)}")
        log.warning(
            "%s has outputs %s apart, but the model keeps the time step of its training: %s.",
            *(path, interval, windows.model_step),
        )
