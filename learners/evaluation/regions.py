"""Classify boxes from their data into two bulk flows along x and the vortex layers between."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.types import Key, Sample

BULK = {1: "bulk, to +x", -1: "bulk, to -x"}
LAYER = "vortex layer {}"  # 1, 2, ... along y
ONE_WAY = 0.5  # a row slower than this fraction of the RMS momentum contains both flows


def regions(samples: Sequence[Sample], cloud: str) -> dict[Key, str]:
    """Return the region name for every sample key. A box's region is constant in time.

    Boxes at the same y form a row, whose flow is its mean u_x over all times. Adjacent rows with
    opposite flows border a shear plane and belong to its vortex layer, as does a row in which the
    flows cancel. All other rows are bulk. Planes are numbered along y, which is periodic.
    """
    found: dict[Key, str] = {}
    streams = defaultdict(list)
    for sample in samples:
        streams[sample.stream].append(sample)
    for of_stream in streams.values():
        rows = defaultdict(list)
        for sample in of_stream:
            rows[_middle(sample)].append(sample.arrays[cloud][:, 0])
        mean = {y: float(np.mean([u.mean() for u in us])) for y, us in sorted(rows.items())}
        rms = np.sqrt(np.mean([np.square(u).mean() for us in rows.values() for u in us]))
        names = _names(mean, float(rms))
        found |= {sample.key: names[_middle(sample)] for sample in of_stream}
    return found


def _middle(sample: Sample) -> float:
    """Return the box centre along the second axis in cells, or 0 if there is no such axis."""
    box = sample.box
    return box.offset[1] + 0.5 * box.extent[1] if len(box.offset) > 1 else 0.0


def _names(flow: Mapping[float, float], rms: float) -> dict[float, str]:
    """Map each row's y coordinate to its region name, given the mean flows."""
    places = list(flow)
    way = [0 if abs(u) < ONE_WAY * rms else int(np.sign(u)) for u in flow.values()]
    plane: dict[int, int] = {}  # row -> zero-based index of the adjacent shear plane
    planes = 0
    for i, (before, here) in enumerate(zip([0, *way], way, strict=False)):
        if here == 0 or here == -before:
            if here:
                plane.setdefault(i - 1, planes)
            plane[i] = planes
            planes += 1
    if way[0] and way[0] == -way[-1]:  # around the periodic box
        plane.setdefault(0, plane.setdefault(len(way) - 1, planes))
    return {
        y: LAYER.format(plane[i] + 1) if i in plane else BULK[way[i]] for i, y in enumerate(places)
    }


def region_sort_key(name: str) -> tuple[bool, str]:
    """Sort bulk regions before vortex layers."""
    return name.startswith("vortex"), name
