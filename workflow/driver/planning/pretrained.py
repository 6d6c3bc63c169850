"""Make a run with `init_from` a Billow model begin with that model's function."""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import Any

from workflow.data import plugins
from workflow.data.abilities.model_abilities import ModelAttributes, supports
from workflow.data.constraints import check_scaling
from workflow.data.contract import DataContract, channel_differences, differences
from workflow.data.types import Array
from workflow.data.windows import TimeWindows
from workflow.data.windows.period import ANY_INTERVAL
from workflow.data.windows.steps import INPUT, MESH, TARGET
from workflow.driver.plugin_abilities import KeepsStatistics
from workflow.errors import ConfigError
from workflow.ingest.contracts import ContractCheck
from workflow.migrations.metadata import current_normaliser
from workflow.streams.layouts.numbering import ListedOutput

log = logging.getLogger(__name__)

KEY = "learners.model.init_from"
NEW_STEP = "The run takes only its weights, and learns the new step."
SAME_STEP = 0.1  # relative difference up to which the weights of a model fit another time step
ONLY_WEIGHTS = "To take only its weights, set learners.model.keep_statistics=false."


@dataclass(frozen=True, kw_only=True)
class Pretrained:
    """A model and its normaliser, adapted to `init_from`.

    Attributes:
        model: The plug-in.
        normaliser: Frozen, if there are `moments`.
        moments: The source's statistics, if they are kept.
        source: The source's `learners.replica.pretrained.pretrained_facts`, if it is Billow's.
        has_other_step: Whether the source advances by another time than this run's model.
    """

    model: Any
    normaliser: Any
    moments: Mapping[str, Array] = dataclasses.field(default_factory=dict)
    source: Mapping[str, Any] | None = None
    has_other_step: bool = False


def adapt_to_pretrained(
    model: Any,
    normaliser: Any,
    windows: TimeWindows | None = None,
    outputs: Sequence[ListedOutput] = (),
) -> Pretrained:
    """Take over the statistics and the constants of a model's `init_from`, if it has one.

    The run's time `windows` and its first `outputs`, if known, show whether it has another step.
    """
    path = ModelAttributes(model).init_from
    asked = model.keep_statistics if supports(model, KeepsStatistics) else None
    source = None
    if path:
        from learners.replica.pretrained import pretrained_facts

        source = pretrained_facts(path)
    if source is not None:
        model = with_fields(model, network_seed=source["network_seed"])
        if source["model"].get("predict_change") and not source["model"].get("inner_changes"):
            model = with_fields(model, inner_changes=False)
        fixed = (source["normaliser"] or {}).get("fixed")
        wants_them = ModelAttributes(model).init_strict if asked is None else asked
        if fixed and wants_them and getattr(normaliser, "fixed", None) == {}:
            normaliser = dataclasses.replace(normaliser, fixed=fixed)
        scaling = (source["normaliser"] or {}).get("scaling")
        if scaling and wants_them and hasattr(normaliser, "scaling"):
            normaliser = dataclasses.replace(normaliser, scaling=scaling)
            model = with_scaling(model, scaling)
    elif path and asked is None:
        _warn_of_other_function(model, normaliser)
    has_other_step = bool(source and windows and _has_other_step(source, windows, outputs))
    keeps = asked
    if keeps is None:
        is_whole = ModelAttributes(model).init_strict
        is_alike = is_whole and not has_other_step
        keeps = source is not None and is_alike and _can_keep(source, normaliser)
    model = with_fields(model, keep_statistics=keeps)
    if not keeps or (normaliser is None and asked is None):
        return Pretrained(
            model=model, normaliser=normaliser, source=source, has_other_step=has_other_step
        )
    if not hasattr(normaliser, "freeze_after"):
        raise ConfigError("learners.model.keep_statistics needs one of Billow's normalisers.")
    from learners.replica.pretrained import pretrained_moments

    samples = (asked and normaliser.freeze_after) or 1
    return Pretrained(
        model=model,
        normaliser=dataclasses.replace(normaliser, freeze_after=samples),
        moments=pretrained_moments(path or ""),
        source=source,
    )


