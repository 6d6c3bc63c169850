"""Defects of a learner's hardware, and of the user's code, on the simulated cluster."""

import math
from dataclasses import dataclass

import torch

from learners.learner import TorchLearner
from learners.peers.transport import ExchangeFailed

# These set in on one learner's hardware. A replacement there has them too, unless they are `once`.
IN_COMPUTATION = ("exception", "device error", "failed update")
ON_LINKS = ("no route", "black hole", "garbled", "truncated")
HARDWARE = (*IN_COMPUTATION, *ON_LINKS, "broken link", "slow")
# These set in like those, but raise no error. A `single` one spoils only one result.
QUIET = ("corrupt weight", "corrupt update", "huge gradient", "lasting NaN")
# These end the run: an error that follows a micro-batch, or one that hits all learners.
OF_THE_USER = ("bad batch", "device assert", "bad optimizer", "no network")
EVERYWHERE = ("slow warm-up", "slow validation", "busy driver")
SLOW_S = 40.0  # longer than any timeout


@dataclass(frozen=True)
class Defect:
    kind: str
    step: int  # from which it is there
    learner: str
    peer: str  # at the other end of a broken link
    once: bool
    spare: bool  # whether the cluster has other hardware for the learner
    single: bool = False


class Injector:
    """Makes learners and their links fail as a `Defect` says."""

    def __init__(self, defect, cluster):
        self.defect, self._cluster = defect, cluster
        self.active = False
        self.spoilt = 0  # results
        self._first = None  # the actor that had it first
        self._broken, self._seen = set(), set()  # actors without a GPU context; (actor, method)

    def install(self, patch):
        for method in ("_backward", "step", "evaluate", "digest", "view_state", "load_state"):
            patch.setattr(TorchLearner, method, self._wrap(method, getattr(TorchLearner, method)))

    def _wrap(self, method, function):
        def call(learner, *arguments):
            if (actor := self._cluster.running) is not None:
                self._before(actor, method, arguments)
            result = function(learner, *arguments)
            if actor is not None and self._has(actor, *QUIET):
                self._spoil(actor, learner, method, result)
            return result

        return call

    def _spoil(self, actor, learner, method, result):
        kind = self.defect.kind
        if method != ("step" if kind == "corrupt update" else "_backward"):
            return
        if self.defect.single and self.spoilt:
            return
        self.spoilt += 1
        if kind.startswith("corrupt"):
            learner.parameters()[-1].data += 3
        else:
            terms, flat = result
            flat.mul_(self._cluster.rng.choice([1e6, 2.0**96]) if "huge" in kind else math.nan)
            terms["total"] *= 1 if "huge" in kind else math.nan

    def _has(self, actor, *kinds):
        defect = self.defect
        if not self.active or defect.kind not in kinds or actor.hardware != defect.learner:
            return False
        self._first = self._first or actor
        return actor is self._first or not defect.once

    def _before(self, actor, method, arguments):
        kind, step = self.defect.kind, self.defect.step
        first_time = (actor, method) not in self._seen
        self._seen.add((actor, method))
        computes = method in ("_backward", "evaluate")
        bad_batch = method == "_backward" and (arguments[0].step, arguments[0].part) == (step, 0)
        if (computes and self._has(actor, "device error")) or (bad_batch and "assert" in kind):
            self._broken.add(actor)
        if actor in self._broken:
            raise torch.AcceleratorError("CUDA error: injected")
        if computes and self._has(actor, "exception"):
            raise RuntimeError("injected")
        if method == "step" and self._has(actor, "failed update"):
            raise RuntimeError("injected")
        if kind == "bad batch" and bad_batch:
            raise KeyError("injected")
        if kind == "bad optimizer" and method == "step" and arguments[0] >= step:
            raise KeyError("injected")
        if method == "_backward" and self._has(actor, "slow"):
            self._cluster.sleep(1.5)
        if first_time and (kind, method) in (
            ("slow warm-up", "_backward"),
            ("slow validation", "evaluate"),
        ):
            self._cluster.sleep(SLOW_S * self._cluster.rng.uniform(0.5, 1))

    def before_sending(self, actor):
        if self._has(actor, "no route") or (self.active and self.defect.kind == "no network"):
            raise ExchangeFailed("injected")

    def deliver(self, sender, receiver, tensors):
        """Return the tensors as they arrive, or None if they do not."""
        for one, other in ((sender, receiver), (receiver, sender)):
            if self._has(one, "black hole"):
                return None
            if other.hardware == self.defect.peer and self._has(one, "broken link"):
                return None
        if tensors and self._has(sender, "truncated"):
            return [tensors[0][:-1], *tensors[1:]]
        if tensors and self._has(sender, "garbled"):
            noise = self._cluster.rng.uniform(1, 2)
            return [tensors[0] + noise, *tensors[1:]]
        return tensors
