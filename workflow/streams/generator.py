"""Producers from the config: plug-ins, and functions that yield dicts of arrays."""

from __future__ import annotations

import inspect
from collections.abc import Generator, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from workflow.data import plugins
from workflow.data.arrays.foreign import on_host
from workflow.data.protocols import Producer
from workflow.data.types import Frame, Hosting, Series
from workflow.errors import ConfigError, DataError
from workflow.streams.array_frames import FrameBuilder
from workflow.streams.openpmd.labels import check_parameters
from workflow.streams.openpmd.layout import GENERATOR
from workflow.streams.openpmd.schema import off_grid_shape, record_of
from workflow.system.global_state import GlobalState

WHERE = "source.producer"
HAS_GRID = "has_grid"  # a key of the producer that is no argument of its function
GEOMETRY = ("spacing", "origin", "units")  # keys of an output that hold for the whole simulation


def is_generator(spec: Mapping[str, Any] | None) -> bool:
    """Return whether `source.producer` names a function instead of a plug-in."""
    use = None if spec is None else spec.get("use")
    target = plugins.load(use, f"{WHERE}.use") if isinstance(use, str) else None
    return callable(target) and not hasattr(target, "iterations") and not isinstance(target, type)


def build_producer(spec: Mapping[str, Any]) -> Producer:
    """Return the producer that `source.producer` names, or raise ConfigError."""
    if is_generator(spec):
        call = plugins.Call.of({key: v for key, v in spec.items() if key != HAS_GRID}, WHERE)
        return GeneratorProducer(call, has_grid=bool(spec.get(HAS_GRID, True)))
    producer: Producer = plugins.build(spec, WHERE)
    plugins.check_protocol(producer, Producer, WHERE)
    return producer


class GeneratorProducer:
    """Runs a function that yields one dict per output; see docs/your-simulation.md.

    The records and the grid are known only once `iterations` has given the first output.

    Attributes:
        state: The global state of the function, if the caller provides it. The caller can then keep
            it active for several outputs.
    """

    def __init__(self, function: plugins.Call, *, has_grid: bool = True) -> None:
        self._has_grid = has_grid
        self._function = function
        self._series: Series | None = None
        self._builder = FrameBuilder()
        self.state: GlobalState | None = None
        known = plugins.parameters_of(function.target) or {}
        self._seeded = "seed" in known and "seed" not in function.arguments
        required = (
            name
            for name, parameter in known.items()
            if parameter.default is parameter.empty
            and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        )
        if missing := [name for name in required if name not in (*function.arguments, "seed")]:
            raise ConfigError(
                f"{WHERE}: '{function.use}' needs {', '.join(missing)}. Give each as a key beside "
                "'use', or as a parameter of the ensemble."
            )

    def offers(self) -> tuple[str, ...]:
        series = self.series()
        return tuple(sorted({record_of(name, series.meshes) for name in series.units}))

    def series(self) -> Series:
        assert self._series is not None, "the generator has not given an output yet"
        return self._series

    def boxes(self) -> int:
        return 1

    def iterations(self, seed: int, *, hosting: Hosting) -> Generator[tuple[Frame, ...]]:
        self._series, geometry, after = None, dict[str, Any](), None
        state, outputs, timed = self.state or GlobalState(seed), self._outputs(seed), False
        try:
            while True:
                with state.active():
                    output = next(outputs, None)
                if output is None:
                    break
                if timed and output.get("time") is None:
                    raise DataError(
                        f"The output of '{self._function.use}' after step {after} lacks 'time', "
                        "which earlier ones have. Yield it with each."
                    )
                timed = output.get("time") is not None
                series, frame = self._frame(output, geometry, after)
                self._series, after = self._series or series, frame.iteration
                if series is not self._series:
                    self._check_like_first(series, frame)
                yield (replace(frame, units=series.units),)
        finally:
            with state.active():
                outputs.close()
        if after is None:
            raise DataError(f"'{self._function.use}' ended without yielding an output.")

    def _outputs(self, seed: int) -> Generator[dict[str, Any]]:
        use, outputs = self._function.use, self._function(**{"seed": seed} if self._seeded else {})
        if isinstance(outputs, Mapping) or not isinstance(outputs, Iterable):
            raise DataError(
                f"'{use}' returned {type(outputs).__name__}. It must yield one dict per output, "
                "as in `yield {'u': u}`."
            )
        try:
            for output in outputs:
                if not isinstance(output, Mapping):
                    raise DataError(
                        f"'{use}' yielded {type(output).__name__}. Yield a dict of arrays by "
                        "name, as in `yield {'u': u}`."
                    )
                yield dict(output)
        except TypeError as e:
            self._function.note_arguments(e)
            raise
        finally:
            if inspect.isgenerator(outputs):
                outputs.close()

    def _frame(
        self, output: dict[str, Any], geometry: dict[str, Any], after: int | None
    ) -> tuple[Series, Frame]:
        """Describe an output. The first one fills `geometry`."""
        given = {key: output.pop(key) for key in (*GEOMETRY, "dt") if key in output}
        if after is None:
            geometry |= given
            has_grid = self._has_grid and not all(map(_is_number, output.values()))
            settings = geometry if has_grid else geometry | {"spacing": ()}
            self._builder = FrameBuilder(**settings, software=GENERATOR)
        for key, value in given.items():
            same = key in geometry and np.array_equal(value, geometry[key])
            if not same and (key != "dt" or "time" not in output):
                advice = "Also yield 'time'." if key == "dt" else "It must not change."
                raise DataError(f"'{key}' differs from that of the first output. {advice}")
        step = output.pop("step", 0 if after is None else after + 1)
        time, particles = output.pop("time", None), output.pop("particles", None)
        names = [name for name in output if self._builder.has_grid and _is_number(output[name])]
        numbers = {name: output.pop(name) for name in names}
        return self._builder.build(
            step,
            output,
            time=None if time is None else _real("time", time),
            particles=particles,
            parameters=check_parameters({name: _real(name, v) for name, v in numbers.items()}),
            after=after,
        )

    def _check_like_first(self, series: Series, frame: Frame) -> None:
        first, where = self.series(), f"Step {frame.iteration} of '{self._function.use}'"
        if new := series.units.keys() - first.units.keys():
            raise DataError(
                f"{where} has '{min(new)}', which the first output lacks. Yield it there too."
            )
        for record in series.meshes:
            if off_grid_shape(series, record) != off_grid_shape(first, record):
                raise DataError(f"{where} has '{record}' in another shape than the first output.")
        if series.grid.shape and series.grid.shape != first.grid.shape:
            raise DataError(
                f"{where} has the grid {series.grid.shape[::-1]}, but the first output has "
                f"{first.grid.shape[::-1]}."
            )


def _real(name: str, value: Any) -> float:
    if "complex" not in str(getattr(value, "dtype", "")):  # `float` would drop the imaginary part
        with suppress(TypeError, ValueError, RuntimeError):
            return float(on_host(value))
    raise DataError(f"'{name}' must be one real number, got {value!r}.")


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) or getattr(value, "shape", None) == ()
