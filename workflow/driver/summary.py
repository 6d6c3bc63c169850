"""Collect the results of a run and write summary.json."""

from __future__ import annotations

import logging
import operator
import resource
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from workflow.data.types import Key, StreamState
from workflow.driver.context import DataContext
from workflow.driver.cost import step_cost
from workflow.driver.folder import write_json
from workflow.driver.monitoring.pipeline import Pipeline
from workflow.errors import CheckpointError, DataError
from workflow.ingest.ensemble.report import ensemble_summary
from workflow.monitor.run_warnings import read_warnings
from workflow.runtime.executor import ActorHandle, Executor, gather_results
from workflow.state.checkpoint import BEST, INCOMPLETE, list_checkpoints, read_metadata
from workflow.state.journal import read_journal
from workflow.state.ledger import PASSED_OVER, Balance, BoxOutcome
from workflow.system.warning_spool import UNLISTED
from workflow.training.membership.learner_group import LearnerMember

log = logging.getLogger(__name__)

OF_BOXES = {  # producer journal event -> outcome of the boxes that it lists
    "producer/iteration": None,  # produced, no outcome yet
    "producer/dropped": BoxOutcome.DROPPED,
    "producer/unread": BoxOutcome.LOST,
}
QUEUE = (  # writer counters that the summary includes
    "queued", "dropped", "spilled", "drained", "waiting", "high_water", "blocked_s", "no_reader_s",
)  # fmt: skip


def collect_digests(executor: Executor, learners: Sequence[LearnerMember]) -> dict[str, str]:
    """Return the weight digest of every learner that responds."""
    return gather_results(executor, {m.name: executor.call(m.node, "digest") for m in learners})


def peak_memory(executor: Executor, nodes: Sequence[ActorHandle]) -> dict[str, int]:
    """Return the largest peak resident memory of each kind of process, in bytes."""
    calls = {node.name: executor.about(node) for node in nodes}
    kinds = {node.name: node.kind for node in nodes}
    peaks: dict[str, int] = {}
    for name, facts in gather_results(executor, calls, within_s=5.0).items():
        kind = kinds[name]
        peaks[kind] = max(peaks.get(kind, 0), facts.peak_bytes)
    own = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return {"driver": own, **peaks}


def write_summary(run: DataContext) -> dict[str, Any]:
    """Reconcile the ledger with the producer's journal, and write summary.json."""
    run.meter.write()
    summary = summarise(run)
    try:
        write_json(run.folder / "summary.json", summary)
    except OSError as e:
        run.fail(f"summary.json could not be written: {e}")
        summary |= {"status": run.status, "reason": run.reason}
    return summary


def _simulation_wait(run: DataContext, measured: float | None) -> dict[str, object] | None:
    """Prefer what the run's own producer has measured to the readers' bound."""
    wait = run.meter.simulation_wait()
    if wait is None or "fraction" not in wait or measured is None or run.config.source.ensemble:
        return wait
    return wait | {"fraction": measured, "measured": True}


