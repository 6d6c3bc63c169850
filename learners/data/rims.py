"""The rims of a batch of patches in a model; see `workflow.data.abilities.patches`."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor, nn

from workflow.data.abilities.context_arrays import PREFIX
from workflow.data.abilities.network_traits import declared_by
from workflow.data.abilities.patches import RIM, inside_rim

# The cells that are in no rim, (samples, 1, *grid), after any axis of unrolled steps. Its length is
# 1 along the axes that were not cut, so a model learns these without reading a tensor.
INNER = f"{PREFIX}inner"
ANY_LENGTH = 2  # of a cut axis, if the target is no field


def with_inner_cells(arrays: Mapping[str, Tensor], target: str) -> Mapping[str, Tensor]:
    """Return a batch with `INNER` on the grid of its target, if it has patches."""
    if not isinstance(arrays, Mapping) or RIM not in arrays or INNER in arrays:
        return arrays
    rims = arrays[RIM].numpy()
    rows = rims.reshape(-1, rims.shape[-1])
    is_cut = rows.reshape(len(rows), -1, 2).any(axis=(0, 2))
    like = arrays.get(target, arrays[RIM])
    is_field = like.ndim == rims.ndim + len(is_cut)
    grid = np.where(is_cut, like.shape[rims.ndim :] if is_field else ANY_LENGTH, 1).tolist()
    inner = np.stack([inside_rim(row, grid) for row in rows]).reshape(*rims.shape[:-1], 1, *grid)
    return {**arrays, INNER: torch.from_numpy(inner).to(like.device, non_blocking=True)}


def cut_axes(arrays: Mapping[str, Tensor]) -> list[bool]:
    """Return along which axes the patches of one step were cut out of their grid."""
    return [length > 1 for length in arrays[INNER].shape[2:]]


def patch_keywords(arrays: Mapping[str, Tensor], network: nn.Module) -> dict[str, list[bool]]:
    """Return what keeps a network from joining the two cut sides of a patch, if it allows that."""
    traits = declared_by(network) if isinstance(arrays, Mapping) and INNER in arrays else None
    if traits is None or not traits.takes_periodic:
        return {}
    is_cut = cut_axes(arrays)
    wraps = traits.periodic_axes(len(is_cut))
    own = [flag and not cut for flag, cut in zip(wraps, is_cut, strict=True)]
    return {} if own == wraps else {"periodic": own}
