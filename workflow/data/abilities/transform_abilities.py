"""The optional members of transforms and normalisers, and those of models that shape samples.

Each protocol here has one member. A plug-in gains an ability by defining that member, and need not
inherit from anything. Test for one with `supports`, or use the functions at the end, which supply
the default for a plug-in without it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeGuard

import numpy as np

from workflow.data.arrays.ranges import RangeSampling
from workflow.data.protocols import Normaliser, Transform
from workflow.data.scaling import PowerLaw, Scaling
from workflow.data.types import Array, Box, Dropped, Frame

if TYPE_CHECKING:
    from workflow.data.contract import ArrayMeaning, DataContract
    from workflow.data.plugins import Call
    from workflow.data.windows import TimeWindows

Shape = tuple[int | None, ...] | None  # see `Transform.makes`
# Makes a normalised batch from raw arrays (samples, ...), the moments and the batch's generator.
type Sampler = Callable[
    [Mapping[str, Array], Mapping[str, Array], np.random.Generator], dict[str, Array]
]


def supports[Ability](plugin: object, ability: Callable[..., Ability]) -> TypeGuard[Ability]:
    """Return whether a plug-in has the member of one of these protocols.

    A method must be callable, and an attribute must not be None. `isinstance` would be too slow for
    every frame, would take a data field for a method of the same name, and would miss the members
    that a wrapper forwards with `__getattr__`.
    """
    name, is_method = _member(ability)
    value = getattr(plugin, name, None)
    return callable(value) if is_method else value is not None


@cache
def _member(ability: Callable[..., object]) -> tuple[str, bool]:
    """Return the name of a protocol's own member, and whether that is a method."""
    (name,) = (name for name in vars(ability) if not name.startswith("_"))
    return name, callable(vars(ability)[name])


# ---------------------------------------------------------------- what a stage reads


class HasSpecies(Transform, Protocol):
    @property
    def species(self) -> str:
        """The particle species that it works on. An axis of -1 in `makes` is its count."""


class HasOptionalRecords(Transform, Protocol):
    def optional(self) -> Iterable[str]:
        """Return records to read if the stream has them. They may be absent even if in `needs`."""


class HasStaticRecords(Transform, Protocol):
    def static(self) -> Iterable[str]:
        """Return the records of `needs` that an output may lack, because its window keeps them."""


class SelectsBoxes(Transform, Protocol):
    def selects(self, box: Box) -> bool:
        """Return whether a box is needed. This is decided before any data is transferred."""


class ReadsPartially(Transform, Protocol):
    def reads(self) -> Mapping[str, RangeSampling]:
        """Return the particles to read, by species. It must precede all other users of those."""


class TakesArrays(Transform, Protocol):
    def takes(self) -> Mapping[str, Shape]:
        """Return the shapes of the outputs of earlier stages that it consumes, by name."""


class ReadsOnlyNeeds(Transform, Protocol):
    @property
    def reads_only_needs(self) -> bool:
        """Whether it uses no undeclared record, so that a time window need not pass any on."""


class KeepsReferences(Transform, Protocol):
    @property
    def keeps_references(self) -> bool:
        """Whether it accepts stored arrays (`arrays.stored`) without needing their values."""


# ---------------------------------------------------------------- what a stage makes


class FixesCounts(Transform, Protocol):
    def fixes(self) -> Mapping[str, int]:
        """Return the particle counts that it fixes, by species."""


class HasFields(Transform, Protocol):
    @property
    def has_fields(self) -> bool:
        """Whether its arrays are fields. They may be float64, and NaN marks their invalid cells."""


class RepeatsArrays(Transform, Protocol):
    def repeated_arrays(self) -> Iterable[str]:
        """Return the outputs that are often equal in all frames. Equal ones are stored once."""


class SamplesBatches(Transform, Protocol):
    def batch_sampler(self, model: object, normaliser: Normaliser | None) -> Sampler | None:
        """Return what replay builds batches with, if they hold only a part of each sample."""


class RedrawsEvenly(Transform, Protocol):
    def for_each_use(self) -> Transform:
        """Return the stage for `replay.augment`, whose draws cover a sample evenly."""


