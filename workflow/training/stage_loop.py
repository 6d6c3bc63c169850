"""The training loop of a model that is split into pipeline stages.

    split the model -> load and connect the stages -> run a block -> commit, or load again

The result depends neither on the length of the blocks nor on which replica of a stage computes a
micro-batch, so a failure leaves it unchanged.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from workflow.averaging.pipeline import NonFinite, Split, StageBlock, StageReport, route
from workflow.errors import BillowError, CheckpointError, PayloadLost, QuorumError
from workflow.runtime.dispatcher import DriverContext, on_actor_lost
from workflow.runtime.executor import ActorFuture, ActorHandle, RefList, actor_index
from workflow.training.batch_scheduler import PreparedStep
from workflow.training.loop import TrainingStep
from workflow.training.peer_loop import MAX_STEPS, OVERHEAD, PeerTrainingLoop
from workflow.training.stage_group import (
    EVALUATOR,
    PATIENCE,
    EvaluatorGroup,
    StageGroup,
    StageStates,
)
from workflow.training.voting import micro_batch_name

FORMAT = 1  # of the stages' entries in a checkpoint
BLOCK_S = 2.0  # the pipeline drains after each block
MAX_ROLLBACKS = 5  # in a row, without a lost actor or a rejected micro-batch


class StageTrainingLoop(PeerTrainingLoop):
    """Runs blocks of steps on pipeline stages. Arguments are as for `PeerTrainingLoop`."""

    team: EvaluatorGroup
    _group: StageGroup

    def __init__(self, driver: DriverContext, *, reducers: StageStates, **arguments: Any) -> None:
        super().__init__(driver, reducers=reducers, **arguments)
        assert self._config.learners.stages is not None
        self._stages, self._states = self._config.learners.stages, reducers
        self._settings = self._stages.model_dump(include={"count", "split_at"})
        self._settings["greedy"] = self._stages.schedule == "greedy"
        self.learners = reducers.learners
        self._group = StageGroup(driver, self.learners, self._config, failed=self._rolled_back)
        self._split: Split | None = None
        self._splitting: ActorFuture | None = None
        self._rewinds = 0  # of the evaluator group, when the stages were last loaded

    def turn(self) -> None:
        """Take the next action that the stages are ready for."""
        if not self.between_steps() or not self.team.begin() or self.team.lagging():
            return
        self.feed.redraw_lost()
        self._prefetch()
        if not (prepared := self.feed.peek(self._block_length())):
            return
        names = sorted(self.learners.in_step(), key=actor_index)
        nodes = [self.learners.members[name].node for name in names]
        routes = route([*map(actor_index, names)], self._stages.count, self._config.learners.count)
        example = next(iter(prepared[0].batches.values()), None)
        if example is None:  # every replay shard has lost its samples
            self._record_step([], {}, norm=0.0, busy_s=0.0)
            self.team.steps = self.learners.steps = self.steps
        elif self._split is None:
            self._request_split(example)
        elif routes is None or (not self._group.attempt and len(names) < len(self.learners.slots)):
            return  # wait for actors to start
        elif nodes != self._group.nodes or self._rewinds != self.team.rewinds:
            self._form(nodes, routes, example)
        else:
            self._run_block(routes, prepared)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Any]:
        own = {"format": FORMAT, "settings": self._settings, "layers": self._stages.split_at}
        return super().state() | {"stages": own}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the counters and, unless the config asks for another, the split."""
        super().load_state(state)
        self.learners.steps, saved = self.steps, state.get("stages", {})
        if saved.get("format", FORMAT) > FORMAT:
            raise CheckpointError("The checkpoint's pipeline stages need a newer Billow version.")
        if saved.get("settings") == self._settings:
            self._stages = self._stages.model_copy(update={"split_at": saved["layers"]})
            self._states.restore_extras = True

    # ------------------------------------------------------------ planning

    def _request_split(self, example: Any) -> None:
        def done(split: Split) -> None:
            self._split = split
            self._stages = self._stages.model_copy(update={"split_at": [*split.layers]})
            self._journal.write("stages/split", layers=split.layers, parameters=split.parameters)

        def lost(error: BillowError) -> None:
            self.feed.redraw_lost(suspected=True)
            self.team.lose(call.node, error)

        if self._splitting not in self._inbox:
            call = self.team.call(EVALUATOR, "split", self._stages, example)
            within_s = PATIENCE * self._config.learners.silent_s
            self._splitting = self._inbox.expect(call, done, on_actor_lost(lost), within_s)

    def _form(self, nodes: list[ActorHandle], routes: list[list[int]], example: Any) -> None:
        self._rewinds = self.team.rewinds
        copies = [self._states.copies[actor_index(node.name) % len(routes)] for node in nodes]
        self._group.form(nodes, [(self._split, example, *some[0]) for some in copies])
        pipelines = [[nodes[rank].name for rank in ranks] for ranks in zip(*routes, strict=True)]
        self._journal.write("stages/routes", step=self.steps, pipelines=pipelines)

    def _run_block(self, routes: list[list[int]], prepared: Sequence[PreparedStep]) -> None:
        schedule, steps = self._stages.schedule_at(self.steps), {}
        batches: list[list[Any]] = [[] for _ in self._group.nodes]
        for one in (one for one in prepared if self._stages.schedule_at(one.step) == schedule):
            parts = [p for p in sorted(one.batches) if (one.step, p) not in self._group.rejected]
            steps[one.step] = parts if len(parts) >= self._quorum else []
            for part in steps[one.step]:
                for ranks in routes:
                    batches[ranks[part % len(ranks)]].append(one.batches[part])
        if self.first_step_at is not None:
            self.waited_s += time.monotonic() - self._idle_since
        exact = self._stages.schedule == "hybrid" and schedule == "sync"
        block = StageBlock(
            steps=steps,
            parts=self._config.parts,
            routes=routes,
            schedule=schedule,
            density=1.0 if exact else self._stages.activation_density,
        )
        self._train(block, [(block, RefList(some)) for some in batches])

    def _train(self, block: StageBlock, arguments: Sequence[Sequence[Any]]) -> None:
        def done(reports: Sequence[StageReport]) -> None:
            if all(reports):
                self._commit_block(block, reports, calls)
            else:  # inline actors take turns
                self._train(block, arguments)

        extra_s = 4 * len(block.steps) * min(self._step_s, self._deadline_s)
        payloads = [2] * len(arguments)
        calls = self._group.call("train", arguments, done, payloads=payloads, extra_s=extra_s)

    # ------------------------------------------------------------ results

    def _rolled_back(self, why: str, died: bool) -> None:
        errors, self._group.errors = self._group.errors, []
        rejection = next((str(e) for e in errors if isinstance(e, NonFinite)), "")
        self._journal.write("reduce/rolled_back", step=self.steps, why=rejection or why)
        if any(isinstance(error, PayloadLost) for error in errors):
            self.feed.redraw_lost(suspected=True)
            self.team.recover()
        self._rollbacks += not (died or rejection)
        if self._rollbacks > MAX_ROLLBACKS:
            raise QuorumError(f"The pipeline stages failed {self._rollbacks} times in a row: {why}")
        self._length, self._idle_since = 1, time.monotonic()
        self._repeat_lost_steps()

    def _repeat_lost_steps(self) -> None:
        super()._repeat_lost_steps()
        self.learners.steps = self.steps

    def _commit_block(
        self, block: StageBlock, reports: Sequence[StageReport], calls: Sequence[ActorFuture]
    ) -> None:
        for stage, ranks in enumerate(block.routes):
            if len({reports[rank].weights for rank in ranks}) > 1:
                raise QuorumError(
                    f"The replicas of stage {stage} diverged after step {self.steps}. Check that "
                    "the optimizer is deterministic and that they run on the same hardware."
                )
        self._rewound = False  # this block has replaced any state that was lost
        self._states.copies = [[calls[r].payloads for r in sorted({*rs})] for rs in block.routes]
        names, count = [call.node.name for call in calls], len(block.steps)
        total_s = max(report.updates[max(block.steps)][2] for report in reports)
        overhead_s = max(report.overhead_s for report in reports)
        for name, report in zip(names, reports, strict=True):
            self._journal.write(
                "stages/block",
                step=self.steps,
                value=count,
                learner=name,
                schedule=block.schedule,
                memory_bytes=report.memory_bytes,
                activation_bytes=report.activation_bytes,
                idle_s=report.idle_s,
                deferred=report.deferred,
                in_bubbles=report.in_bubbles,
                **{
                    f"{kind}_bytes": report.sent_bytes[kind]
                    for kind in ("forward", "backward", "averaging")
                },
            )
        began = time.time() - total_s - overhead_s
        for step, parts in block.steps.items():
            norms, rates, ends = zip(
                *(reports[ranks[0]].updates[step] for ranks in block.routes), strict=True
            )
            at, losses = began + max(ends), {}
            write: Callable[..., None] = partial(self._journal.write, t=at, step=step)
            for part in parts:
                rank = block.routes[-1][part % len(block.routes[-1])]
                report = reports[rank]
                terms = report.losses[step, part]
                busy_s = (total_s - report.idle_s) / len(report.losses)
                loss = {"value": terms["total"], "terms": terms, "busy_s": busy_s}
                write("learner/loss", learner=names[rank], part=part, **loss)
                losses[micro_batch_name(part)] = terms["total"]
            if parts and rates[0] is not None:
                write("learner/lr", value=rates[0])
            self._record_step(parts, losses, norm=math.hypot(*norms), busy_s=0.0, t=at)
        self.team.steps = self.learners.steps = self.steps
        self._rollbacks, self._step_s = 0, total_s / count
        wanted = math.ceil(max(BLOCK_S, overhead_s / OVERHEAD) / self._step_s)
        self._length = min(MAX_STEPS, wanted, 8 * self._length)
        self._prefetch()

    def _record_step(self, parts: Sequence[int], losses: dict[str, float], **fields: Any) -> None:
        prepared = self.feed.take()
        assert prepared is not None
        used = {micro_batch_name(part): part for part in parts}
        bad = [part for step, part in self._group.rejected if step == prepared.step]
        self._group.rejected -= {(prepared.step, part) for part in bad}
        receipt = {
            "step": prepared.step,
            "heard": [micro_batch_name(part) for part in sorted(prepared.batches)],
            "missing": [],
            "used": [*used],
            "reason": "" if used else f"fewer than {self._quorum} micro-batches had finite values",
            "suspects": {micro_batch_name(part): "its values were not finite" for part in bad},
            "norms": {},
        }
        step = TrainingStep(prepared=prepared, parts=used, losses=losses, non_finite=bool(bad))
        self._record(step, receipt | fields)
