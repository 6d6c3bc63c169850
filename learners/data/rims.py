"""The rims of a batch of patches in a model; see `workflow.data.abilities.patches`."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor, nn

from workflow.data.abilities.network_traits import declared_by
from workflow.data.abilities.patches import RIM, inside_rim


def patch_keywords(arrays: Mapping[str, Tensor], network: nn.Module) -> dict[str, list[bool]]:
    """Return what keeps a network from joining the two cut sides of a patch, if it allows that."""
    traits = declared_by(network) if isinstance(arrays, Mapping) and RIM in arrays else None
    if traits is None or not traits.takes_periodic:
        return {}
    is_cut = arrays[RIM][0].reshape(-1, 2).any(dim=1).tolist()
    wraps = traits.periodic_axes(len(is_cut))
    own = [flag and not cut for flag, cut in zip(wraps, is_cut, strict=True)]
    return {} if own == wraps else {"periodic": own}


def inside_rims(arrays: Mapping[str, Tensor], fields: Tensor) -> Tensor | None:
    """Return the inner cells (samples, 1, *grid), or None unless the fields are patches."""
    rims = arrays.get(RIM)
    if rims is None or fields.ndim != 2 + rims.shape[1] // 2:
        return None
    inside = np.stack([inside_rim(rim, fields.shape[2:]) for rim in rims.numpy()])
    return torch.from_numpy(inside[:, None]).to(fields.device, non_blocking=True)
