"""What an export says to callers that divide the grid, and the version of the model for them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from learners.inference.loading import assemble
from learners.inference.part import WHOLE_DOMAIN, halo_of, is_coupled
from learners.inference.self_check import record
from learners.supervised import Supervised
from workflow.data.protocols import SELF_CHECK
from workflow.data.types import Array
from workflow.errors import ConfigError


def with_halo(about: Mapping[str, Any], model: Any) -> dict[str, Any]:
    """Return a header with the model's halo, if it has one."""
    if not isinstance(model, Supervised) or (halo := halo_of(model.traits())) is None:
        return dict(about)
    sums = {"conserved": [*model.conserved], "cell_sizes": about["model"].get("cell_sizes", [])}
    return {**about, "halo": halo, "block": model.traits().stride, **sums}


def for_parts(arrays: Mapping[str, Array], about: Mapping[str, Any]) -> dict[str, Any]:
    """Return the header of a model that does not take its input for the whole domain.

    Raises:
        ConfigError: The model needs the whole grid.
    """
    if "halo" not in about:
        raise ConfigError("--part needs a network that declares a finite reach in its traits.")
    if is_coupled(assemble(arrays, about, cpu=True).model):
        raise ConfigError(
            "--part leaves `conserved` to one shift by its caller, which would break this model's "
            "bounds, sums or scaling. Export safetensors, and use `model.part`."
        )
    model = {k: v for k, v in about["model"].items() if k not in WHOLE_DOMAIN}
    changed = {**about, "model": model, "part": True}
    if check := changed.pop(SELF_CHECK, None):
        own = assemble(arrays, changed, cpu=True)
        changed |= record(own.model, lambda: own.network, [check["input"]])
    return changed
