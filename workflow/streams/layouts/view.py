"""One declared array at one time of one trajectory."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.layouts.decoding import Decoder, unit_label
from workflow.streams.layouts.spec import ArraySpec
from workflow.streams.layouts.store import ArrayInfo
from workflow.streams.openpmd.step import Span

TIME_SUM = re.compile(r"\b(t|\w*time\w*):(\s+\w+:)*\s*sum\b", re.I)  # in CF's "cell_methods"


class ArrayView:
    """Converts between an array's stored axes and (component, *axes of the caller).

    One value per point may be a vector or a column, since DOLFINx writes both for the same array.

    Args:
        name: The array's name in its store.
        attributes: The array's attributes, which may declare packing and fill values.

    Attributes:
        decoded: Converts stored values.
        unit: The unit that the file states, or "".
        summed: Whether it states that its values are sums over the interval between outputs.
        lengths: The length of each axis but the components'.
        components: The indices of the components to read, counted over all component axes.

    Raises:
        DataError: The array does not match its declaration.
    """

    def __init__(
        self,
        name: str,
        spec: ArraySpec,
        info: ArrayInfo,
        attributes: Mapping[str, Any],
    ) -> None:
        if spec.axes[-2:] == ("point", "component") and len(spec.axes) == len(info.shape) + 1:
            spec = spec.model_copy(update={"axes": spec.axes[:-1]})
        elif spec.axes[-1:] == ("point",) and info.shape[len(spec.axes) :] == (1,):
            spec = spec.model_copy(update={"axes": (*spec.axes, "component")})
        self.name, self.spec, self.info = name, spec, info
        self.decoded = Decoder(attributes, spec.fill_value)
        self.unit = unit_label(attributes)
        self.summed = bool(TIME_SUM.search(str(attributes.get("cell_methods", ""))))
        if len(spec.axes) != len(info.shape):
            raise DataError(
                f"source.layout gives {name} the axes [{', '.join(spec.axes)}], but it has the "
                f"shape {info.shape}. Name one axis for each."
            )
        self._axes: list[tuple[str, int]] = list(zip(spec.axes, info.shape, strict=True))
        self.lengths = {axis: n for axis, n in self._axes if axis != "component"}
        count = math.prod(n for axis, n in self._axes if axis == "component")
        self.components = spec.components or tuple(range(count))
        if max(self.components, default=count) >= count:
            raise DataError(
                f"source.layout reads the components {list(self.components)} of {name}, which has "
                f"{count}. They are counted from 0."
            )

    def request(self, where: Mapping[str, tuple[int, int]], components: Sequence[int]) -> Span:
        """Return the stored selection for some `components`, and (start, count) by axis."""
        chosen = dict(where)
        if self.spec.axes.count("component") == 1:
            chosen["component"] = min(components), max(components) - min(components) + 1
        parts = [chosen.get(axis, (0, n)) for axis, n in self._axes]
        return tuple(start for start, _ in parts), tuple(count for _, count in parts)

    def split(self, array: Array, axes: Sequence[str], components: Sequence[int]) -> list[Array]:
        """Split the result of a `request` into components with these axes; absent ones are 1."""
        stored: Sequence[str] = self.spec.axes
        if "component" not in stored and stored[-len(axes) :] == tuple(axes):
            return [np.ascontiguousarray(array.reshape(array.shape[-len(axes) :]))]
        leading = [i for i, axis in enumerate(stored) if axis not in axes]
        shape = [array.shape[stored.index(axis)] if axis in stored else 1 for axis in axes]
        turned = array.transpose(*leading, *(stored.index(a) for a in axes if a in stored))
        turned = turned.reshape(math.prod(array.shape[i] for i in leading), *shape)
        first = min(components) if stored.count("component") == 1 else 0
        return [np.ascontiguousarray(turned[i - first]) for i in components]
