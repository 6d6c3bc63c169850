"""`billow.Writer`: publish a simulation's NumPy arrays as openPMD."""

from __future__ import annotations

import json
import logging
import math
import os
import signal
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from workflow.errors import ConfigError, DataError, StreamError
from workflow.streams.openpmd.labels import check_parameters
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import AXES, MESHES, OFF_GRID, PATCHES, Layout, stored_type
from workflow.streams.openpmd.units import as_unit
from workflow.streams.proxy_writer import ProxyWriter
from workflow.types import CHARGE, LENGTH, MASS, MOMENTUM, Array, Box, Frame, Grid, Series, Unit

if TYPE_CHECKING:
    from workflow.streams.adios.writer import AdiosWriter

log = logging.getLogger(__name__)

# Environment variables that an ensemble sets for its members.
OUTPUT = "BILLOW_OUTPUT"
PARAMETERS = "BILLOW_PARAMETERS"
ENGINE_PARAMETERS = "BILLOW_ENGINE_PARAMETERS"

ENGINES = {".sst": "SST", ".bp5": "BP5", ".bp": "BP5"}
PARTICLE_UNITS = {
    "position": Unit(si=1.0, dimension=LENGTH),
    "positionOffset": Unit(si=1.0, dimension=LENGTH),
    "momentum": Unit(si=1.0, dimension=MOMENTUM, weighting_power=1.0),
    "mass": Unit(si=1.0, dimension=MASS, weighting_power=1.0),
    "charge": Unit(si=1.0, dimension=CHARGE, weighting_power=1.0),
    "weighting": Unit(si=1.0, macro_weighted=True, weighting_power=1.0),
}


