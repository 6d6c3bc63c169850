"""The actors of a run with pipeline stages, and the state that outlives them.

After each block, the stages leave their state in the object store. Rollbacks, replacements,
validation and checkpoints all read it from there, so no stage holds a second copy.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from workflow.errors import BillowError, PayloadLost
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList, object_exists
from workflow.training.learner_group import LearnerGroup, LearnerMember
from workflow.types import Array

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
        self.driver, self.learners = driver, learners
        self.copies: list[list[Sequence[Any]]] = [[(None, {})] for _ in range(stages)]
        self.restore_extras = False

    def start_from(self, whole: Any, *, keep_extras: bool) -> None:
        """Let every stage take its part of a whole model's state."""
        self.copies = [[(whole, some[0][1] if keep_extras else {})] for some in self.copies]

    def drop_lost(self) -> bool:
        """Forget copies that were lost with their machine; return whether each stage has one."""
        exists = partial(object_exists, self.driver.host)
        self.copies = [[c for c in some if all(map(exists, c))] for some in self.copies]
        return all(self.copies)

    @property
    def nodes(self) -> list[ActorHandle]:
        return [self.learners.members[name].node for name in self.learners.in_step()]

    def shares(self) -> Sequence[Any]:
        return [some[0][0] for some in self.copies if some[0][0] is not None]

    def lose(self, node: ActorHandle, error: BillowError) -> None:
        self.learners.lose(node, error)

    def state(self) -> dict[str, Any]:
        return {f"stages/{i}": some[0][1] for i, some in enumerate(self.copies)}

    def load_state(self, saved: Callable[[str], Mapping[str, Array]]) -> None:
        for i in range(len(self.copies)) if self.restore_extras else ():
            self.copies[i] = [(None, self.driver.host.keep(saved(f"stages/{i}")))]


class EvaluatorGroup(LearnerGroup):
    """The one actor with the whole model. It receives the stages' weights whenever it is used."""

    def __init__(self, driver: DriverContext, stages: StageStates, **arguments: Any) -> None:
        self._stages = stages
        self._loaded: tuple[ActorHandle, int] | None = None  # the actor, and its weights' step
        self._loading: ActorFuture | None = None
        self.rewinds = 0
        super().__init__(driver, names=[EVALUATOR], **arguments)
        self._silent_s *= PATIENCE

    def lagging(self) -> bool:
        """Return whether it has yet to load the weights sent to it. Training then waits."""
        return self._loading in self._inbox

    def recover(self) -> None:
        """Handle a lost object: return to the checkpoint if a stage's last copy is gone."""
        if not self._stages.drop_lost():
            self._stages.start_from(self._saved[1], keep_extras=False)
            self._loaded, self.rewinds = None, self.rewinds + 1
            self._report_rewound("stages")

    def rewind(self) -> None:
        """Do nothing: `recover` has already given the stages the checkpoint's state."""

    def _refresh(self) -> None:
        for member in self.able():
            if (shares := self._stages.shares()) and self._loaded != (member.node, self.steps):
                self._loaded = member.node, self.steps
                self._loading = self._inbox.expect(
                    self._host.call(member.node, "load_stages", RefList(shares)),
                    lambda _: None,
                    on_actor_lost(partial(self.lose, member.node)),
                    within_s=self._silent_s,
                )

    def _begun(self, state: Any) -> None:
        self.initial_state = state
        self._saved = (self.steps, self._resumed or self.initial_state)
        self._stages.start_from(self._saved[1], keep_extras=True)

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
        if (member := self.members[EVALUATOR]).node is node:
            if isinstance(error, PayloadLost):
                self.recover()
            self._inbox.forget(member.behind)
            self._host.kill(node)
            self._journal.write("evaluator/lost", why=str(error), step=self.steps)
            self._restarts.note(EVALUATOR, str(error))
            self._spawn(EVALUATOR)

    def _heal(self, member: LearnerMember) -> None:
        self._join(member, "")
        self._refresh()

    def _join(self, member: LearnerMember, digest: str) -> None:
        member.active = True
        self._journal.write("evaluator/join", pid=member.node.pid, host=member.node.host)