class ResamplesAxes(Transform, Protocol):
    def resample_axes(self, vectors: Sequence[Array]) -> list[Array]:
        """Crop or coarsen one vector per axis of the grid, in array order, as it does a field."""


class MeasuresMesh(Transform, Protocol):
    def describe_mesh(self, frame: Frame) -> DataContract:
        """Return the region and the edge length of a frame as it was read, if it has a mesh."""


class DescribesUnits(Transform, Protocol):
    def units(self) -> Mapping[str, str]:
        """Describe the units of its outputs, by name, to users of the trained model."""


class Reflects(Transform, Protocol):
    def reflect(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        """Return the mirror image of a sample's arrays."""


class DescribesArrays(Transform, Protocol):
    def describe_arrays(self, source: DataContract) -> Mapping[str, ArrayMeaning]:
        """Return the meaning of what it makes or extends, if that is not what it reads."""


class ConvertsUnits(Transform, Protocol):
    @property
    def converts_units(self) -> Literal["to SI", "normalises", "never"]:
        """How it treats the units of its records. If it normalises them, any unit will do."""


class AdoptsUnit(Transform, Protocol):
    def with_unit(self, trained: float) -> Transform:
        """Return the same stage, converting its records to the `unitSI` of a model's training."""


class HasDetector(Transform, Protocol):
    @property
    def detector(self) -> int:
        """The index of its direction. Its frequencies begin with the simulation's first."""


# ---------------------------------------------------------------- stages with a memory


class Remembers(Transform, Protocol):
    def remembers(self) -> int:
        """Return how many earlier iterations it uses. A resumed run shows it those again."""


class HasWindows(Transform, Protocol):
    @property
    def windows(self) -> TimeWindows:
        """Its time windows. It and all later stages receive the frames in stream order."""


class StacksFrames(Transform, Protocol):
    def stack(self, frame: Frame) -> Mapping[str, Array]:
        """Return the arrays that its time window holds. Runs in the transform actors."""


class InspectsFrames(Transform, Protocol):
    def inspect(self, frame: Frame) -> Frame | Dropped:
        """Examine the values of a frame before `stack`. Runs in the transform actors."""


# ---------------------------------------------------------------- configuration


class ChecksPlace(Transform, Protocol):
    def check_place(self, chain: Sequence[Transform]) -> None:
        """Raise ConfigError if it is misplaced in the chain."""


class HasDefaults(Transform, Protocol):
    def defaults(self, chain: Sequence[Transform]) -> Mapping[str, Any]:
        """Return values, by "section.key", for config keys that the user left out."""


# ---------------------------------------------------------------- evaluation and inference


class DeclaresAugmentation(Transform, Protocol):
    @property
    def augments(self) -> bool:
        """Whether it only augments the data, and is left out of evaluation and inference."""


class DeclaresDraws(Transform, Protocol):
    @property
    def draws(self) -> bool:
        """Whether it uses its random generator."""


class WrapsFunction(Transform, Protocol):
    @property
    def function(self) -> Call:
        """The user's function that it calls, by which messages name it."""


class Unrolls(Transform, Protocol):
    def one_step(self) -> Transform:
        """Return the same stage with a target of a single step."""


class AdaptsToRanges(Transform, Protocol):
    def for_ranges(self, ranges: Mapping[str, tuple[float, float]]) -> Transform:
        """Return the stage for an ensemble with these lowest and highest parameters."""


class NamesParameters(Transform, Protocol):
    def with_names(self, trained: Sequence[str]) -> Transform:
        """Return the same stage for the parameters that a model was trained with."""


def parameter_names(chain: Sequence[Transform]) -> list[Sequence[str] | None]:
    """Return those that each such stage takes, or None if it takes all."""
    return [getattr(stage, "names", None) for stage in chain if supports(stage, NamesParameters)]


# ---------------------------------------------------------------- normalisers and models


class NormalisesByChannel(Normaliser, Protocol):
    def by_channel(self, name: str) -> bool:
        """Return whether an array is scaled per channel. This needs `HasScale`, and NaN skipped."""


class HasScale(Normaliser, Protocol):
    def scale(self, name: str, stacked: Array, moments: Mapping[str, Array]) -> tuple[Array, Array]:
        """Return the mean and std that normalise an array, shaped to broadcast against it."""


class Compresses(Normaliser, Protocol):
    @property
    def compresses(self) -> bool:
        """Whether it has a `power_law` for any array."""


class HasPowerLaw(Normaliser, Protocol):
    def power_law(self, name: str, stacked: Array, moments: Mapping[str, Array]) -> PowerLaw | None:
        """Return what it applies to an array before its `scale`, if anything."""


def compresses(normaliser: object) -> bool:
    """See `Compresses`."""
    return supports(normaliser, Compresses) and normaliser.compresses


def power_law_of(
    normaliser: object, name: str, stacked: Array, moments: Mapping[str, Array]
) -> PowerLaw | None:
    """See `HasPowerLaw`."""
    if not supports(normaliser, HasPowerLaw):
        return None
    return normaliser.power_law(name, stacked, moments)


class DescribesChannels(Normaliser, Protocol):
    def complete_scaling(self, name: str, moments: Mapping[str, Array]) -> Scaling:
        """Return how it scales each channel of an array."""


class MergesStacked(Normaliser, Protocol):
    def merge_stacked(
        self, old: Mapping[str, Array], stacked: Mapping[str, Array]
    ) -> Mapping[str, Array] | None:
        """Merge the moments of many samples, stacked on a first axis. None means one by one."""


class KeepsSteady(Normaliser, Protocol):
    def steady(
        self, earlier: Mapping[str, Array], running: Mapping[str, Array]
    ) -> Mapping[str, Array]:
        """Return the moments for a batch, from the last batch's and those of all samples."""


class MeasuresScores(Normaliser, Protocol):
    def for_scores(self) -> HasScale:
        """Return a normaliser that measures one array of validation samples in the same way."""


class SharesScale(Normaliser, Protocol):
    @property
    def history(self) -> int:
        """The number of input frames that share one scale with the target, or 0."""


class TakesOwnOutput(Protocol):
    @property
    def input_frames(self) -> int:
        """The frames in a model's input if it is trained on its own predictions, or else 0."""


class PassesMessages(Protocol):
    def message_hops(self, declared: int | None = None) -> int:
        """Return over how many edges a model's output depends on its input, or raise ConfigError.

        Such a model accepts the batches of `transforms.neighbourhoods`. `declared` is the user's
        number, and is passed only if there is one.
        """


class Collates(Protocol):
    @property
    def collate(self) -> Callable[..., Any]:
        """A model's function that combines samples of different sizes; see `abilities.ragged`."""


# ---------------------------------------------------------------- with defaults


def species_of(stage: Transform) -> str | None:
    """Return the one species that a stage works on, or None."""
    if supports(stage, HasSpecies) and isinstance(stage.species, str):
        return stage.species
    return None


def optional_records(stage: Transform) -> tuple[str, ...]:
    """See `HasOptionalRecords`."""
    return tuple(stage.optional()) if supports(stage, HasOptionalRecords) else ()


def static_records(stage: Transform) -> tuple[str, ...]:
    """See `HasStaticRecords`."""
    return tuple(stage.static()) if supports(stage, HasStaticRecords) else ()


def sampled_species(stage: Transform) -> Mapping[str, RangeSampling]:
    """See `ReadsPartially`."""
    return stage.reads() if supports(stage, ReadsPartially) else {}


def taken_arrays(stage: Transform) -> Mapping[str, Shape]:
    """See `TakesArrays`."""
    return stage.takes() if supports(stage, TakesArrays) else {}


def has_fields(stage: Transform) -> bool:
    """See `HasFields`."""
    return supports(stage, HasFields) and bool(stage.has_fields)


def augments(stage: Transform) -> bool | None:
    """Return whether a stage only augments the data, or None if it does not declare that."""
    return bool(stage.augments) if supports(stage, DeclaresAugmentation) else None


def may_draw(stage: Transform) -> bool:
    """Return whether a stage needs a generator. A subclass or a wrapper of one without may do."""
    is_declared = "draws" in vars(type(stage))
    return not (is_declared and supports(stage, DeclaresDraws)) or bool(stage.draws)