class Writer:
    """Sends a simulation's arrays to a run, or saves them for one.

        with billow.Writer("heat.sst") as writer:
            writer.write(step, {"u": u})

    A stream blocks until a run connects, and whenever the run falls behind. If the block raises
    an exception, the run receives the earlier steps and then reports a lost simulation. Only the
    calling thread is blocked, so the run can be in another thread of the same process.

    Args:
        path: A live stream (.sst) or a file (.bp5), which is replaced if it exists. A member of an
            ensemble can omit it.
        spacing: Cell size [m]: one number, or one per axis in the order of the arrays' axes.
        origin: Lower corner of the grid [m], in the same form.
        dt: Time per step [s].
        units: By record, such as "u" or "e/momentum": SI symbols ("m/s"), a factor that converts
            to SI, or a `Unit`.
        parameters: Numbers that describe the simulation, available as `Frame.parameters`.
        wait: If the run disconnects, wait for it to be resumed. If False, steps are discarded
            meanwhile.
        engine_parameters: ADIOS2 parameters, such as {"NetworkInterface": "ib0"}. By default a
            stream is reachable only from this machine.

    Attributes:
        parameters: The given parameters, overridden in an ensemble by those of this member.

    Raises:
        ConfigError: An argument is invalid.
        StreamError: The path cannot be written, or another writer uses the stream or file.
    """

    def __init__(
        self,
        path: str | os.PathLike[str] | None = None,
        *,
        spacing: float | Sequence[float] = 1.0,
        origin: float | Sequence[float] = 0.0,
        dt: float = 1.0,
        units: Mapping[str, Unit | str | float] | None = None,
        parameters: Mapping[str, float] | None = None,
        wait: bool = True,
        engine_parameters: Mapping[str, str] | None = None,
    ) -> None:
        if path is None and OUTPUT not in os.environ:
            raise ConfigError("Outside an ensemble, Writer needs a path, such as 'heat.sst'.")
        place = Path(os.environ[OUTPUT] if path is None else path).expanduser().absolute()
        if place.suffix not in ENGINES or "%" in place.name:
            raise ConfigError(f"Writer needs one .sst stream or .bp5 file, got '{place.name}'.")
        self._spacing = _numbers("spacing", spacing, above=0.0)
        self._origin = _numbers("origin", origin)
        self._dt = float(_numbers("dt", [dt], above=0.0)[0])
        self._units = {name: as_unit(unit) for name, unit in (units or {}).items()}
        self.parameters: dict[str, Any] = dict(check_parameters(parameters or {}))
        self.parameters |= json.loads(os.environ.get(PARAMETERS, "{}"))
        self._live = place.suffix == ".sst"
        inherited = json.loads(os.environ.get(ENGINE_PARAMETERS, "{}")) if self._live else {}
        self._last: Layout | None = None
        self._closed = False
        self._writer = _open(place, {**inherited, **(engine_parameters or {})}, wait=wait)

    def write(
        self,
        step: int,
        fields: Mapping[str, Any] | None = None,
        *,
        time: float | None = None,
        particles: Mapping[str, Mapping[str, Any]] | None = None,
        parameters: Mapping[str, float] | None = None,
    ) -> None:
        """Write one step. The arrays may be modified as soon as this returns.

        Args:
            step: The step number, greater than the previous one.
            fields: Arrays on one grid, of shape (x,), (y, x) or (z, y, x). A vector field is a
                dict or tuple of components. An array (components, *grid) also works if another
                field or `spacing` shows how many axes the grid has.
            time: Simulation time [s]; by default `step * dt`.
            particles: Records by species, such as {"e": {"position": x, "mass": m}}. A record has
                shape (n,) or (n, components), or is a dict of components or a number.
            parameters: Additional or changed parameters for this step.

        Raises:
            DataError: The arguments are invalid. Nothing was written, and writing can continue.
            StreamError: The writer is closed, or writing failed.
        """
        if self._closed:
            raise StreamError("The writer is closed. Call write() inside the 'with' block.")
        if not isinstance(step, int | np.integer) or not 0 <= step < 2**32:
            raise DataError(f"step must be an integer from 0 to 2^32 - 1, got {step!r}.")
        if self._last is not None and step <= self._last.iteration:
            raise DataError(
                f"Steps must increase, but {step} follows {self._last.iteration}. Write all arrays "
                "of a step in one call."
            )
        meshes = _meshes(fields, len(self._spacing) if self._spacing.ndim else None)
        records = _particles(particles)
        if not meshes and not records:
            raise DataError(f"Step {step} has neither fields nor particles.")
        series, box = self._describe(meshes, records)
        numbers = {n: v for n, v in self.parameters.items() if not isinstance(v, str)}
        frame = Frame(
            stream="",
            iteration=int(step),
            time_s=check_parameters({"time": step * self._dt if time is None else time})["time"],
            dt_s=self._dt,
            box=box,
            arrays=meshes | records,
            parameters={**numbers, **(parameters or {})},
        )
        layout = build_layout(series, [frame], "variable_based", last=self._last)
        self._writer.put_layout(_without_patches(layout))
        self._writer.missed()  # empties a list that would grow while no run is connected
        self._last = replace(layout, variables={})

    def _describe(
        self, meshes: Mapping[str, Array], records: Mapping[str, Array]
    ) -> tuple[Series, Box]:
        names = frozenset(name.split("/")[0] for name in meshes)
        if both := names & {name.split("/")[0] for name in records}:
            raise DataError(f"'{min(both)}' is both a field and a species. Rename one of them.")
        if reserved := names.intersection(OFF_GRID):
            raise DataError(f"The field name '{min(reserved)}' is reserved for radiation data.")
        shape = next((array.shape for array in meshes.values()), ())
        if shape and self._origin.shape not in ((), (len(shape),)):
            raise DataError(f"origin has {self._origin.size} values, but the grid is {shape}.")
        spacing, origin = (np.resize(v, len(shape)) for v in (self._spacing, self._origin))
        units = dict.fromkeys(meshes, Unit(si=1.0))
        units |= {n: PARTICLE_UNITS.get(n.split("/")[1], Unit(si=1.0)) for n in records}
        known = {*units, *(name.rpartition("/")[0] for name in units)}
        if self._last is None and (unused := sorted(self._units.keys() - known)):
            log.warning("Writer has units for %s, which the first step lacks.", ", ".join(unused))
        for name, usual in units.items():
            given = self._units.get(name) or self._units.get(name.rpartition("/")[0], usual)
            if given == Unit(si=given.si, dimension=given.dimension):  # keep the usual weighting
                dimension = given.dimension if any(given.dimension) else usual.dimension
                given = replace(usual, si=given.si, dimension=dimension)
            units[name] = given
        series = Series(
            grid=Grid(shape=shape[::-1], spacing_m=tuple(spacing[::-1].tolist())),
            dt_s=self._dt,
            software="billow.Writer",
            units=units,
            meshes=names,
            attributes={f"{MESHES}{name}/gridGlobalOffset": origin for name in names},
        )
        corner = np.rint(origin / spacing).astype(int)[::-1]
        return series, Box(index=0, offset=tuple(corner.tolist()), extent=shape[::-1])

    def close(self) -> None:
        """Mark the simulation as complete, once the run has received all steps."""
        self._closed = True
        self._writer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None or (isinstance(error, SystemExit) and not error.code):
            self.close()
        elif not self._closed:
            self._closed = True
            with suppress(StreamError, OSError):  # the simulation's own error matters more
                if self._live and not isinstance(error, KeyboardInterrupt):
                    self._writer.break_off()
                self._writer.abandon()


def _open(place: Path, parameters: Mapping[str, str], *, wait: bool) -> AdiosWriter | ProxyWriter:
    """Open a file or stream. A stream gets a helper process if its reader may be in this one."""
    engine = ENGINES[place.suffix]
    # A writer that needs no reader to open can be followed by a thread that reads.
    opens_at_once = str(parameters.get("RendezvousReaderCount")) == "0"
    threads = threading.current_thread() is not threading.main_thread()
    if engine == "SST" and (threads or threading.active_count() > 1 or opens_at_once):
        return ProxyWriter(
            place, parameters=parameters, encoding="variable_based", waits_for_reader=wait
        )
    from workflow.streams.adios.writer import AdiosWriter  # loads ADIOS2

    with _interruptible():
        return AdiosWriter(
            engine,
            place,
            None,
            parameters=parameters,
            encoding="variable_based",
            waits_for_reader=wait,
        )


