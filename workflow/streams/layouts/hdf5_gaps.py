"""Find the cells of an HDF5 dataset that nobody wrote, which h5py reads as the fill value."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import h5py
import numpy as np

from workflow.data.types import Array
from workflow.streams.layouts.store import share_of_chunks, slices, uniform_chunks, warn_once
from workflow.streams.openpmd.step import Span

MAX_DEPTH = 4  # of virtual datasets whose sources are virtual too


class _Source(NamedTuple):
    """A dataset that fills the selection `vspace` of a virtual one, with this many `cells`."""

    file_name: str
    dset_name: str
    vspace: Any
    src_space: Any
    cells: int


def open_hdf5(path: Path) -> Any:
    """Open a file without a lock, which would make a simulation fail when it reopens the file."""
    try:
        return h5py.File(path, "r", locking=False)
    except OSError as e:
        if "locking" in str(e) and "match" in str(e):  # this process has it open, with a lock
            return h5py.File(path, "r")
        if "already open for write" not in str(e):
            raise
        return h5py.File(path, "r", locking=False, swmr=True)


def load_filters(dataset: Any) -> None:
    """Make a dataset's compression filters available. Raise OSError if one is not."""
    settings = dataset.id.get_create_plist()
    for code, _, _, name in map(settings.get_filter, range(settings.get_nfilters())):
        if code < h5py.h5z.FILTER_RESERVED or code == h5py.h5z.FILTER_LZF:
            continue
        with suppress(ImportError):
            import hdf5plugin  # noqa: F401
        if not h5py.h5z.filter_avail(code):
            raise OSError(
                f"it is compressed with the HDF5 filter {code} {name.decode(errors='replace')}. "
                "Install hdf5plugin, or set HDF5_PLUGIN_PATH to a folder that has this filter"
            )


