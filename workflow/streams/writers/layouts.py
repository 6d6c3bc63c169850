"""Turn the arguments of `billow.Writer.write` into layouts, describing each form only once."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from workflow.streams.array_frames import FrameBuilder, flatten, is_table
from workflow.streams.openpmd.bursts import Follower
from workflow.streams.openpmd.labels import LABEL, encode_label
from workflow.streams.openpmd.layout import build_layout, in_steps, without_patches
from workflow.streams.openpmd.schema import BASE, MESHES, Layout


class _Described(NamedTuple):
    """An output that has been built from scratch."""

    layout: Layout  # without its variables
    form: list[tuple[str, tuple[int, ...]]]  # the name and shape of each of these
    dt_s: float


class LayoutBuilder:
    """Builds the layouts of one stream or file."""

    def __init__(self, frames: FrameBuilder) -> None:
        self._frames = frames
        self._step: int | None = None  # the last one that was written
        self._last: _Described | None = None
        self._built: _Described | None = None

    def build(
        self,
        step: int,
        fields: Mapping[str, Any] | None,
        time: float | None,
        particles: Mapping[str, Mapping[str, Any]] | None,
        parameters: Mapping[str, float],
    ) -> Layout:
        """Return the layout of a step, or raise DataError."""
        last = self._built = self._last
        if last is not None and fields is not None and particles is None:
            arrays = {BASE + MESHES + name: a for name, a in flatten(fields, "fields").items()}
            has_label = BASE + LABEL in last.layout.varying
            is_alike = [(name, array.shape) for name, array in arrays.items()] == last.form
            if is_alike and (has_label or not parameters):
                time_s = self._frames.time_of(step, time, after=self._step)
                steps = in_steps(time_s, last.dt_s, int(step))
                label = encode_label(None, parameters) if has_label else None
                return Follower(int(step), steps, label, arrays).after(last.layout)
        series, frame = self._frames.build(
            step, fields, time=time, particles=particles, parameters=parameters, after=self._step
        )
        layout = build_layout(series, [frame], "variable_based", last=last and last.layout)
        form = [(name, variable.shape) for name, variable in layout.variables.items()]
        self._built = _Described(replace(layout, variables={}), form, series.dt_s)
        return without_patches(layout) if particles or is_table(fields) else layout

    def note_written(self, step: int) -> None:
        """Note that the last layout was not refused."""
        self._step = step
        self._last = self._built
