"""Apply the transforms of `replay.augment` to a sample each time that it is drawn."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from transforms.fields import Patch
from transforms.patches import ACTIVE_SHARE, WALL_SHARE, DomainPatch
from transforms.tables import Rows
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import context_of, without_context
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.abilities.patches import PLACE, RIM, place_array, placed_box
from workflow.data.abilities.transform_abilities import KeepsReferences, RedrawsEvenly, supports
from workflow.data.arrays import stored
from workflow.data.protocols import Normaliser, Transform
from workflow.data.recipes import RawSamples
from workflow.data.types import Array, Box, Frame, Sample
from workflow.data.windows.steps import TARGET, count_steps, step_shapes
from workflow.errors import ConfigError

Arrays = Mapping[str, Array]
ATTEMPTS = 16  # to find a part of a sample that has valid cells


class Augmenter:
    """Builds the batches of a replay shard, as a `transform_abilities.Sampler`.

    Args:
        stages: The transforms. Their frames have only the arrays of a sample.
        normaliser: That of the run.
        history: The number of input frames of a time window.
        meshes: Whether the samples lie on meshes of any size.
        traits: Those of the network, if its model skips the rim of a patch.
        repeated, has_states: See `DomainPatch`.

    Attributes:
        cuts_domain: Whether the samples are patches for a model of the whole domain.
    """

    def __init__(
        self,
        stages: Sequence[Transform],
        *,
        normaliser: Normaliser | None,
        history: int,
        meshes: bool = False,
        traits: NetworkTraits | None = None,
        repeated: Sequence[int] = (),
        has_states: bool = False,
    ) -> None:
        self._stages = [s.for_each_use() if supports(s, RedrawsEvenly) else s for s in stages]
        self._scoring_stages = [*self._stages]
        patches = [(i, stage) for i, stage in enumerate(stages) if type(stage) is Patch]
        self.cuts_domain = traits is not None and len(patches) == 1
        if traits is not None and self.cuts_domain:
            ((i, patch),) = patches
            self._stages[i] = training = DomainPatch(
                size=patch.size,
                traits=traits,
                keeps_sides=i == len(stages) - 1,
                repeated=(*repeated,),
                wall_share=WALL_SHARE,
                active_share=ACTIVE_SHARE if has_states else 0.0,
                history=history,
                has_states=has_states,
            )
            self._scoring_stages[i] = training.for_validation()
        self._normaliser = normaliser
        self._history = history
        self._meshes = meshes

    def __call__(self, raw: Arrays, moments: Arrays, rng: np.random.Generator) -> dict[str, Array]:
        """Return the normalised batch for raw arrays (samples, ...), which may be stored.

        Raises:
            ConfigError: A transform drops a sample, or gives samples of different shapes.
            PayloadLost: A frame was lost with its machine.
        """
        samples = self.raw_samples(raw, moments, rng)
        return replace(samples, arrays=stored.fetched(samples.arrays)).gather()

    def raw_samples(self, raw: Arrays, moments: Arrays, rng: np.random.Generator) -> RawSamples:
        """Make the batch's random choices. Patches of stored frames are yet to be cut."""
        data = without_context(raw)
        context = stored.fetched(context_of(raw))
        places = context.pop(PLACE, None)
        first, *others = self._stages
        if type(first) is Rows and not others and not stored.any_stored(data):  # many small ones
            return RawSamples(first.drawn(data, rng) | context, self._normaliser, moments)
        wholes = ragged.split(data)
        each: Iterable[Array | None] = [None] * len(wholes) if places is None else places
        samples = [self._drawn(one, at, rng) for one, at in zip(wholes, each, strict=True)]
        for name in () if self._meshes else wholes[0]:
            shapes = sorted({sample[name].shape for sample in samples})
            if len(shapes) > 1:
                raise ConfigError(f"replay.augment must give '{name}' one shape, got {shapes}.")
        return RawSamples(ragged.combine(samples) | context, self._normaliser, moments)

    def cut(self, sample: Sample) -> Sample:
        """Give a validation sample the size of a training sample, in the same way in every run."""
        step = sample.member.step if sample.member else sample.iteration
        rng = np.random.default_rng([abs(step), sample.box.index])
        data = without_context(sample.arrays)
        arrays = self._drawn(data, place_array(sample.box), rng, only_sizes=True)
        if RIM not in arrays and all(arrays[n].shape == a.shape for n, a in data.items()):
            return sample
        copies = {name: np.array(array) for name, array in arrays.items()}
        spread = self._spread(data) if self.cuts_domain else ()
        return replace(sample, arrays=copies | context_of(sample.arrays), whole_spread=spread)

    def _spread(self, arrays: Arrays) -> tuple[float, ...]:
        """Return the standard deviation of each channel of the last target, if that is a field."""
        if TARGET not in arrays or arrays[TARGET].ndim < 2:
            return ()
        target = arrays[TARGET][-1] if count_steps(arrays, self._history) > 1 else arrays[TARGET]
        variances = stored.channel_moments(target)[1] / math.prod(target.shape[1:])
        return (*np.sqrt(np.nan_to_num(variances)).tolist(),)

    def _drawn(
        self,
        arrays: Arrays,
        place: Array | None,
        rng: np.random.Generator,
        *,
        only_sizes: bool = False,
    ) -> Arrays:
        """Apply the stages, and again while that leaves an array without a valid value."""
        shapes = step_shapes(arrays, self._history).values()
        grid = max(shapes, key=lambda shape: (len(shape), math.prod(shape[1:])))[1:]
        steps = count_steps(arrays, self._history)
        box = Box(index=0, offset=(0,) * len(grid), extent=grid[::-1])
        if self.cuts_domain and place is not None and place.size == 3 * len(grid):
            box = placed_box(place)
        whole = Frame(stream="replay", iteration=0, time_s=0.0, dt_s=0.0, box=box, arrays=arrays)
        for _ in range(ATTEMPTS):
            frame = whole
            rim = {}  # which is no field, so the later stages do not get it
            for stage in self._scoring_stages if only_sizes else self._stages:
                result = _applied(stage, frame, rng)
                if RIM in result.arrays:
                    rim = {RIM: np.tile(result.arrays[RIM], (steps, 1) if steps > 1 else 1)}
                    result = replace(result, arrays=without_context(result.arrays))
                resizes = any(result.arrays[n].shape != frame.arrays[n].shape for n in arrays)
                frame = result if resizes or not only_sizes else frame
            found = {name: frame.arrays[name] for name in arrays}
            if all(stored.count_non_finite(array) < array.size for array in found.values()):
                break
        return found | rim


def _applied(stage: Transform, frame: Frame, rng: np.random.Generator) -> Frame:
    if not (supports(stage, KeepsReferences) and stage.keeps_references):
        frame = replace(frame, arrays=stored.fetched(frame.arrays))
    result = stage.apply(frame, rng)
    if not isinstance(result, Frame):
        raise ConfigError(
            f"replay.augment: {result.by} dropped a sample ({result.reason}). Only the "
            "transforms of transforms.chain can do that."
        )
    return result
