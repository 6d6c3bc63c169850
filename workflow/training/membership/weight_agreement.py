"""Find the weights that most learners have, so that no faulty one passes its own on."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from workflow.data.arrays.digests import digest_of_weights
from workflow.errors import QuorumError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.training.membership.learner_registry import LearnerRegistry

log = logging.getLogger(__name__)

DISPUTED = "disputed"  # in place of a digest: the learners' weights differ, without a majority
EQUAL_ROUNDING = (
    "Run all learners on one model of processor or GPU, with the same software. On CPUs, it is "
    "enough to export MKL_CBWR=AVX2 and ATEN_CPU_CAPABILITY=avx2 for all of them; use "
    "MKL_CBWR=COMPATIBLE if some are from AMD."
)
FEWEST_OTHERS = 3  # that have a majority without the source, even if one of them is faulty


class Shortcut(NamedTuple):
    """Spares learners the hashing for a checkpoint, whose writer hashes the state that it gets.

    A digest that a learner has reported after the current step counts as its reply.

    Attributes:
        source: The learner that supplies the state. In a large group, it need not reply at all.
        awaited: Those whose reply must follow their pending calls.
    """

    source: str
    awaited: Collection[str]


class WeightAgreement:
    """Collects and compares the digests of the learners' weights."""

    def __init__(self, driver: DriverContext, learners: LearnerRegistry) -> None:
        self._driver = driver
        self._learners = learners
        # The latest (number of steps, digest) by learner, including dead learners.
        self._reported: dict[str, tuple[int, str]] = {}

    def record(self, digests: Mapping[str, str]) -> None:
        """Journal the digests that learners have after the current step; "" is ignored."""
        steps = self._learners.steps
        journal = self._driver.journal
        for name, digest in digests.items():
            if digest:
                self._reported[name] = (steps, digest)
                journal.write("weights/digest", step=steps - 1, learner=name, value=digest)

    def forget(self, name: str) -> None:
        self._reported.pop(name, None)

    def forget_all(self) -> None:
        self._reported.clear()

    def doubt(self, name: str) -> None:
        """Stop using a learner as a source of state."""
        why = "returned weights that differ from the majority's"
        step = self._learners.steps
        self._driver.journal.write("learner/doubted", learner=name, why=why, step=step)
        log.warning("%s %s", name, why)
        self._learners.doubted.add(name)

    def request_digest(
        self,
        take: Callable[[str], None],
        each: Callable[[str, str], None] | None = None,
        shortcut: Shortcut | None = None,
    ) -> None:
        """Call `take` with the majority weight digest of the in-sync learners.

        Without a majority it gets DISPUTED if the digests differ, and "" if too few are known.
        Dead learners count with the digest they reported for the current step; otherwise a
        Byzantine worker could outvote the last honest one. Unresponsive learners are killed.

        `each` receives the name and the digest of every in-sync learner, also after `take`.
        """
        learners = self._learners
        asked = learners.in_step()
        in_step = set(asked)
        reported = {
            name: digest
            for name, (steps, digest) in self._reported.items()
            if steps == learners.steps
        }
        if shortcut and shortcut.source not in reported and len(asked) > FEWEST_OTHERS:
            asked = [name for name in asked if name != shortcut.source]
        of_absent = [digest for name, digest in reported.items() if name not in in_step]
        voters = len(asked) + len(of_absent)
        replies: dict[str, str] = {}
        counts = Counter(of_absent)
        delivered = False

        def on_reply(name: str, digest: str) -> None:
            nonlocal delivered
            replies[name] = digest
            counts[digest] += 1
            most_common, count = counts.most_common(1)[0]
            agreed = most_common if 2 * count > voters else ""
            if not delivered and (agreed or len(replies) == len(asked)):
                delivered = True
                take(agreed or (DISPUTED if len(counts.keys() - {""}) > 1 else ""))
            if each is not None:
                each(name, digest)

        def on_failure(node: ActorHandle, error: Exception) -> None:
            learners.failed(node, error)
            on_reply(node.name, reported.get(node.name, ""))

        def expect(call: ActorFuture, reply: Callable[[Any], None]) -> None:
            failed = partial(on_failure, call.node)
            self._driver.dispatcher.expect(call, reply, failed, learners.silent_s, raised=failed)

        executor = self._driver.executor
        known = {name: reported[name] for name in asked if name in reported} if shortcut else {}
        for name in asked:
            if name not in known:
                call = executor.call(learners.members[name].node, "digest")
                expect(call, partial(on_reply, name))
        for name, digest in known.items():
            if shortcut and name in shortcut.awaited:
                call = executor.about(learners.members[name].node)
                expect(call, partial(_ignoring_result, partial(on_reply, name, digest)))
            else:
                on_reply(name, digest)
        if not asked:
            take("")

    def request_state(self, take: Callable[[Any], None]) -> None:
        """See `LearnerRegistry.state`. Without any trusted learner, it is the checkpoint's."""
        learners = self._learners
        source = learners.source()
        if source is None:
            take(learners.saved_state)
            return
        call = self._driver.executor.call(source.node, "state")

        def on_verified(matches: bool, digest: str) -> None:
            if matches:
                take(call.reference)
            else:
                self.doubt(source.name)
                self.request_state(take)

        def on_failure(error: Exception) -> None:
            learners.failed(source.node, error)
            self.request_state(take)

        check = DigestCheck(on_verified)
        self._driver.dispatcher.expect(
            call,
            lambda state: check.set_actual(digest_of_weights(state)),
            on_failure,
            within_s=learners.silent_s,
            raised=on_failure,
        )
        self.request_digest(check.set_expected)


def _ignoring_result(action: Callable[[], None], result: object) -> None:
    action()


class DigestCheck:
    """Compares the digest of some weights with the majority's, whichever arrives first.

    Args:
        done: Receives whether they match, and the actual digest. Anything matches "".
    """

    def __init__(self, done: Callable[[bool, str], None]) -> None:
        self._done = done
        self._expected: str | None = None
        self._actual: str | None = None

    def set_expected(self, digest: str) -> None:
        self._expected = digest
        self._compare()

    def set_actual(self, digest: str) -> None:
        self._actual = digest
        self._compare()

    def _compare(self) -> None:
        if self._expected is not None and self._actual is not None:
            self._done(self._expected in ("", self._actual), self._actual)


def no_majority(step: int, names: Sequence[str]) -> QuorumError:
    """Return the error for learners whose weights cannot be kept equal."""
    return QuorumError(
        f"The weights of {', '.join(names)} diverged at step {step} and no majority agrees. "
        "Check that the model and optimizer are deterministic and change weights only in "
        f"the optimizer step. Mixed hardware can also be the cause. {EQUAL_ROUNDING}"
    )
