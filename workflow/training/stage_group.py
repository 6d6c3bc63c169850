"""The actors of a run with pipeline stages, and the state that outlives them.

After each block, the stages leave their state in the object store. Rollbacks, replacements,
validation and checkpoints all read it from there, so no stage holds a second copy.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from workflow.data.types import Array
from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList, object_exists
from workflow.training.membership.learner_group import LearnerGroup, LearnerMember

EVALUATOR = "evaluator"
PATIENCE = 10  # times learners.silent_s: calls queue behind a validation, which runs on the CPU


class StageStates:
    """The stages, which aggregate by themselves, as the checkpointer sees them: `Auxiliaries`.

    Attributes:
        learners: The actors that hold the stages.
        copies: For each stage, references to the (state, extras) of its replicas. The extras are
            what only the schedule needs.
    """

    def __init__(self, driver: DriverContext, learners: LearnerGroup, stages: int) -> None:
        self.driver = driver
        self.learners = learners
        self.copies: list[list[Sequence[Any]]] = [[(None, {})] for _ in range(stages)]
        self.restore_extras = False

    def start_from(self, whole: Any, *, keep_extras: bool) -> None:
        """Let every stage take its part of a whole model's state."""
        self.copies = [[(whole, replicas[0][1] if keep_extras else {})] for replicas in self.copies]

    def drop_lost(self) -> bool:
        """Forget copies that were lost with their machine; return whether each stage has one."""
        exists = partial(object_exists, self.driver.executor)
        self.copies = [[c for c in replicas if all(map(exists, c))] for replicas in self.copies]
        return all(self.copies)

    @property
    def nodes(self) -> list[ActorHandle]:
        return [self.learners.members[name].node for name in self.learners.in_step()]

    def shares(self) -> Sequence[Any]:
        return [replicas[0][0] for replicas in self.copies if replicas[0][0] is not None]

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        self.learners.lose(node, error)

    def state(self) -> dict[str, Any]:
        return {f"stages/{i}": replicas[0][1] for i, replicas in enumerate(self.copies)}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        if not self.restore_extras:
            return
        for i in range(len(self.copies)):
            self.copies[i] = [(None, self.driver.executor.keep(saved(f"stages/{i}")))]


class EvaluatorGroup(LearnerGroup):
    """The one actor with the whole model. It receives the stages' weights whenever it is used."""

    def __init__(
        self,
        driver: DriverContext,
        stages: StageStates,
        *,
        start: Callable[[str], tuple[ActorHandle, ActorFuture]],
        silent_s: float,
    ) -> None:
        self._stages = stages
        self._loaded: tuple[ActorHandle, int] | None = None  # the actor, and its weights' step
        self._loading: ActorFuture | None = None
        self.rewinds = 0
        super().__init__(driver, start=start, names=[EVALUATOR], silent_s=PATIENCE * silent_s)

    def lagging(self) -> bool:
        """Return whether it has yet to load the weights sent to it. Training then waits."""
        return self._loading in self._dispatcher

    def recover(self) -> None:
        """Handle a lost object: return to the checkpoint if a stage's last copy is gone."""
        if not self._stages.drop_lost():
            self._stages.start_from(self.saved_state, keep_extras=False)
            self._loaded = None
            self.rewinds += 1
            self._report_rewound("stages")

    def rewind(self) -> None:
        """Do nothing: `recover` has already given the stages the checkpoint's state."""

    def _refresh(self) -> None:
        """Send the stages' weights to the evaluator, unless it has them."""
        for member in self.able():
            shares = self._stages.shares()
            if shares and self._loaded != (member.node, self.steps):
                self._loaded = member.node, self.steps
                self._loading = self._dispatcher.expect(
                    self._executor.call(member.node, "load_stages", RefList(shares)),
                    lambda _: None,
                    on_actor_lost(partial(self.lose, member.node)),
                    within_s=self.silent_s,
                )

    def _load_first_state(self) -> None:
        self._stages.start_from(self.saved_state, keep_extras=True)

    def evaluators(self) -> list[ActorHandle]:
        self._refresh()
        return super().evaluators()

    def source(self, but: LearnerMember | None = None) -> LearnerMember | None:
        self._refresh()
        return super().source(but)

    def resize(self, count: int) -> bool:
        return True

    def close(self) -> None:
        """Stop replacing stages. The evaluator is still needed for the final checkpoint."""
        self._stages.learners.close()
        self._refresh()
        self.wait_for(EVALUATOR)

    def reopen(self) -> None:
        self._stages.learners.reopen()

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        member = self.members[EVALUATOR]
        if member.node is node:
            if isinstance(error, PayloadLost):
                self.recover()
            self._dispatcher.forget(member.behind)
            self._driver.lost(node, error, counts=False, step=self.steps)
            self._restart(EVALUATOR, error)

    def _rejoin(self, member: LearnerMember) -> None:
        self._join(member, "")
        self._refresh()

    def _join(self, member: LearnerMember, digest: str) -> None:
        member.activate()
        self._journal.write("evaluator/join", pid=member.node.pid, host=member.node.host)