def _has_other_step(
    source: Mapping[str, Any], windows: TimeWindows, outputs: Sequence[ListedOutput]
) -> bool:
    contract = DataContract.from_stored(source)
    if not (contract.step and windows.history) or windows.step.tolerance == ANY_INTERVAL:
        return False
    _, trained_s = contract.step
    intervals = [later.stamp.time_s - one.stamp.time_s for one, later in pairwise(outputs)]
    listed_s = median([s for s in intervals if s > 0] or [trained_s])
    interval_s = windows.step.interval_s or listed_s
    ratio = windows.stride / (contract.stride or 1) * (interval_s / trained_s if trained_s else 1)
    return not math.isclose(ratio, 1, rel_tol=SAME_STEP)


def _warn_of_other_function(model: Any, normaliser: Any) -> None:
    """Say why a network from another tool may not compute here what it computed there."""
    if hasattr(normaliser, "freeze_after"):
        known = {*getattr(normaliser, "fixed", ()), *normaliser.raw}
        if TARGET in known and getattr(normaliser, "history", None):
            known.add(INPUT)
        if estimated := sorted(model.needs().keys() - known - {*MESH}):
            log.warning(
                "%s: the file has no normalisation, so that of '%s' is estimated anew and the "
                "predictions change. Give the mean and std of its training in "
                "transforms.normaliser.fixed, or set transforms.normaliser=null for raw values. %s",
                *(KEY, estimated[-1], ONLY_WEIGHTS),
            )
    if getattr(model, "predict_change", False):
        log.warning(
            "%s: with predict_change, the network's output is scaled and added to its input, "
            "unlike in its own training. Set learners.model.predict_change=false. %s",
            *(KEY, ONLY_WEIGHTS),
        )


def _can_keep(source: Mapping[str, Any], normaliser: Any) -> bool:
    """Return whether the source's statistics mean the same to this normaliser; warn if not."""
    theirs = current_normaliser(source["normaliser"] or {})
    why = "cannot be frozen"
    if normaliser is None or hasattr(normaliser, "freeze_after"):
        own = plugins.spec(normaliser) if normaliser else {}
        keys = sorted({"use", *theirs.keys() & own.keys()} - {"freeze_after", "floor"})
        other = next((key for key in keys if theirs.get(key) != own.get(key)), None)
        if other is None:
            return True
        why = f"has {other}: {own.get(other)}, and that model had {theirs.get(other)}"
    log.warning(
        "%s: its statistics are not kept, so the predictions change at once. The normaliser %s.",
        *(KEY, why),
    )
    return False


def with_fields(model: Any, **values: Any) -> Any:
    """Set those fields that a model, or the one that it wraps, has."""
    if not dataclasses.is_dataclass(model) or isinstance(model, type):
        return model
    names = {field.name for field in dataclasses.fields(model) if field.init}
    changes = {name: value for name, value in values.items() if name in names}
    if "model" in names:
        changes["model"] = with_fields(vars(model)["model"], **values)
    return dataclasses.replace(model, **changes) if changes else model


def with_scaling(model: Any, scaling: Any) -> Any:
    """Tell a model that has constraints the normaliser's `scaling` of its target.

    Raises:
        ConfigError: That lacks a channel which the constraints need.
    """
    attributes = ModelAttributes(model)
    if not (attributes.bounds or attributes.sums or attributes.conserved):
        return model
    of_target = tuple(scaling.get(TARGET) or ()) if isinstance(scaling, Mapping) else ()
    check_scaling(attributes.bounds, attributes.sums, of_target)
    return with_fields(model, scaling=of_target)


class PretrainedCheck:
    """Compares a run's data with that of `init_from`. Only kept statistics rule any data out."""

    def __init__(self, source: Mapping[str, Any], *, keeps_statistics: bool) -> None:
        self._source = DataContract.from_stored(source)
        self._keeps_statistics = keeps_statistics
        self._check = ContractCheck((), where=f"{KEY}: ")

    def compare(self, own: DataContract) -> None:
        """Warn of each difference once, or raise ConfigError."""
        found = [*channel_differences(self._source, own)]
        found += differences(self._source, own, trains=True)
        if self._keeps_statistics:
            found = [d._replace(doubt=d.doubt and f"{d.doubt} {ONLY_WEIGHTS}") for d in found]
        else:
            found = [d._replace(doubt=NEW_STEP) if d.topic == "step" else d for d in found]
            found = [d._replace(doubt=d.doubt or "Its weights may be of no use.") for d in found]
        if refusal := self._check.judge(found):
            raise ConfigError(f"{KEY}: {refusal}. {ONLY_WEIGHTS}")
