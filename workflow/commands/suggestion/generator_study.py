"""Make a parameter study of a Python generator, for `billow init --from module:function`.

The generator runs for a few outputs at its defaults and at both ends of the ranges. These outputs
are the sample from which the rest of the config follows, as for any file.
"""

from __future__ import annotations

import atexit
import inspect
import math
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from workflow.commands.suggestion.generator_traits import is_read_later, is_state_vector, sets_start
from workflow.commands.suggestion.inventory import Inventory, take_inventory
from workflow.data import plugins
from workflow.data.types import Array, Member, StreamState
from workflow.data.windows.steps import AFTER, BEFORE
from workflow.errors import BillowError, ConfigError, DataError
from workflow.ingest.ensemble.design import MemberSpec
from workflow.ingest.ensemble.feeds import Output
from workflow.ingest.ensemble.multiplexer import Published
from workflow.ingest.ensemble.producer_feed import ProducerFeed
from workflow.streams.generator import HAS_GRID, is_generator
from workflow.streams.layout_inference.text import flow
from workflow.streams.openpmd.schema import MESHES, Layout
from workflow.system.processes import STDERR, STDOUT

FUNCTION = re.compile(r"[\w./-]+:[\w.]+")
# Arguments that belong to the method or to the output, and not to the physics.
NUMERICAL = re.compile(
    r"(.*_)?(d[txyz]|h|cfl|courant|tol(erance)?|[ar]tol|eps(ilon)?|interval|every|duration|"
    r"step(size)?|timestep|l[xyz]?|length|size|t|t_?(max|end|final|stop|out)|time|spacing)(_.*)?",
    re.I,
)
SPREADS = (0.25, 0.05, 0.0)  # around a default; the next one is tried if a simulation fails
GUESSES = (1.0, 0.1, 0.01)  # for an argument without a default, in the same way
MEMBERS, MORE_MEMBERS = 24, 64
MOST_OUTPUTS = 40  # of each simulation in the sample
FEWEST_OUTPUTS = 6  # the same, however large they are
MOST_BYTES = 2**27  # of each simulation


@dataclass(frozen=True, kw_only=True)
class Study:
    """A generator, and what its ensemble varies.

    Attributes:
        use: Its import path.
        centres: The middle of each range.
        guessed: The parameters that have no default.
        fixed: Its other numeric arguments, which keep their defaults.
        is_seeded: Whether it takes a seed.
        spread: The half-width of the ranges, relative to their middles.
        has_grid: Whether its arrays are fields, and not vectors of quantities.
    """

    use: str
    centres: Mapping[str, float] = field(default_factory=dict)
    guessed: tuple[str, ...] = ()
    fixed: tuple[str, ...] = ()
    is_seeded: bool = False
    spread: float = 0.0
    has_grid: bool = True

    @property
    def producer(self) -> dict[str, object]:
        return {"use": self.use} | ({} if self.has_grid else {HAS_GRID: False})

    @property
    def is_ensemble(self) -> bool:
        return bool(self.is_seeded or (self.centres and self.spread))

    def at(self, side: int) -> dict[str, float]:
        """Return the parameters at the low end (-1), the middle (0) or the high end (1)."""
        return {
            name: float(f"{centre + side * self.spread * abs(centre):.6g}")
            for name, centre in self.centres.items()
        }

    def section(self, members: int) -> str:
        """Return the `source` section of the config."""
        producer = self.producer | ({} if self.spread else dict(self.centres))
        lines = ["source:", f"  producer: {flow(producer)}"]
        if not self.has_grid:
            lines.append("  # Check: its vectors list quantities. For cells, use --axes x.")
        if self.fixed:
            lines.append(f"  # These arguments keep their defaults: {', '.join(self.fixed)}.")
        if self.is_ensemble:
            lines += ["  ensemble:", f"    members: {members}             # simulations"]
        if self.centres and self.spread:
            lines.append("    parameters:")
            low, high = self.at(-1), self.at(1)
            for name in self.centres:
                ends = flow({"min": low[name], "max": high[name]})
                why = "a guess" if name in self.guessed else "around its default"
                lines.append(f"      {name}: {ends}   # Check: {why}")
        return "".join(f"{line}\n" for line in lines)

    def warnings(self) -> list[str]:
        found = [f"Check: {name} has no default, so its value is a guess." for name in self.guessed]
        if self.centres and not self.spread:
            found.append("Check: no argument is varied, as a small change made the generator fail.")
        return found


