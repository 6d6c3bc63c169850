"""Let a robust rule compare the learners' momenta instead of their gradients.

Learner i has the momentum m_i = β m_i' + (1 - β) g_i, where a prime marks the step before, and the
rule gives R = rule(m) (Karimireddy et al. 2021, arXiv 2012.10333). The optimizer has a momentum of
its own, so it gets u = (R - β R') / (1 - β), which under the mean is the mean gradient.

A rule commutes with a shift and a scaling of all its inputs. So each learner sends

    x_i = g_i + β (x_i' - u')

and u = rule(x). Its only state is the *residual* x_i - u. A learner without one starts from R.

A gradient that is not finite, or far larger than the update, counts as g_i = u. Otherwise a learner
would send an outlier of the data again for many steps, and soon several learners would do so.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from learners.peers.step_checks import squared_norm
from workflow.averaging.blocks import momentum_key
from workflow.data.types import Array

RESIDUAL = "residual 1"  # key of the array in a checkpoint, with its version
OUTLYING = 4.0  # times the norm that the update leads one to expect of a gradient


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
        self,
        sent: Mapping[str, Tensor],
        derivatives: Tensor | None,
        rejected: Collection[str],
        *,
        learners: int,
    ) -> None:
        """Take a confirmed update of so many learners, or None for a skipped step."""
        if derivatives is None:
            return
        # The mean of k gradients of pure noise has 1 / k of the squared norm of each.
        limit = OUTLYING * math.sqrt(learners) * _norm(derivatives)
        for name, values in sent.items():
            key = momentum_key(name)
            before = self.residuals.get(key)
            own = values[: len(derivatives)]
            if name not in rejected and _norm(own) <= limit:
                self.residuals[key] = torch.sub(own, derivatives, out=before)
            elif before is not None:
                before.mul_(self._decay)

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


def _norm(values: Tensor) -> float:
    return math.sqrt(squared_norm(values))
