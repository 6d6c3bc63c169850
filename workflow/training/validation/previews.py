"""Journal previews that compare a model's output with held-out particles or fields."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from workflow.data.abilities.model_abilities import (
    Draws,
    ModelAttributes,
    NamesChannels,
    PredictingLearner,
    Predicts,
    supports,
)
from workflow.data.abilities.patches import RIM, without_rim
from workflow.data.contract.cloud_columns import MOMENTA, CloudColumns
from workflow.data.protocols import Imagines
from workflow.data.recipes import Deferred
from workflow.data.types import Array, Sample
from workflow.data.windows.steps import single_step
from workflow.errors import DataError
from workflow.monitor.previews import inversion_preview, rollout_film
from workflow.monitor.previews.field_previews import EVENT, field_previews
from workflow.monitor.previews.inversion_preview import SpectrumUnits
from workflow.monitor.previews.vortex_map import vortex_map
from workflow.monitor.thumbnails import LEARNT, MISSING, momentum_thumbnails
from workflow.scoring.member_scores import Origin
from workflow.scoring.mixing import vortex_score
from workflow.scoring.score_units import EVALUATION_SAMPLES
from workflow.state.journal import Journal
from workflow.training.validation.held_out import HeldOutWindows, rotate
from workflow.training.validation.scoring import Arrays, Normalisation

log = logging.getLogger(__name__)

MIN_INTERVAL_S = 5.0
INTERVAL_SHARE = 0.15  # of the time so far, so that the number of previews grows logarithmically
MAP_SAMPLES, MAP_BYTES = 256, 2**24  # at most, in the map of vortex scores


def predicted_fields(chain: Sequence[Any], model: object) -> dict[str, Sequence[str]]:
    """Return the arrays that a model may predict as fields, with the records in each."""
    if not supports(model, Predicts):
        return {}
    target = ModelAttributes(model).declared_target
    fields: dict[str, Sequence[str]] = {} if target is None else {target: [target]}
    for stage in chain:
        if supports(stage, NamesChannels):
            fields |= dict.fromkeys(stage.makes(), stage.records)
    return fields


@dataclass(frozen=True)
class Pictures:
    """The result of a preview.

    Attributes:
        events: The fields of one journal event per picture.
        problem: Why the output, or the rest of it, cannot be shown.
        inversion: The fields of an event of `inversion_preview`.
        film: Those of an event of `rollout_film`.
    """

    events: Sequence[Mapping[str, Any]] = ()
    problem: str | None = None
    inversion: Mapping[str, Any] | None = None
    film: Mapping[str, Any] | None = None


@dataclass(frozen=True)
class FieldPreview(Deferred):
    """The argument of a learner's `predict`, which then returns `Pictures` of one sample."""

    window: str
    sample: Arrays
    normalisation: Normalisation
    history: int
    fields: Mapping[str, Sequence[str]]  # by array: its channels, or else its records
    label: str = ""
    axes: Sequence[str] = ()  # of the sample's box
    corner: Sequence[int] = ()  # see `field_previews`

    def apply(self, method: Callable[[Any], Any]) -> Pictures:
        predicted = method(self.normalisation.gather([self.sample], self.history))
        raw = single_step(self.sample, self.history)
        events: list[Mapping[str, Any]] = []
        for name in self.fields:
            if name not in predicted or name not in raw:
                continue
            try:
                output = self.normalisation.denormalise(name, predicted[name])[0]
            except (ValueError, DataError) as e:  # such as a mean and a variance per channel
                return Pictures(events, problem=f"'{name}': {e}")
            pictures = self.draw(name, without_rim(np.asarray(raw[name]), raw.get(RIM)), output)
            events += pictures.events
            if pictures.problem:
                return Pictures(events, pictures.problem)
        return Pictures(events)

    def draw(self, name: str, truth: Array, output: Array) -> Pictures:
        """Compare two fields of an array, in physical units."""
        try:
            pictures = field_previews(
                *_fill_invalid_cells(truth, output),
                records=self.fields[name],
                axes=self.axes,
                corner=self.corner,
            )
        except ValueError as e:
            return Pictures(problem=f"'{name}': {e}")
        return Pictures([{"window": self.window, "label": self.label, **one} for one in pictures])


def _fill_invalid_cells(truth: Array, output: Array) -> tuple[Array, Array]:
    """Give the invalid cells of both fields (channels, *grid) the true mean of their channel."""
    invalid = np.isnan(truth)
    if truth.shape != output.shape or not invalid.any():
        return truth, output
    grid = tuple(range(1, truth.ndim))
    mean = np.nansum(truth, grid, keepdims=True) / (~invalid).sum(grid, keepdims=True).clip(min=1)
    return np.where(invalid, mean, truth), np.where(invalid, mean, output)