@dataclass
class _Sample:
    """What is kept of the outputs of a study.

    Attributes:
        first: The arrays of the very first one.
        peaks: The largest magnitudes of each array that is a vector.
        has_ended: Whether the simulations ended within the sample.
    """

    first: Mapping[str, Array] = field(default_factory=dict)
    peaks: dict[str, Array] = field(default_factory=dict)
    has_ended: bool = True

    def add(self, output: Output) -> None:
        arrays = _arrays_of(output)
        self.first = self.first or arrays
        for name, values in arrays.items():
            if MESHES in name and values.ndim == 1:
                self.peaks[name] = np.fmax(self.peaks.get(name, 0), abs(values))

    def has_only_vectors(self) -> bool:
        """Return whether all arrays list quantities, and some list several."""
        vectors = [peaks for peaks in self.peaks.values() if len(peaks) > 1]
        is_complete = self.peaks.keys() == self.first.keys()
        return bool(vectors) and is_complete and any(map(is_state_vector, vectors))


def names_function(source: Path) -> bool:
    """Return whether the argument of `--from` is `module:function` instead of a file."""
    return bool(FUNCTION.fullmatch(str(source))) and not source.exists()


@contextmanager
def sampled(
    use: str, prescribed: Collection[str] = (), has_grid: bool | None = None
) -> Iterator[Inventory]:
    """Run a generator, and yield the inventory of its sample. `has_grid` is inferred by default.

    Raises:
        ConfigError: It is no generator, or it fails.
    """
    with tempfile.TemporaryDirectory(prefix="billow-init-") as folder:
        file = Path(folder, "sample.bp5")
        with _printing_to_stderr():
            study = replace(
                _study_of(plugins.with_module_name(use)), has_grid=has_grid is not False
            )
            study, sample = _first_that_works(study, file)
            if has_grid is None and sample.has_only_vectors():
                study, sample = _first_that_works(replace(study, has_grid=False), file)
            initial = [name for name in study.centres if _is_initial(study, name, sample)]
        found = take_inventory(file, prescribed=prescribed)
        found.declared, found.initial = study.centres.keys() - {*initial}, initial
        found.recording = replace(found.recording, finished=sample.has_ended)
        found.title = study.use
        found.section, found.larger_section = map(study.section, (MEMBERS, MORE_MEMBERS))
        found.warnings = study.warnings()
        yield found


@contextmanager
def _printing_to_stderr() -> Iterator[None]:
    """Keep standard output for the config, also against compiled code and child processes."""
    original = os.dup(STDOUT)
    os.dup2(STDERR, STDOUT)
    try:
        with redirect_stdout(sys.stderr):
            yield
    finally:
        os.dup2(original, STDOUT)
        os.close(original)
        atexit.register(_divert_output)


def _divert_output() -> None:
    """C and Fortran empty their buffers only after Python has ended."""
    sys.stdout.flush()
    os.dup2(STDERR, STDOUT)


def _study_of(use: str) -> Study:
    function = plugins.load(use, "--from")
    if not is_generator({"use": use}):
        raise ConfigError(f"--from: '{use}' must be a function that yields a dict for each output.")
    centres, guessed, fixed = {}, [], []
    known = plugins.parameters_of(function) or {}
    for name, one in known.items():
        if name == "seed" or one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            continue
        if one.default is one.empty:
            if one.annotation not in (one.empty, float, "float") or NUMERICAL.fullmatch(name):
                raise ConfigError(f"--from: give the argument '{name}' of '{use}' a default.")
            guessed.append(name)
        elif _is_physical(one):
            centres[name] = float(one.default)
        elif type(one.default) in (int, float):
            fixed.append(name)
    return Study(
        use=use, centres=centres, guessed=(*guessed,), fixed=(*fixed,), is_seeded="seed" in known
    )


