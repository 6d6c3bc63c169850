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

import torch
from torch import Tensor

from workflow.averaging.blocks import momentum_key
from workflow.types import Array

RESIDUAL = "residual 1"  # key of the array in a checkpoint, with its version


class Momentum:
    """Keeps the residuals of a learner beside its gradients, from group to group.

    Attributes:
        residuals: By the `momentum_key` of the gradient's name.
    """

    def __init__(self, decay: float) -> None:
        self._decay = decay
        self.residuals: dict[str, Tensor] = {}

    def add(self, name: str, gradient: Tensor, first: int, last: int) -> None:
        """Add the residual to a range of a gradient. Only its derivatives have one."""
        key = momentum_key(name)
        if key in self.residuals:
            residual = self.residuals[key] = self.residuals[key].to(gradient.device)
            gradient[: len(residual)][first:last].add_(residual[first:last], alpha=self._decay)

    def advance(
        self, sent: Mapping[str, Tensor], derivatives: Tensor | None, rejected: Collection[str]
    ) -> None:
        """Take a confirmed update, or None for a skipped step. A rejection ends a momentum."""
        for name, values in sent.items():
            key = momentum_key(name)
            if name in rejected:
                self.residuals.pop(key, None)
            elif derivatives is not None:
                before = self.residuals.get(key)
                self.residuals[key] = torch.sub(values[: len(derivatives)], derivatives, out=before)

    def state(self, key: str) -> dict[str, Array]:
        """Return a copy of one residual, or nothing if there is none."""
        if key not in self.residuals:
            return {}
        return {RESIDUAL: self.residuals[key].to("cpu", copy=True).numpy()}

    def load(self, states: Mapping[str, Mapping[str, Array]]) -> None:
        """Take the residuals among some states, by their keys."""
        for key, state in states.items():
            if key.startswith(momentum_key("")) and state:
                self.residuals[key] = torch.tensor(state[RESIDUAL])
