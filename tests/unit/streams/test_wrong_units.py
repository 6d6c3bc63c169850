"""A record whose unit is no number is dropped by name."""

from dataclasses import replace

from tests.support import stream_kit as kit
from workflow.streams.openpmd.iteration import open_layout
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.step import StreamWarnings


def test_a_unit_that_is_text_drops_the_frame():
    name = "/data/particles/e/momentum/y/unitSI"
    layout = build_layout(kit.series(), kit.frames(10), "variable_based")
    layout = replace(layout, attributes={**layout.attributes, name: "much"}, static=None)
    arrival = open_layout(layout, "s", StreamWarnings("s"))
    (dropped,) = arrival.read(arrival.boxes[:1], ["e/momentum"])
    assert dropped.reason.startswith(f"unreadable: {name} must be a number")