def _is_physical(argument: inspect.Parameter) -> bool:
    """Whole numbers are mostly counts, unless they are annotated as floats."""
    default = argument.default
    is_real = isinstance(default, float) or (
        type(default) is int and argument.annotation in (float, "float")
    )
    return is_real and 0 < abs(default) < math.inf and not NUMERICAL.fullmatch(argument.name)


def _first_that_works(study: Study, file: Path) -> tuple[Study, _Sample]:
    """Write the sample of the widest ranges that the generator withstands."""
    errors = []
    for spread in SPREADS if study.centres or study.guessed else SPREADS[-1:]:
        for guess in GUESSES if study.guessed else GUESSES[:1]:
            centres = {**study.centres, **dict.fromkeys(study.guessed, guess)}
            tried = replace(study, centres=centres, spread=spread)
            try:
                return tried, _write_sample(tried, file)
            except BillowError as e:
                errors.append(e)
    advice = f" Give {', '.join(study.guessed)} a default." if study.guessed else ""
    raise ConfigError(f"--from: '{study.use}' failed: {str(errors[-1]).rstrip('.')}.{advice}")


def _is_initial(study: Study, name: str, sample: _Sample) -> bool:
    """Return whether an argument only sets the state, which would mislead a model that got it."""
    if not study.spread or is_read_later(plugins.load(study.use, "--from"), name):
        return False
    value = study.at(1)[name]
    spec = MemberSpec(index=0, parameters=study.at(0) | {name: value}, seed=1, held_out=False)
    with suppress(BillowError), closing(ProducerFeed(study.producer, spec)) as feed:
        changed = _arrays_of(next(_first_outputs(feed)))
        is_table = all(any(f"/{half}/" in key for key in changed) for half in (BEFORE, AFTER))
        start = {key: one for key, one in sample.first.items() if f"/{AFTER}/" not in key}
        return sets_start(start, changed, value, is_table=is_table)
    return False


def _arrays_of(output: Output) -> dict[str, Array]:
    variables = output.content.variables.items()
    return {name: block for name, array in variables for _, block in array.blocks[:1]}


def _write_sample(study: Study, file: Path) -> _Sample:
    from workflow.streams.writers.adios import AdiosWriter  # loads ADIOS2

    shutil.rmtree(file, ignore_errors=True)
    number, sample = 0, _Sample()
    with AdiosWriter("BP5", file, None, parameters={}, encoding="variable_based") as writer:
        for index, side in enumerate((0, -1, 1) if study.is_ensemble else (0,)):
            parameters = study.at(side)
            spec = MemberSpec(index=index, parameters=parameters, seed=index + 1, held_out=False)
            with closing(ProducerFeed(study.producer, spec)) as feed:
                for position, output in enumerate(_first_outputs(feed)):
                    sample.add(output)
                    layout = output.content
                    if study.is_ensemble:
                        layout = _labelled(output, number, spec, position)
                    writer.put_layout(layout)
                    number += 1
                sample.has_ended &= feed.state() is StreamState.ENDED
    return sample


def _first_outputs(feed: ProducerFeed) -> Iterator[Output]:
    """Yield some outputs. Raise DataError if the simulation blows up."""
    size_bytes = 0
    for count in range(1, MOST_OUTPUTS + 1):
        if (output := feed.poll()) is None:
            return
        blocks = [block for array in output.content.variables.values() for _, block in array.blocks]
        size_bytes += sum(block.nbytes for block in blocks)
        if any(map(_has_blown_up, blocks)):
            raise DataError(f"its output {count} has infinite values, or only NaN")
        yield output
        if count >= FEWEST_OUTPUTS and size_bytes > MOST_BYTES:
            return


def _has_blown_up(values: Array) -> bool:
    """Some NaN may mark land."""
    return bool(values.size and (np.isinf(values).any() or np.isnan(values).all()))


def _labelled(output: Output, number: int, spec: MemberSpec, position: int) -> Layout:
    member = Member(index=spec.index, step=position, held_out=False, iteration=output.iteration)
    parameters = {**spec.numbers, **output.parameters}
    return Published(
        output=output, number=number, position=position, member=member, parameters=parameters
    ).layout()
