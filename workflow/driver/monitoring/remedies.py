"""Act on incidents: take gradients off a faulty network, or actors off a faulty host."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from workflow.driver.context import RunContext
from workflow.errors import DeliberateLoss
from workflow.monitor.diagnosis.kinds import NETWORK
from workflow.monitor.diagnosis.report import Incident
from workflow.runtime.executor import ActorHandle

if TYPE_CHECKING:
    from workflow.runtime.ray_executor import RayExecutor

LASTING_S = 5.0  # shorter incidents are left alone


class Remedies:
    """Moves actors by replacing them, which restores their state as after a failure."""

    def __init__(self, run: RunContext, executor: RayExecutor, *, driver: str) -> None:
        self._run, self._executor, self._driver = run, executor, driver
        self._dismissed: set[str] = set()  # transform actors, to be started again elsewhere

    def consider(self, incidents: Sequence[Incident]) -> None:
        """Decide on each lasting incident once, and record the decision in it."""
        for incident in incidents:
            curable = incident.type in (*NETWORK, "cpu_slow", "mem_pressure")
            lasting = incident.ongoing and incident.end - incident.start >= LASTING_S
            if curable and lasting and not incident.action:
                incident.action = self._decide(incident)
                self._run.journal.write(
                    "diagnosis/action", node=incident.culprit, why=incident.action
                )

    def _decide(self, incident: Incident) -> str:
        hosts = [incident.host] if incident.host else []
        if incident.type in NETWORK:
            training, interface = self._run.training, incident.nodes[0].partition(":")[2]
            if "/" in interface:
                return "None: it is unknown whether the run uses this InfiniBand port."
            if training.avoid_interface(interface):
                return f"Gradients no longer use {interface}."
            hosts = [h for node in incident.nodes if (h := node.partition(":")[0]) != self._driver]
            if not hosts:
                return "None: the driver cannot leave its host."
        if not hosts or incident.culprit.startswith(("producer", "rank-")):
            return "None: the simulation cannot be moved."
        if not self._executor.avoid(hosts[-1]):
            return "None: too few other hosts are available."
        names = [actor.name for actor, _ in self._movable() if actor.host == hosts[-1]]
        if not names:
            return f"None: no actor can leave {hosts[-1]} without losing its state or resources."
        return f"Moving {', '.join(names)} off {hosts[-1]}."

    def turn(self) -> None:
        """Move the next actor. Call this before a training step is started."""
        run = self._run
        if not (self._executor.avoided and run.training.between_steps()) or run.stop_asked:
            return
        for name in self._dismissed - run.ingest.readers.keys():
            self._dismissed.remove(name)
            if not run.ingest.status.over():
                run.ingest.admit(name)
        for actor, move in self._movable():
            # The quorum must hold, so a learner leaves only while all others are in sync.
            if actor.kind != "learner" or len(run.learners.in_step()) == len(run.learners.members):
                move()
                return

    def _movable(self) -> Iterator[tuple[ActorHandle, Callable[[], None]]]:
        run, avoided = self._run, self._executor.avoided
        why = DeliberateLoss("moved to another host")
        moves: dict[ActorHandle, Callable[[], None]] = {}
        if len(run.learners.members) > 1:
            moves |= {m.node: partial(run.learners.lose, m.node, why) for m in run.learners.able()}
        if run.config.replay.memory_mb is None:  # otherwise the samples are on that host's disk
            moves |= {n: partial(run.feed.lose, i, n, why) for i, n in enumerate(run.feed.shards)}
        reducers = run.training.reducers
        moves |= {node: partial(reducers.lose, node, why) for node in reducers.nodes}
        readers = [reader for reader in run.ingest.readers.values() if not reader.leaving]
        if any(reader.in_sync and reader.node.host not in avoided for reader in readers):
            moves |= {reader.node: partial(self._dismiss, reader.name) for reader in readers}
        for actor, move in moves.items():
            if actor.host in avoided and self._executor.can_move(actor):
                yield actor, move

    def _dismiss(self, name: str) -> None:
        self._run.ingest.dismiss(name)
        self._dismissed.add(name)
