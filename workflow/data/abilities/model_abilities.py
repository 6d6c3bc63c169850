"""What a model or learner plug-in may offer beyond its required interface. Needs no PyTorch.

Test for an ability with `supports`. `learners.protocols.EvaluableModel` documents the methods of
models. Networks and tensors are typed as `Any` here, because the driver also reads this module.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.abilities.transform_abilities import supports as supports
from workflow.data.constraints import Bounds, Sums
from workflow.data.plugins import Call, parameters_of
from workflow.data.protocols import Transform
from workflow.data.scaling import ScalingSpec
from workflow.data.types import Array, Frame

DEFAULT_CLOUD = "particles"
DEFAULT_TARGET = "target"


# ---------------------------------------------------------------- models


class Predicts(Protocol):
    """A model that predicts arrays from other arrays."""

    def predict(self, network: Any, arrays: Mapping[str, Any]) -> Mapping[str, Any]: ...


class Draws(Protocol):
    """A model that samples particle clouds, given the other arrays."""

    def draw(
        self, network: Any, arrays: Mapping[str, Any], *, clouds: int, generator: Any
    ) -> Any: ...


class Reconstructs(Protocol):
    """A model that encodes and decodes particle clouds."""

    def reconstruct(self, network: Any, arrays: Mapping[str, Any]) -> Any: ...


class Encodes(Protocol):
    """A model that maps particle clouds to latent vectors."""

    def encode(self, network: Any, arrays: Mapping[str, Any]) -> Any: ...


class HasTraits(Protocol):
    """A model that knows its network's traits, and skips the rim of a patch in its loss."""

    def traits(self) -> NetworkTraits: ...


class PassesContextOn(Protocol):
    """A model whose loss, or inner model, may ask for a context."""

    @property
    def needs_context(self) -> bool: ...


def wants_context(model: object) -> bool:
    """Return whether a model's samples need `workflow.data.abilities.context_arrays`."""
    return takes_context(model) or (supports(model, PassesContextOn) and model.needs_context)


def takes_context(model: object) -> bool:
    """Return whether a model's `losses` has a parameter `context`."""
    return "context" in (parameters_of(getattr(model, "losses", None)) or ())


class ModelAttributes:
    """Reads a model's optional attributes, with their defaults.

    Each is read only on request, because a model may use a name for something else.
    """

    def __init__(self, model: object) -> None:
        self._model = model

    @property
    def declared_cloud(self) -> str | None:
        """The name of its array of particle clouds, if it gives one."""
        return self._name("cloud")

    @property
    def cloud(self) -> str:
        return self.declared_cloud or DEFAULT_CLOUD

    @property
    def declared_target(self) -> str | None:
        """The name of the array that it predicts, if it gives one."""
        return self._name("target")

    @property
    def target(self) -> str:
        return self.declared_target or DEFAULT_TARGET

    @property
    def inputs(self) -> tuple[str, ...] | None:
        """The names of the arrays that a prediction needs, if it gives them."""
        return self._names("inputs")

    @property
    def spectra(self) -> tuple[str, ...] | None:
        """The names of the arrays that it predicts from a cloud, if it gives them."""
        return self._names("spectra")

    @property
    def relative_positions(self) -> bool:
        """Whether it declares that moving the "positions" of a mesh changes nothing."""
        return getattr(self._model, "relative_positions", False) is True

    @property
    def has_stencil(self) -> bool:
        """Whether it declares that it depends on the size of the cells."""
        return getattr(self._model, "has_stencil", False) is True

    @property
    def marks_captured(self) -> bool:
        """Whether its `losses` says which part can be compiled; see `learners.runtime.capture`."""
        return getattr(self._model, "marks_captured", False) is True

    @property
    def parameter_count(self) -> int:
        """That of its network, or 0 if it does not say."""
        return int(getattr(self._model, "parameter_count", 0))

    @property
    def copies_moments(self) -> bool:
        """Whether a reconstruction has each cloud's mean and spread even without training."""
        return getattr(self._model, "copies_moments", False) is True

    @property
    def scored_column(self) -> int:
        """The column of a cloud by which it is compared with its baselines."""
        for name in ("flow_column", "focus"):
            column = getattr(self._model, name, None)
            if isinstance(column, int):
                return column
        return 0

    @property
    def predicts_logits(self) -> bool:
        """Whether its output is compared with its target only through a loss on labels."""
        return bool(getattr(self._model, "predicts_logits", False))

    @property
    def init_from(self) -> str | None:
        """The path of its pretrained weights."""
        path = getattr(self._model, "init_from", None)
        return str(path) if path else None

    @property
    def traits(self) -> NetworkTraits:
        """Those of its network."""
        return self._model.traits() if supports(self._model, HasTraits) else NetworkTraits()

    @property
    def periodic(self) -> bool | Sequence[bool] | None:
        """The axes around which its network wraps, or None if that has no setting `periodic`."""
        call = getattr(self._model, "network", None)
        if not isinstance(call, Call):
            return None
        maker = call.target if hasattr(call.target, "__qualname__") else type(call.target)
        return self.traits.periodic if "periodic" in (parameters_of(maker) or ()) else None

    @property
    def repeated(self) -> tuple[int, ...] | None:
        """See `Supervised`; None if the model has no such setting."""
        return getattr(self._model, "repeated", None)

    @property
    def cell_sizes(self) -> tuple[tuple[float, ...] | None, ...]:
        """See `Supervised`."""
        return getattr(self._model, "cell_sizes", ())

    @property
    def conserved(self) -> tuple[int, ...] | None:
        """The channels whose integrals it keeps, or None if it has no such setting."""
        channels = getattr(self._model, "conserved", None)
        is_setting = isinstance(channels, list | tuple) and all(type(i) is int for i in channels)
        return tuple(channels or ()) if is_setting else None

    @property
    def bounds(self) -> Bounds:
        """See `Supervised`."""
        return getattr(self._keeping, "bounds", ())

    @property
    def sums(self) -> Sums:
        """See `Supervised`."""
        return getattr(self._keeping, "sums", ())

    @property
    def scaling(self) -> ScalingSpec:
        """See `Supervised`."""
        return getattr(self._keeping, "scaling", ())

    @property
    def _keeping(self) -> object:
        """A user's own model may mean something else by those names."""
        return getattr(self._model, "keeping", None)

    @property
    def input_frames(self) -> int:
        """The frames of the target with which "input" begins, if the model uses them as such."""
        return int(getattr(self._model, "input_frames", 0))

    @property
    def init_strict(self) -> bool:
        """Whether all of them must match its network."""
        return bool(getattr(self._model, "init_strict", True))

    @property
    def tf32(self) -> bool:
        """Whether a GPU may round its float32 factors, as far as PyTorch's settings allow that."""
        return getattr(self._model, "tf32", True) is not False

    @property
    def gradients_only(self) -> bool:
        """Whether it promises constant buffers and uses all its parameters."""
        return bool(getattr(self._model, "gradients_only", False))

    def _name(self, attribute: str) -> str | None:
        name = getattr(self._model, attribute, None)
        return name if isinstance(name, str) else None

    def _names(self, attribute: str) -> tuple[str, ...] | None:
        names = getattr(self._model, attribute, None)
        return None if names is None else tuple(names)