@dataclass(frozen=True)
class ParticlePreview(Deferred):
    """The argument of a learner's `imagine`, which then returns `Pictures`.

    They show the phase space of one window's `samples`, and the vortex scores of the `mapped` ones.
    For a model that draws from `spectra`, they also show its `scored_column` for one sample.
    """

    window: str
    samples: Sequence[Arrays]
    normalisation: Normalisation
    history: int
    mapped: Sequence[Sample] = ()
    columns: CloudColumns = MOMENTA
    spectra: Sequence[str] = ()
    scored_column: int = 0
    labels: Sequence[str] = ()  # of the samples
    units: SpectrumUnits = field(default_factory=SpectrumUnits)

    def apply(self, method: Callable[[Any], Any]) -> Pictures:
        output = method(self.normalisation.gather(self.samples, self.history))
        if "clouds" not in output:  # see `Imagines`
            return Pictures(problem=output["way"])
        name = output["array"]
        copied = bool(output.get("copied"))  # these moments, and so the vortex score, are no result
        events = []
        try:
            events += self._vortex_maps(None if copied else method, name)
            truth = np.stack([sample[name] for sample in self.samples])
            clouds = self.normalisation.denormalise(name, output["clouds"])
            events += momentum_thumbnails(
                truth,
                clouds,
                window=self.window,
                way=output["way"],
                shapes=copied,
                columns=self.columns,
            )
            inversion = self._inversion(method, name, truth[..., self.scored_column])
        except (ValueError, LookupError, ArithmeticError) as e:  # unsupported cloud layout
            return Pictures(events, problem=str(e))
        return Pictures(events, inversion=inversion)

    def _inversion(
        self, method: Callable[[Any], Any], cloud: str, truth: Array
    ) -> dict[str, Any] | None:
        """Show the sample with the widest distribution, whatever the model makes of it."""
        spectra = [name for name in self.spectra if np.ndim(self.samples[0].get(name, 0)) == 1]
        if not spectra:
            return None
        widest = int(truth.std(axis=-1, dtype=np.float64).argmax())
        sample = self.samples[widest]
        output = method(self.normalisation.gather([sample] * inversion_preview.DRAWS, self.history))
        draws = self.normalisation.denormalise(cloud, output["clouds"])
        return inversion_preview.inversion_preview(
            {name: np.asarray(sample[name]) for name in spectra},
            truth[widest],
            draws[..., self.scored_column],
            column=self.columns.label(self.scored_column),
            label=self.labels[widest],
            units=self.units,
        )

    def _vortex_maps(self, method: Callable[[Any], Any] | None, name: str) -> list[Any]:
        if not self.mapped:
            return []
        truth = [vortex_score(np.asarray(sample.arrays[name])) for sample in self.mapped]
        if method is None:
            return vortex_map(self.mapped, truth, truth).thumbnails("")[:1]
        model = []
        for first in range(0, len(self.mapped), EVALUATION_SAMPLES):
            part = [sample.arrays for sample in self.mapped[first : first + EVALUATION_SAMPLES]]
            output = method(self.normalisation.gather(part, self.history))
            model += [
                vortex_score(c) for c in self.normalisation.denormalise(name, output["clouds"])
            ]
        return vortex_map(self.mapped, truth, model).thumbnails(output["way"])


def _mapped_samples(samples: Sequence[Sample]) -> Sequence[Sample]:
    sample_bytes = sum(array.nbytes for array in samples[0].arrays.values())
    return rotate(samples, min(MAP_SAMPLES, MAP_BYTES // max(1, sample_bytes)) or 1, 0)


class Previews:
    """Decides when to preview, and journals the pictures.

    Attributes:
        method: The learner method to call, or "" if there are no previews.
        channels: Returns the names of an array's channels, if they are known.
        columns: Returns those of the model's clouds.
        spectrum_units: Returns those of its spectra.
    """

    def __init__(
        self,
        learner: object,
        *,
        model: object,
        fields: Mapping[str, Sequence[str]],
        journal: Journal,
    ) -> None:
        self._attributes = ModelAttributes(model)
        self._has_clouds = self._attributes.declared_cloud is not None
        self._spectra = self._attributes.spectra if supports(model, Draws) else None
        self._fields = fields
        self._journal = journal
        self._began_at = self._due_at = time.monotonic()
        self.channels: Callable[[str], Sequence[str]] = lambda array: ()
        self.columns: Callable[[], CloudColumns] = lambda: MOMENTA
        self.spectrum_units: Callable[[], SpectrumUnits] = SpectrumUnits
        self.method = ""
        if fields and supports(learner, PredictingLearner):
            self.method = "predict"
        elif not fields and supports(learner, Imagines):
            self.method = "imagine"

    def due(self) -> bool:
        """Return whether it is time for another preview."""
        return bool(self.method) and time.monotonic() >= self._due_at

    def request(self, windows: HeldOutWindows, normalisation: Normalisation) -> Deferred:
        """Return the argument for `method`, from the newest window."""
        now = time.monotonic()
        self._due_at = now + max(MIN_INTERVAL_S, INTERVAL_SHARE * (now - self._began_at))
        window = windows.newest()
        chosen = window.select(EVALUATION_SAMPLES)
        samples = [sample.arrays for sample in chosen]
        if not self._fields:
            columns = self.columns()
            has_flow = self._has_clouds and columns.are_momenta
            mapped = _mapped_samples(windows.samples()) if has_flow else ()
            return ParticlePreview(
                window.name,
                samples,
                normalisation,
                windows.history,
                mapped,
                columns,
                spectra=self._spectra or (),
                scored_column=self._attributes.scored_column,
                labels=[str(Origin.of(sample)) for sample in chosen],
                units=self.spectrum_units() if self._spectra else SpectrumUnits(),
            )
        latest = max(chosen, key=lambda sample: sample.iteration)
        label = ("a random patch, " if RIM in latest.arrays else "") + str(Origin.of(latest))
        return FieldPreview(
            window.name,
            latest.arrays,
            normalisation,
            windows.history,
            {name: self.channels(name) or records for name, records in self._fields.items()},
            label,
            latest.box.axes,
        )

    def record(self, step: int, pictures: Pictures) -> None:
        """Journal the result of a request."""
        for fields in pictures.events:
            self._journal.write(EVENT if self._fields else LEARNT, step=step, **fields)
        if pictures.inversion is not None:
            self._journal.write(inversion_preview.EVENT, step=step, **pictures.inversion)
        if pictures.film is not None:
            self._journal.write(rollout_film.EVENT, step=step, **pictures.film)
        if pictures.problem is None:
            return
        if self._fields:
            log.warning("The live page will not show predictions of %s", pictures.problem)
            self.method = ""
        else:
            self._journal.write(MISSING, value="model", why=pictures.problem)