def summarise(run: DataContext) -> dict[str, Any]:
    """Return the summary of a run. Every key is present even if the run failed at the start."""
    _enter_unread(run)
    run.ledger.reconcile()
    produced = producer_stats(run)
    balance = close_ledger(run)
    if run.status != "failed" and (problem := _problem(run, balance)):
        run.fail(problem)
    if divergence := run.divergence():
        run.reason = run.reason.rstrip(".")
        run.fail(f"The run {divergence['message']}")
    _warn_of_unreached_limit(run)
    wall_s = time.time() - run.began
    training, ingest = getattr(run, "training", None), getattr(run, "ingest", None)
    losses = run.losses
    agreed = Counter(run.digests.values()).most_common(1)
    steps = training.steps if training else 0
    samples = training.feed.pacing.samples if training else 0
    first_at = training.first_step_at if training else None
    training_s = time.time() - first_at if first_at else 0.0
    producer_s = produced.get("wall_s", 0.0)
    stalled = produced["blocked_s"] / producer_s if producer_s else None
    rollout = run.validator.rollouts.verdict if losses else None
    cost = step_cost(run)
    outlook = run.departure.outlook
    state = ingest.status.state if ingest else None
    return {
        "status": run.status,
        "reason": run.reason,
        "kind": run.kind,
        "divergence": divergence,
        "best": _best(run),
        "checkpoint": _newest_checkpoint(run),
        "damaged_frames": run.damaged_frames,
        "signal": run.stop_asked or None,
        "pipeline": _pipeline(run),
        "stream_state": state.value if state else None,
        "frames_produced": balance.produced,
        "frames_seen": balance.received,
        "frames_lost": balance.fates["lost"],
        "frames_dropped": balance.fates["dropped"],
        "iterations": ingest.iterations + ingest.in_flight.earlier if ingest else 0,
        "partners": ingest.stream_join.counts() if ingest else {},
        "samples": samples,
        "held_out_samples": balance.fates["held_out"],
        "training_steps": steps,
        "loss_first": losses.get("first", {}).get("total"),
        "loss_last": losses.get("last", {}).get("total"),
        "losses": losses,
        "validation": run.validator.facts(),
        **run.validator.scores(),
        "rollout": rollout.to_stored() if rollout else None,
        "cost": cost.to_stored() if cost else None,
        "remedy": run.validator.remedy,
        "forgetting": {
            **run.validator.matrix.as_dict(),
            "busy_fraction": run.validator.busy_s / training_s if training_s else None,
        },
        "learner_wait_fraction": training.waited_s / training_s
        if training and training_s
        else None,
        "bottleneck": run.meter.result(),
        "producer_stall_fraction": stalled,
        "simulation_wait": _simulation_wait(run, stalled),
        "simulation_outlook": outlook.to_stored() if outlook else None,
        "stream_queue": {
            "on_full": run.config.source.stream.on_full if run.plan.producer else None,
            **produced["queue"],
        },
        "recording": [line for r in run.recorders.values() for line in r.summary()],
        "steps_skipped": training.feed.pacing.skipped if training else 0,
        "steps_lost": training.lost if training else 0,
        "steps_redrawn": training.redrawn if training else 0,
        "updates_skipped": training.skipped if training else 0,
        "steps_unprotected": training.unprotected if training else 0,
        "suspects": dict(training.suspects) if training else {},
        "scheme": None,
        "devices": [],
        **(training.hardware if training else {}),
        "restarts": run.replaced(),
        "learners_alive": len(run.digests),
        "weights_digest": agreed[0][0] if agreed else None,
        "weights_agree": len(set(run.digests.values())) == 1 if run.digests else None,
        "ledger_closed": balance.closed,
        "ledger": balance.as_dict(),
        **ensemble_summary(run.config, run.folder, run.ledger),
        "bytes": vars(run.ledger.bytes),
        "checkpoint_bytes": run.written_bytes(),
        "first_step_s": first_at - run.began if first_at else None,
        "wall_s": wall_s,
        "rates": rates(run, balance, produced, wall_s, training_s),
        "peak_memory_bytes": {**run.peaks, **produced["peaks"]},
        "warnings": read_warnings(run.folder).lines(),  # last, as the entries above may warn
    }


def _pipeline(run: DataContext) -> dict[str, object] | None:
    if not hasattr(run, "ingest"):
        return None
    pipeline = Pipeline.of(
        run.config,
        transform_actors=len(run.ingest.readers),
        learners=len(run.training.hardware.get("devices", ())),
        inline=run.inline,
    )
    return pipeline.to_stored()


def _warn_of_unreached_limit(run: DataContext) -> None:
    limits = run.config.limits
    if run.status == "ended" and limits.max_steps and run.training.steps < limits.max_steps:
        log.warning(
            "The data ended after %d of the %d steps that limits.max_steps allows. To take the "
            "rest on the replay buffer, set limits.steps_after_end=%d.",
            run.training.steps,
            limits.max_steps,
            limits.steps_after_end + limits.max_steps - run.training.steps,
            extra=UNLISTED,  # it would be wrong after a resume
        )


def _best(run: DataContext) -> dict[str, Any] | None:
    """Return the ranking in the newest checkpoint; see `BestCheckpoint`."""
    for path in list_checkpoints(run.folder):
        with suppress(CheckpointError):
            return read_metadata(path).get(BEST)
    return None


def _newest_checkpoint(run: DataContext) -> dict[str, Any] | None:
    """Return its name and step, and why it has only weights, if so."""
    for path in list_checkpoints(run.folder):
        with suppress(CheckpointError):
            facts = read_metadata(path)
            return {"name": path.name, "step": facts["step"], INCOMPLETE: facts.get(INCOMPLETE)}
    return None


def _problem(run: DataContext, balance: Balance) -> str:
    """Return why a run that raised no error has failed all the same, or an empty string."""
    if not balance.closed:
        return f"The ledger does not close: {'; '.join(balance.open[:3])}."
    if run.digests and 2 * max(Counter(run.digests.values()).values()) <= len(run.digests):
        return f"The learners ended with different weights: {run.digests}."
    if run.stop_asked:
        return ""
    steps = run.training.steps
    if steps and (owed := _steps_owed(run, balance)) != steps:
        return f"The run took {steps} training steps, but {owed} were due."
    if steps > run.training.skipped:
        return ""
    if steps:
        return f"Nothing was learned: all {steps} updates were skipped: {run.training.last_skip}."
    if run.status == "stopped":  # a dataset was closed before its first batch
        return ""
    return f"No training step was taken: {_why_untrained(run, balance)}"