def network_seed(spec: Mapping[str, Any], seed: int) -> int:
    """Return the seed with which a run built its network, from the model's stored spec."""
    if isinstance(spec.get("model"), Mapping):  # it wraps another
        return network_seed(spec["model"], seed)
    return seed if spec.get("network_seed") is None else int(spec["network_seed"])


def predicts_cloud(model: object) -> bool:
    """Return whether a model's `predict` infers its `cloud` from other `inputs`."""
    attributes = ModelAttributes(model)
    if not supports(model, Predicts) or attributes.declared_cloud is None:
        return False
    return attributes.inputs is not None and attributes.cloud not in attributes.inputs


# ---------------------------------------------------------------- what prepares a model's arrays


class HasRecords(Transform, Protocol):
    @property
    def records(self) -> Sequence[str]:
        """The records in the arrays that the stage makes, in the order of their channels."""


class NamesChannels(HasRecords, Protocol):
    def channel_names(self, frame: Frame) -> list[str]:
        """Return a label for each channel of the fields that the stage makes from a frame."""


class HasGivenFields(Transform, Protocol):
    @property
    def given(self) -> Sequence[str]:
        """The fields that the model receives but does not predict."""


def given_fields(stage: Transform) -> Sequence[str]:
    """See `HasGivenFields`."""
    return stage.given if supports(stage, HasGivenFields) else ()


class ChoosesPrecision(Protocol):
    """A normaliser for which some arrays need float64 in physical units."""

    def dtype(self, name: str, moments: Mapping[str, Array]) -> Any: ...


class ChangesHistory(Protocol):
    """A normaliser that can scale an input with another number of frames in the same way."""

    def with_history(
        self, history: int, moments: Mapping[str, Array]
    ) -> tuple[Any, Mapping[str, Array]]: ...


# ---------------------------------------------------------------- learners


class PredictingLearner(Protocol):
    """A learner whose predictions can be previewed. See also `workflow.data.protocols.Imagines`."""

    def predict(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return normalised predictions (samples, ...) by name, or {} if the model makes none."""
        ...


class DividesWindows(Protocol):
    @property
    def divides_windows(self) -> bool:
        """Whether a learner follows the batch size of `scoring.score_units.ValidationArrays`."""
