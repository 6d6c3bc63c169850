"""Let a robust rule compare the learners' momenta instead of their gradients.

Learner i has the momentum m_i = β m_i' + (1 - β) g_i, where a prime marks the step before, and the
rule gives R = rule(m) (Karimireddy et al. 2021, arXiv 2012.10333). The optimizer has a momentum of
its own, so it gets u = (R - β R') / (1 - β), which under the mean is the mean gradient.

A rule commutes with a shift and a scaling of all its inputs. So each learner sends

    x_i = g_i + β (x_i' - u')

and u = rule(x). Its only state is the *residual* x_i - u. A learner without one starts from R.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from workflow.averaging.blocks import momentum_key
from workflow.types import Array

RESIDUAL = "residual 1"  # key of the array in a checkpoint, with its version


class Momentum:
    """Changes the first `parameters` values of this rank's gradients, which are derivatives."""

    def __init__(self, decay: float, parameters: int) -> None:
        self._decay = np.float32(decay)
        self._parameters = parameters
        self._sent: dict[str, Array] = {}  # in the current step, by the gradient's name

    @np.errstate(invalid="ignore", over="ignore")
    def add(self, own: Mapping[str, Tensor], carried: Mapping[str, Any]) -> None:
        """Add the residuals to the gradients, in place."""
        self._sent = {}
        for name, gradient in own.items():
            values = gradient.numpy()[: self._parameters]
            residual = carried.get(momentum_key(name), {}).get(RESIDUAL)
            if residual is not None:
                values += self._decay * residual
            self._sent[name] = values.copy()  # the update may overwrite the gradient

    @np.errstate(over="ignore")
    def residuals(self, update: Tensor | None, rejected: Collection[str]) -> dict[str, Any]:
        """Return the changes of the carried state. A rejected gradient ends its momentum."""
        changes: dict[str, Any] = {}
        for name, sent in self._sent.items():
            if name in rejected:
                changes[momentum_key(name)] = {}
            elif update is not None:
                sent -= update.numpy()[: self._parameters]
                changes[momentum_key(name)] = {RESIDUAL: sent}
        return changes