class Gaps:
    """The unwritten chunks of a dataset, or the parts of a virtual one that have no source."""

    def __init__(self, dataset: Any, depth: int = 0) -> None:
        self._dataset = dataset
        self._depth = depth
        self.chunks = dataset.chunks
        self._is_virtual = dataset.is_virtual
        self._fill = 0 if dataset.dtype.kind == "V" else dataset.fillvalue
        self._fills = {self._fill}  # including those of incomplete sources
        self._sources = list(_sources(dataset)) if self._is_virtual else []
        self._broken = [source.vspace for source in self._sources if not self._is_whole(source)]

    def without_source(self, where: tuple[slice, ...], values: Array) -> Array | None:
        """Return a mask of the `values` at `where` that a damaged source lacks, or None."""
        if not self._broken:
            return None
        absent = np.zeros(values.shape, bool)
        for selection in self._broken:
            for cells in _selected(selection, where):
                absent[cells] = True
        absent &= np.isin(values, list(self._fills))
        return absent if absent.any() else None

    def stored_share(self, span: Span) -> float:
        """Return the share of a selection's chunks that were written."""
        if self.is_allocated:
            return 1.0
        if self._is_virtual:
            where = slices(span)[: self._dataset.ndim]
            return float(any(_overlaps(source.vspace, where) for source in self._sources))
        if not self.chunks:
            return 0.0
        return share_of_chunks(span, self.chunks, self._is_written, lambda: self._indices)

    def _is_written(self, index: tuple[int, ...]) -> bool:
        return tuple(i * n for i, n in zip(index, self.chunks, strict=True)) in self._written

    @cached_property
    def _indices(self) -> Array:
        corners = np.array([*self._written], np.int64).reshape(-1, len(self.chunks))
        return np.asarray(corners // self.chunks)

    def within(self, where: tuple[slice, ...], values: Array) -> Array | None:
        """Return a mask of the `values` at `where` that were not written, or None if all were."""
        if self._is_virtual:
            return self.without_source(where, values)
        if self.is_allocated:
            return None
        absent = np.full(values.shape, not self.chunks)
        for fill in {0, self._fill} if self.chunks else ():  # a writer may turn filling off
            for corner, cells in uniform_chunks(values, where, self.chunks, fill):
                absent[cells] = corner not in self._written
        return absent if absent.any() else None

    @cached_property
    def is_allocated(self) -> bool:
        """Whether the file has every cell."""
        dataset = self._dataset
        if self._is_virtual:
            mapped = sum(source.cells for source in self._sources)
            return not self._broken and mapped >= dataset.size
        if not self.chunks:
            return bool(dataset.id.get_storage_size() or dataset.external)
        counts = (-(-n // chunk) for n, chunk in zip(dataset.shape, self.chunks, strict=True))
        return bool(dataset.id.get_num_chunks() >= math.prod(counts))

    @cached_property
    def _written(self) -> set[tuple[int, ...]]:
        corners: set[tuple[int, ...]] = set()
        self._dataset.id.chunk_iter(lambda chunk: corners.add(chunk.chunk_offset))
        return corners

    def _is_whole(self, source: _Source) -> bool:
        """Return whether a source of a virtual dataset exists and has no gaps of its own."""
        own = Path(self._dataset.file.filename)
        named = own if source.file_name == "." else Path(source.file_name)
        for path in (own.parent / named, own.parent / named.name, named):
            with suppress(OSError, KeyError), open_hdf5(path) as file:
                dataset = file[source.dset_name]
                load_filters(dataset)
                if self._depth < MAX_DEPTH:
                    inner = Gaps(dataset, self._depth + 1)
                    self._fills |= inner._fills
                    if inner.is_allocated and _is_large_enough(dataset, source):
                        return True
                break
        warn_once(
            str(own),
            f"{source.dset_name} in {named} is missing or incomplete, so the cells that it should "
            f"give to {self._dataset.name} are invalid",
        )
        return False


def _sources(dataset: Any) -> Iterator[_Source]:
    """Like h5py's `virtual_sources`, which fails if a selection is unlimited."""
    settings = dataset.id.get_create_plist()
    for i in range(settings.get_virtual_count()):
        selection = settings.get_virtual_vspace(i)
        if _is_unlimited(selection):
            axes = map(np.arange, dataset.shape)
            masks = map(_in_blocks, axes, *selection.get_regular_hyperslab())
            cells = math.prod(int(mask.sum()) for mask in masks)
        else:
            cells = selection.get_select_npoints()
        if cells:
            names = settings.get_virtual_filename(i), settings.get_virtual_dsetname(i)
            yield _Source(*names, selection, settings.get_virtual_srcspace(i), cells)


def _is_unlimited(selection: Any) -> bool:
    is_slab = selection.get_select_type() == h5py.h5s.SEL_HYPERSLABS
    parts = (
        selection.get_regular_hyperslab() if is_slab and selection.is_regular_hyperslab() else ()
    )
    return any(h5py.h5s.UNLIMITED in part for part in parts)


def _is_large_enough(dataset: Any, source: _Source) -> bool:
    selection = source.src_space
    if selection.get_select_type() != h5py.h5s.SEL_HYPERSLABS or _is_unlimited(selection):
        return bool(dataset.size >= source.cells)
    return bool(np.less(selection.get_select_bounds()[1], dataset.shape).all())


def _selected(selection: Any, where: tuple[slice, ...]) -> Iterator[Any]:
    """Yield indices of the cells at `where` that belong to an HDF5 selection."""
    if selection.get_select_type() == h5py.h5s.SEL_ALL:
        yield ...
        return
    if selection.get_select_type() != h5py.h5s.SEL_HYPERSLABS:
        return
    axes = [np.arange(part.start, part.stop) for part in where]
    if selection.is_regular_hyperslab():
        yield np.ix_(*map(_in_blocks, axes, *selection.get_regular_hyperslab()))
        return
    for first, last in selection.get_select_hyper_blocklist():
        yield np.ix_(*((a <= at) & (at <= b) for at, a, b in zip(axes, first, last, strict=False)))


def _overlaps(selection: Any, where: tuple[slice, ...]) -> bool:
    """Return whether any cell at `where` belongs to an HDF5 selection."""
    return any(cells is ... or all(map(np.size, cells)) for cells in _selected(selection, where))


def _in_blocks(at: Array, start: int, stride: int, count: int, block: int) -> Array:
    number, inside = np.divmod(at - start, stride) if count > 1 else (0, at - start)
    return np.asarray((at >= start) & (number < count) & (inside < block))