@contextmanager
def _interruptible() -> Iterator[None]:
    """Let Ctrl-C end the process while ADIOS2 waits for a reader and Python handlers cannot run."""
    usual = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if not usual or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _numbers(name: str, given: Any, *, above: float = -math.inf) -> Array:
    with suppress(TypeError, ValueError):
        values = np.array(given, float)
        valid = np.isfinite(values) & (values > above)
        if values.ndim < 2 and 1 <= values.size <= len(AXES) and valid.all():
            return values
    kind = "finite" if above else "positive"
    raise ConfigError(f"Writer: {name} must be {kind}, for at most three axes; got {given!r}.")


def _flatten(given: Any, what: str, prefix: str = "") -> dict[str, Array]:
    """Return the arrays in nested dicts and sequences of components, by path."""
    if not isinstance(given, Mapping):
        raise DataError(f"{what} must be a dict of arrays by name, got {type(given).__name__}.")
    arrays: dict[str, Array] = {}
    for key, value in given.items():
        if not isinstance(key, str) or not all(key.split("/")) or not key.isprintable():
            raise DataError(f"{what}: {key!r} is not a valid name.")
        name = prefix + key
        if isinstance(value, tuple) and value and all(np.ndim(part) for part in value):
            value = _components(value)
        if isinstance(value, Mapping):
            arrays |= _flatten(value, what, f"{name}/")
            continue
        if np.ma.is_masked(value):
            raise DataError(f"'{name}' has masked values. Replace them with filled().")
        try:
            array = np.asarray(value)
        except (TypeError, ValueError, RuntimeError) as e:
            raise DataError(f"'{name}' cannot be converted to a NumPy array: {e}") from e
        arrays[name] = array.astype(stored_type(array.dtype, name), copy=False)
    if both := arrays.keys() & {name.rpartition("/")[0] for name in arrays}:
        raise DataError(f"'{min(both)}' is given both as an array and by components.")
    return arrays


def _components(parts: Any, prefix: str = "") -> dict[str, Any]:
    """Name components x, y, z, or by numbers that sort in order if there are more."""
    count = len(parts)
    names = AXES if count <= len(AXES) else [str(i).zfill(len(str(count))) for i in range(count)]
    return {prefix + name: part for name, part in zip(names, parts, strict=False)}


def _meshes(fields: Any, axes: int | None) -> dict[str, Array]:
    given = _flatten({} if fields is None else fields, "fields")
    for name, array in given.items():
        if not array.ndim or not array.size:
            raise DataError(f"Field '{name}' has shape {array.shape}. Pass numbers as parameters.")
        if name.count("/") > 1:
            raise DataError(f"Field '{name}' is nested too deeply. Use 'field/component'.")
    axes = axes or min([len(AXES), *(array.ndim for array in given.values())])
    meshes: dict[str, Array] = {}
    for name, array in given.items():
        stacked = array.ndim == axes + 1 and "/" not in name
        if stacked and len(array) > len(AXES) and len(array) >= min(array.shape[1:]):
            stacked = False  # more likely a grid axis than components
        meshes |= _components(array, f"{name}/") if stacked else {name: array}
    shapes = {array.shape for array in meshes.values()}
    if len(shapes) > 1 or any(len(shape) != axes for shape in shapes):
        found = ", ".join(f"{name} {array.shape}" for name, array in given.items())
        raise DataError(
            f"All fields must share one {axes}-D grid, got {found}. Give a vector field as a tuple "
            "of components, and one spacing per axis."
        )
    return meshes


def _particles(particles: Any) -> dict[str, Array]:
    records: dict[str, Array] = {}
    for name, array in _flatten({} if particles is None else particles, "particles").items():
        depth = name.count("/")
        if depth == 1 and name.endswith(("/position", "/momentum")) and array.ndim == 1:
            records[f"{name}/x"] = array
        elif depth == 1 and array.ndim == 2 and 0 < array.shape[1] <= len(AXES):
            records |= _components(array.T, f"{name}/")
        elif depth in (1, 2) and array.ndim < 2:
            records[name] = array
        else:
            raise DataError(
                "particles must be {species: {record: array}} with shapes (n,) or (n, up to 3), "
                f"got '{name}' of shape {array.shape}."
            )
    for name in [name for name in records if name.split("/")[1] == "position"]:
        records.setdefault(name.replace("/position", "/positionOffset"), np.zeros((), np.float32))
    counts = {name.split("/")[0]: len(array) for name, array in records.items() if array.ndim}
    return {
        name: array if array.ndim else np.broadcast_to(array, counts.get(name.split("/")[0], 1))
        for name, array in records.items()
    }


def _without_patches(layout: Layout) -> Layout:
    """Remove the particle patches, which would claim that all particles lie on the grid."""
    return replace(
        layout,
        variables={n: v for n, v in layout.variables.items() if f"/{PATCHES}" not in n},
        attributes={n: v for n, v in layout.attributes.items() if f"/{PATCHES}" not in n},
        groups={n for n in layout.groups if f"/{PATCHES}" not in n},
        said=None,
    )
