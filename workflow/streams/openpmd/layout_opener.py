"""Open the layouts of one stream, and parse small fields only when their form changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from workflow.data.arrays.stored import LARGE_BYTES
from workflow.streams.openpmd.iteration import Iteration, open_layout
from workflow.streams.openpmd.layout import LayoutStep
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings


class LayoutOpener:
    """Gives the same as `open_layout`, for the outputs of one stream in turn."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._warnings = StreamWarnings(stream)
        self._parsed: tuple[object, Iteration] | None = None  # with its form; it keeps its arrays

    def __call__(
        self,
        layout: Layout,
        on_release: Callable[[], None] = lambda: None,
        hosts: Sequence[str | None] = (),
    ) -> Iteration:
        places = [
            (name, array.dtype, array.shape, [(start, one.shape) for start, one in array.blocks])
            for name, array in layout.variables.items()
        ]
        form = (layout.static, places, hosts)
        if self._parsed is not None and self._parsed[0] == form:
            arrival = self._parsed[1].repeated(LayoutStep(layout), layout.iteration, on_release)
            arrival.read_stamp()
            return arrival
        arrival = open_layout(
            layout, self._stream, self._warnings, hosts=hosts, on_release=on_release
        )
        may_repeat = layout.static is not None and not arrival.contents.species()
        self._parsed = (form, arrival) if may_repeat and arrival.size() < LARGE_BYTES else None
        return arrival