def _steps_owed(run: DataContext, balance: Balance) -> int:
    """Return the steps that the limits and the ledger's samples call for.

    This does not use the scheduler's count of samples or steps, so that it checks them.
    """
    limits = run.config.limits
    if run.status == "stopped":  # a dataset may be closed at any step
        by_limit = run.kind == "limits.max_steps"
        return (by_limit and limits.max_steps) or run.training.steps
    samples = balance.fates["trained"] + balance.fates["untrained"]
    pacing = run.feed.pacing
    return pacing.steps_for(samples, after_end=max(pacing.after_end, limits.steps_after_end))


def _why_untrained(run: DataContext, balance: Balance) -> str:
    pacing = run.feed.pacing
    if not balance.produced:
        return "the source delivered no data."
    missing = Counter({r: n for r, n in balance.reasons.items() if not r.startswith("untrained")})
    noun = "outputs" if balance.produced <= run.ingest.iterations else "frames"
    text = f"{pacing.samples} of {balance.produced} {noun} became training samples"
    text += "".join(f"; {boxes} were {reason}" for reason, boxes in missing.most_common(2))
    if not pacing.samples:
        return f"{text}."
    if pacing.warm:
        return f"{text}, too few for a step. Raise replay.batches_per_sample."
    return (
        f"{text}. Each of the {pacing.parts} replay shards needs {pacing.first_samples} samples to "
        f"start, and one has {min(pacing.per_shard)}. Use more data, or lower learners.count or "
        "replay.batch_size."
    )


def _enter_unread(run: DataContext) -> None:
    """Enter the boxes that readers had seen but not read when the run ended."""
    if (ingest := getattr(run, "ingest", None)) is None:
        return
    for key in ingest.in_flight.order.unassigned():
        run.ledger.produced(key)
    for key in ingest.in_flight.unread():
        run.ledger.produced(key)
        entry = run.ledger.entries[key]
        if run.status == "stopped" and not (entry.received or entry.fates):
            run.ledger.end(key, BoxOutcome.UNREAD)


def rates(
    run: DataContext,
    balance: Balance,
    produced: Mapping[str, Any],
    wall_s: float,
    training_s: float,
) -> dict[str, float | None]:
    """Return each stage's throughput in items or bytes per second of its active time."""
    training, ingest = getattr(run, "training", None), getattr(run, "ingest", None)
    if training is None or ingest is None:
        return {}

    def per_s(amount: float, time_s: float) -> float | None:
        return amount / time_s if time_s > 0 else None

    return {
        "producer_frames_per_s": per_s(balance.produced, produced.get("wall_s", 0.0)),
        "read_bytes_per_s": per_s(run.ledger.bytes.read, ingest.in_flight.read_s),
        "transform_frames_per_s": per_s(balance.transformed, ingest.in_flight.compute_s),
        "samples_per_s": per_s(training.feed.pacing.samples, wall_s),
        "training_steps_per_s": per_s(training.steps, training_s),
    }


def producer_stats(run: DataContext) -> dict[str, Any]:
    """Enter the producer's boxes in the ledger; return its timings, memory and queue counters."""
    facts: dict[str, Any] = {"blocked_s": 0.0, "wall_s": 0.0, "peaks": {}, "queue": Counter()}
    tiles = range(run.plan.config.source.tile_count)  # they replace the boxes that were written
    for file in sorted((run.folder / "journal").glob("producer-*.jsonl")):
        epoch = int(file.stem.removeprefix("producer-"))
        last: Mapping[str, Any] = {}
        try:
            for event in read_journal(file):
                for box in (tiles or event["boxes"]) if event["event"] in OF_BOXES else ():
                    key = Key(run.source.name_of(epoch), int(event["step"]), int(box))
                    if (fate := OF_BOXES[event["event"]]) is None:
                        run.ledger.published(key)
                    else:
                        run.ledger.undelivered(key, fate, why=event["why"])
                last = event if "wall_s" in event else last
        except DataError as e:
            run.journal.write("journal/broken", why=str(e))
        facts["blocked_s"] += float(last.get("blocked_s", 0.0))
        facts["wall_s"] += float(last.get("wall_s", 0.0))
        for name in QUEUE:
            if name in last:
                both = max if name == "high_water" else operator.add
                facts["queue"][name] = both(facts["queue"][name], last[name])
        if "peak_bytes" in last:
            facts["peaks"]["producer"] = int(last["peak_bytes"])
            if last["peak_bytes_rank"]:
                facts["peaks"]["rank"] = int(last["peak_bytes_rank"])
    return facts


def close_ledger(run: DataContext) -> Balance:
    """Give every remaining box an outcome, and return the balance."""
    ingest = getattr(run, "ingest", None)
    whys = {
        StreamState.PRODUCER_LOST: "the producer died before it was read",
        StreamState.ENDED: PASSED_OVER,
    }
    ends = ingest.status.ends if ingest is not None else {}
    left = run.status == "stopped" and ends.get(run.source.name) not in whys
    run.ledger.settle(
        unread=run.source.name if left else None,
        default_why="the run ended before it was read",
        by_stream={stream: whys[state] for stream, state in ends.items() if state in whys},
    )
    return run.ledger.balance()
