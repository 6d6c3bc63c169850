"""A learner group that delivers each update to its learners."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import cached_property, partial
from typing import Any

from workflow.compat.adapters.training.aggregation.base import UpdateBroadcast
from workflow.errors import BillowError, PayloadLost, QuorumError
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.training.learner_group import LearnerGroup, LearnerMember, WeightShards


class UpdatedLearnerGroup(LearnerGroup):
    """See `LearnerGroup`."""

    @cached_property
    def diverged(self) -> set[ActorHandle]:
        """The learners whose gradients must not be used."""
        return set()

    def apply(self, update: Any) -> None:
        """Send an update (a reference, ReplicatedUpdate or WeightShards) to every learner."""
        self.steps += 1
        if isinstance(update, WeightShards):
            self.newest = update
        sent = UpdateBroadcast(
            update=update, step=self.steps, waiting={m.name for m in self.able()}
        )
        sent.in_sync = set(self.in_step())
        for member in self.able():
            self._send(member, sent)

    def _send(self, member: LearnerMember, sent: UpdateBroadcast) -> None:
        call = self._host.call(member.node, *sent.order())
        self._inbox.expect(
            call,
            partial(self._applied, sent, member),
            partial(self._not_applied, sent, member, call),
        )

    def _applied(
        self, sent: UpdateBroadcast, member: LearnerMember, receipt: Mapping[str, Any]
    ) -> None:
        self._journal.write(
            "weights/digest", step=receipt["step"], learner=member.name, value=receipt["digest"]
        )
        if not sent.applied and receipt.get("lr") is not None:
            self._journal.write("learner/lr", step=receipt["step"], value=receipt["lr"])
        sent.applied = True
        if sent.step:
            self._said[member.name] = sent.step, receipt["digest"]
        if member.name in sent.again:
            member.behind = None
        if self._compare_weights and member.name in sent.in_sync and member.behind is None:
            sent.digests[member.node] = receipt["digest"]
        self._settle(sent, member)

    def _check_divergence(self, sent: UpdateBroadcast) -> None:
        """Replace learners whose weights differ from the majority's after an update.

        Raises:
            QuorumError: The weights differ and there is no majority.
        """
        counts = Counter(sent.digests.values())
        if len(counts) < 2:
            return
        (most, count), outstanding = counts.most_common(1)[0], sent.waiting & sent.in_sync
        step = sent.step - 1
        if 2 * count > len(sent.digests) + len(outstanding):
            why = "its weights diverged from those of the majority"
            for node in {n for n, digest in sent.digests.items() if digest != most} - self.diverged:
                self.diverged.add(node)
                self._journal.write("learner/diverged", learner=node.name, step=step, why=why)
                self._said.pop(node.name, None)
                self.lose(node, QuorumError(why))
        elif not outstanding:
            why = ", ".join(sorted(f"{n.name} has {d[:8]}" for n, d in sent.digests.items()))
            self._journal.write("learner/diverged", step=step, why=why)
            raise QuorumError(
                f"The learners' weights diverged at step {step} and no majority agrees ({why}). "
                "Check that the model and optimizer are deterministic and change weights only in "
                "the optimizer step. On mixed hardware, set reducer.sends=weights."
            )

    def _not_applied(
        self, sent: UpdateBroadcast, member: LearnerMember, call: ActorFuture, error: BillowError
    ) -> None:
        """Handle a learner that died, or an update that was lost before it arrived."""
        if not isinstance(error, PayloadLost):
            self.lose(member.node, error)
        elif sent.step == self.steps and sent.left_for(member.name, self._host):
            member.behind = call  # until then its gradients use stale weights
            self._send(member, sent)
            return
        else:
            member.behind = call
            sent.missed.append(member)
        self._settle(sent, member)

    def _settle(self, sent: UpdateBroadcast, member: LearnerMember) -> None:
        """Resynchronise the learners that missed an update, once all have replied.

        If all of them missed it, their weights are still equal and the update is skipped.
        """
        sent.waiting.discard(member.name)
        self._check_divergence(sent)
        missed: list[LearnerMember] = [m for m in sent.missed if m in self.members.values()]
        if sent.waiting or not missed:
            return
        if not sent.applied:
            self._journal.write("update/lost", step=self.steps)
        for one in missed:
            if sent.applied:
                self._heal(one)
            else:
                one.behind = None
