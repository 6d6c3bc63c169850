"""Plan the blocks of a model that is split into pipeline stages.

    split the model -> load and connect the stages -> run a block -> commit, or load again

The result depends neither on the length of the blocks nor on which replica of a stage computes a
micro-batch, so a failure leaves it unchanged.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from workflow.averaging.pipeline import (
    INLINE,
    TCP,
    NonFinite,
    Split,
    StageBlock,
    StageReport,
    route,
)
from workflow.averaging.schemes import GroupSpec
from workflow.config.loader import Config
from workflow.errors import BillowError, CheckpointError, NodeLost, QuorumError
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList, actor_index
from workflow.training.group import Handshake, RankGroup, Replies, Request
from workflow.training.membership.divergence import RETURNS
from workflow.training.protocols import Review, StepResult
from workflow.training.replay.batch_scheduler import BatchScheduler, PreparedStep
from workflow.training.stage_group import EVALUATOR, PATIENCE, EvaluatorGroup, StageStates
from workflow.training.voting import micro_batch_name

FORMAT = 1  # of the stages' entries in a checkpoint


class PipelinePlanner:
    """Implements `Planner` for pipeline stages. A fault undoes its whole block.

    Args:
        driver: The run's shared services.
        config: The run's config.
        feed: Supplies the micro-batches.
        states: The stage actors and their saved states.
        evaluator: The actor with the whole model.
        group: The connected stages.
        quorum: Micro-batches required for an update.
        inline: Whether all stages are in this process.
    """

    block_s = 2.0  # the pipeline drains after each block
    max_steps = 64

    def __init__(
        self,
        driver: DriverContext,
        config: Config,
        *,
        feed: BatchScheduler,
        states: StageStates,
        evaluator: EvaluatorGroup,
        group: RankGroup,
        quorum: int,
        inline: bool,
    ) -> None:
        assert config.learners.stages is not None
        self._driver = driver
        self._journal = driver.journal
        self._config = config
        self._feed = feed
        self.reducers = states
        self._learners = states.learners
        self._evaluator = evaluator
        self._group = group
        self._quorum = quorum
        self._inline = inline
        self._stages = config.learners.stages
        self._settings = self._stages.model_dump(include={"count", "split_at"})
        self._settings["greedy"] = self._stages.schedule == "greedy"
        self._split: Split | None = None
        self._splitting: ActorFuture | None = None
        self._rewinds = 0  # of the evaluator group, when the stages were last loaded
        self._divergences = 0  # since the last block that counted
        self._rejected: set[tuple[int, int]] = set()  # (step, micro-batch) with non-finite values

    # ------------------------------------------------------------ planning

    def plan(self, steps: Sequence[PreparedStep], step_s: float) -> Request | StepResult | None:
        self._learners.steps = steps[0].step
        if self._evaluator.lagging():
            return None
        names = sorted(self._learners.in_step(), key=actor_index)
        nodes = [self._learners.members[name].node for name in names]
        routes = route([*map(actor_index, names)], self._stages.count, self._config.learners.count)
        example = next(iter(steps[0].batches.values()), None)
        if example is None:  # every replay shard has lost its samples
            return self._result(steps[0], [], {}, norm=0.0)
        if self._split is None:
            self._request_split(example)
        elif routes is None or (not self._group.attempt and len(names) < len(self._learners.slots)):
            pass  # wait for actors to start
        elif not self._group.connects(nodes) or self._rewinds != self._evaluator.rewinds:
            self._rewinds = self._evaluator.rewinds
            self._group.form(nodes, self._handshake(nodes, routes, example))
        else:
            return self._request(routes, steps)
        return None

    def _request_split(self, example: Any) -> None:
        def done(split: Split) -> None:
            self._split = split
            self._stages = self._stages.model_copy(update={"split_at": [*split.layers]})
            self._journal.write("stages/split", layers=split.layers, parameters=split.parameters)

        def lost(error: BillowError) -> None:
            self._feed.redraw_lost(suspected=True)
            self._evaluator.lose(call.node, error)

        if self._splitting not in self._driver.dispatcher:
            call = self._evaluator.call(EVALUATOR, "split", self._stages, example)
            within_s = PATIENCE * self._config.learners.timeout_s
            self._splitting = self._driver.dispatcher.expect(
                call, done, on_actor_lost(lost), within_s
            )

    def _handshake(
        self, nodes: Sequence[ActorHandle], routes: list[list[int]], example: Any
    ) -> Handshake:
        """Have each actor load its state, and connect them over the first interface."""
        pipelines = [[nodes[rank].name for rank in ranks] for ranks in zip(*routes, strict=True)]
        self._journal.write("stages/routes", step=self._learners.steps, pipelines=pipelines)
        addresses = [self._learners.members[node.name].address for node in nodes]
        copies = [self.reducers.copies[actor_index(node.name) % len(routes)] for node in nodes]
        devices = yield Request("load", [(self._split, example, *some[0]) for some in copies])
        interfaces = self._group.interfaces
        if interfaces and not self._inline:
            addresses = yield Request("address", [interfaces[:1]] * len(nodes))
        place = partial(
            GroupSpec,
            scheme=INLINE if self._inline else TCP,
            size=len(nodes),
            timeout_s=self._config.reducer.timeout_s,
            secret=secrets.token_bytes(32),
            members=tuple(actor_index(node.name) for node in nodes),
        )
        capacity = self._config.nodes["learner"] + 2  # more than 1F1B ever has under way
        places = [
            (place(rank=rank, addresses=(own if len({*addresses}) > 1 else "127.0.0.1",)), capacity)
            for rank, own in enumerate(addresses)
        ]
        endpoints = yield Request("listen", places)
        yield Request("connect", [(endpoints,)] * len(endpoints))
        return {"scheme": places[0][0].scheme, "devices": devices}

    def _request(self, routes: list[list[int]], prepared: Sequence[PreparedStep]) -> Request:
        schedule = self._stages.schedule_at(prepared[0].step)
        steps = {}
        batches: list[list[Any]] = [[] for _ in self._group.nodes]
        for step in prepared:
            if self._stages.schedule_at(step.step) != schedule:
                continue
            parts = [p for p in sorted(step.batches) if (step.step, p) not in self._rejected]
            steps[step.step] = parts if len(parts) >= self._quorum else []
            for part in steps[step.step]:
                for ranks in routes:
                    batches[ranks[part % len(ranks)]].append(step.batches[part])
        exact = self._stages.schedule == "hybrid" and schedule == "sync"
        block = StageBlock(
            steps=steps,
            parts=self._config.parts,
            routes=routes,
            schedule=schedule,
            density=1.0 if exact else self._stages.activation_density,
        )
        self._block = block
        self._prepared = prepared
        arguments = [(block, RefList(some)) for some in batches]
        return Request("train", arguments, [2] * len(batches), len(steps), atomic=True)

    # ------------------------------------------------------------ reviewing

    def review(self, replies: Replies) -> Review:
        if replies.failed():
            rejections = [e.args for e in replies.errors.values() if isinstance(e, NonFinite)]
            self._rejected |= {(step, part) for step, *parts in rejections for part in parts}
            return Review(explained=bool(rejections))
        block = self._block
        reports: list[StageReport] = [replies.results[rank] for rank in range(len(replies.nodes))]
        for stage, ranks in enumerate(block.routes):
            if len({reports[rank].weights for rank in ranks}) > 1:
                self._repeat_diverged(stage, [replies.nodes[rank] for rank in {*ranks}])
                return Review(agreed=False)
        self._divergences = 0
        calls = replies.calls
        names = [node.name for node in replies.nodes]
        self.reducers.copies = [[calls[r].payloads for r in sorted({*rs})] for rs in block.routes]
        total_s = max(report.updates[max(block.steps)][2] for report in reports)
        overhead_s = max(report.overhead_s for report in reports)
        for name, report in zip(names, reports, strict=True):
            self._journal_block(name, report)
        began = time.time() - total_s - overhead_s
        results = []
        for prepared, (step, parts) in zip(self._prepared, block.steps.items(), strict=False):
            updates = (reports[ranks[0]].updates[step] for ranks in block.routes)
            norms, rates, ends = zip(*updates, strict=True)
            losses = {}
            events = []
            for part in parts:
                rank = block.routes[-1][part % len(block.routes[-1])]
                terms = reports[rank].losses[step, part]
                busy_s = (total_s - reports[rank].idle_s) / len(reports[rank].losses)
                loss = {"value": terms["total"], "terms": terms, "busy_s": busy_s}
                events.append(("learner/loss", {"learner": names[rank], "part": part, **loss}))
                losses[micro_batch_name(part)] = terms["total"]
            if parts and rates[0] is not None:
                events.append(("learner/lr", {"value": rates[0]}))
            results.append(
                self._result(prepared, parts, losses, norm=math.hypot(*norms), t=began + max(ends))
            )
            results[-1].events = events
        self._evaluator.steps = self._learners.steps = max(block.steps) + 1
        return Review(steps=results, step_s=total_s / len(block.steps), overhead_s=overhead_s)

    def _repeat_diverged(self, stage: int, replicas: Sequence[ActorHandle]) -> None:
        """Have new replicas of a stage repeat the block, from the state before it."""
        step = min(self._block.steps)
        why = f"the replicas of stage {stage} diverged after step {step}"
        self._journal.write("learner/diverged", step=step, why=why)
        self._divergences += 1
        if self._divergences > RETURNS:
            raise QuorumError(
                f"{why.capitalize()}. Check that the optimizer is deterministic and that they run "
                "on the same hardware."
            )
        for node in replicas:
            self._group.lose(node, NodeLost(why))

    def _journal_block(self, name: str, report: StageReport) -> None:
        kinds = ("forward", "backward", "averaging")
        self._journal.write(
            "stages/block",
            step=min(self._block.steps),
            value=len(self._block.steps),
            learner=name,
            schedule=self._block.schedule,
            memory_bytes=report.memory_bytes,
            activation_bytes=report.activation_bytes,
            idle_s=report.idle_s,
            deferred=report.deferred,
            in_bubbles=report.in_bubbles,
            **{f"{kind}_bytes": report.sent_bytes[kind] for kind in kinds},
        )

    def _result(
        self, prepared: PreparedStep, parts: Sequence[int], losses: dict[str, float], **fields: Any
    ) -> StepResult:
        used = {micro_batch_name(part): part for part in parts}
        bad = [part for step, part in self._rejected if step == prepared.step]
        self._rejected -= {(prepared.step, part) for part in bad}
        event = {
            "step": prepared.step,
            "heard": [micro_batch_name(part) for part in sorted(prepared.batches)],
            "missing": [],
            "used": [*used],
            "reason": "" if used else f"fewer than {self._quorum} micro-batches had finite values",
            "suspects": {micro_batch_name(part): "its values were not finite" for part in bad},
            "norms": {},
            "busy_s": 0.0,
        }
        return StepResult(event=event | fields, parts=used, losses=losses, non_finite=bool(bad))

    # ------------------------------------------------------------ the rest of `Planner`

    def can_queue(self) -> bool:
        """Return False: each block starts from the stages' state after the last one."""
        return False

    def plan_queued(self, steps: Sequence[PreparedStep], step_s: float) -> Request | None:
        return None

    def spared_batches(self) -> int:
        return 0

    def note_failure(self, why: str) -> None:
        """Do nothing: the stages connect again."""

    def drop_lost(self) -> None:
        self._evaluator.recover()

    def busy(self) -> bool:
        return False

    def cancel(self) -> None:
        """Do nothing: every step of the stages is in a block."""

    def watch(self) -> None:
        self._learners.watch()

    def excluded(self) -> list[str]:
        return []

    def state(self) -> dict[str, Any]:
        own = {"format": FORMAT, "settings": self._settings, "layers": self._stages.split_at}
        return {"votes": None, "stages": own}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the split, unless the config asks for another."""
        self._learners.steps = state["steps"]
        saved = state.get("stages", {})
        if saved.get("format", FORMAT) > FORMAT:
            raise CheckpointError("The checkpoint's pipeline stages need a newer Billow version.")
        if saved.get("settings") == self._settings:
            self._stages = self._stages.model_copy(update={"split_at": saved["layers"]})
            self.reducers.restore_extras = True
