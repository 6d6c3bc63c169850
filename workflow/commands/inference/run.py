"""The loop of `billow infer`."""

from __future__ import annotations

import logging
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from workflow.commands.inference import layout
from workflow.commands.inference.actor import BoxResult
from workflow.commands.inference.output import PARAVIEW, Output, check_output
from workflow.commands.inference.paraview import ParaViewOutput
from workflow.commands.inference.pool import ActorPool
from workflow.commands.inference.source import WAIT_S, IterationQueue, Source, Work
from workflow.commands.inference.weights import RunWeights
from workflow.data.protocols import Transform
from workflow.data.types import QUIET
from workflow.errors import CheckpointError, ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.local.pipeline import DropReport
from workflow.runtime.executor import Executor, InlineExecutor
from workflow.scoring.model_verdict import Verdict
from workflow.state.plugin_code import changed_code
from workflow.system.process.signals import StopWaiting, stop_requests
from workflow.system.progress import Progress

log = logging.getLogger(__name__)

OBJECT_STORE_MB = 512
REASONS = 10  # distinct reasons for missing predictions that are logged


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of `billow infer`; see its help."""

    follow: bool = False
    trust: Sequence[str] = ()
    allow_changed_code: bool = False
    actors: int = 0
    threads: int = 1
    draws: int = 1
    queue: int = 8
    skip_every: int = 0
    lossless: bool = False
    readers: int = 1
    wait: float = 60.0
    parameters: Mapping[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        lowest = {"actors": 0, "threads": 1, "draws": 1, "queue": 2, "readers": 0, "wait": 0}
        for name, least in lowest.items():
            if not least <= (value := getattr(self, name)) <= 10**6:
                raise ConfigError(f"--{name} must be between {least} and 1000000, got {value}.")
        if self.skip_every < 0 or self.skip_every == 1:
            raise ConfigError(f"--skip-every must be 0 or at least 2, got {self.skip_every}.")


@dataclass
class Summary:
    """What an inference did.

    Attributes:
        counts: Of the `ActorPool`, and of iterations, boxes and bytes as shown by `text`.
        reasons: Boxes without a prediction, by reason.
        worst: The highest anomaly score, with its iteration and box.
    """

    counts: Counter[str] = field(default_factory=Counter)
    reasons: DropReport = field(default_factory=DropReport)
    worst: tuple[float, int, int] | None = None
    interrupted: bool = False
    source_lost: bool = False

    def add(self, work: Work, results: Sequence[BoxResult]) -> None:
        """Count one step of the output."""
        number = work.iteration.number
        skipping = any(r.skipped_blocks for r in results)
        self.counts.update(iterations=1, dropped=len(work.dropped), skipping=int(skipping))
        for box, result in zip(work.iteration.boxes, results, strict=True):
            self.counts.update(boxes=int(result.has_output()), state_bytes=result.state_bytes)
            if result.anomaly is not None:
                scored = result.anomaly, number, box.index
                self.worst = max(self.worst or scored, scored)
            if reason := result.reason:
                new = (reason, result.kind) not in self.reasons and len(self.reasons) < REASONS
                if new and result.kind not in QUIET:
                    log.warning(
                        "Iteration %d, box %d has no prediction: %s", number, box.index, reason
                    )
                self.reasons[reason, result.kind] += 1

    def text(self, *, with_actors: bool = True) -> str:
        """Return the report for the console."""
        c = self.counts
        skipped = f"blocks skipped in {c['skipping']} outputs, " if c["skipping"] else ""
        lines = [
            f"{c['iterations']} outputs written, with results for {c['boxes']} frames",
            f"back-pressure: {skipped}{c['dropped']} outputs dropped",
            *(
                f"{n} {'box' if n == 1 else 'boxes'} not scored: {reason}"
                for (reason, _), n in self.reasons.most_common(3)
            ),
        ]
        if with_actors:
            lines.append(
                f"sent to actors: {c['sent_bytes']:,} bytes; bytes saved: "
                f"{c['frame_bytes'] - c['sent_bytes']:,} by sending only changes, "
                f"{c['state_bytes']:,} by keeping earlier frames in the actors"
            )
        if c["missed"]:
            lines.append(f"{c['missed']} outputs were unreadable or discarded by the producer")
        if c["updates"]:
            lines.append(f"weights updated {c['updates']} times")
        if self.worst:
            lines.append("highest anomaly score: {:.3g} (iteration {}, box {})".format(*self.worst))
        if self.source_lost:
            lines.append("the source ended without being closed; for a slow file, raise --wait")
        return "\n".join(lines)


def infer(
    model: Path, on: Sequence[Path], out: Path, settings: Settings, screen: Progress
) -> Summary:
    """Apply a model to a source until it ends or a signal requests a stop.

    Args:
        model: A run folder, a checkpoint or an export.
        on: The source, followed by any secondary series.
        out: A new stream (.sst) or file (.bp5, .bp, .pvd).
        settings: The other options.
        screen: Receives progress messages.

    Raises:
        CheckpointError: The model cannot be loaded.
        ConfigError: A path is invalid, or the output exists.
        DataError: The source does not suit the model.
        StreamError: The source does not appear, or the output cannot be written.
    """
    check_output(out)
    if out.resolve() in {p.resolve() for path in on for p in (path, Path(f"{path}.sst"))}:
        raise ConfigError(f"--out {out} is also the source. Choose another name.")
    summary = Summary()
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="billow-infer-")))
        weights = _first_weights(model, scratch, settings, screen)
        arguments: dict[str, Any] = {
            "path": weights.file if weights else model.absolute(),
            "trust": (*settings.trust, *(weights.packages if weights else ())),
            "threads": settings.threads,
            "draws": settings.draws,
        }
        from learners.inference.predictor import Predictor

        predictor = Predictor(**arguments)
        chain = predictor.chain()
        about = predictor.about
        with changed_code(allowed=settings.allow_changed_code):
            predictor.verify(model)
        del predictor
        if failure := Verdict.of_header(about).describe_failure(model):
            log.warning("%s", failure)
        if "tiles" not in about:
            log.warning("%s lacks the run's tiles and output period. Export it again.", model)
        source = Source(on, chain, about, settings.wait, settings.parameters)
        executor = stack.enter_context(closing(_executor(settings.actors)))
        pool = ActorPool(
            executor, settings.actors or 1, returns_truth=out.suffix == PARAVIEW, **arguments
        )
        stop = stack.enter_context(stop_requests())
        step = about["step"]
        span = _state_span(chain)
        screen.print(f"{model}: training step {step}, on {on[0]}, to {out}")
        if out.suffix == ".sst" and settings.readers:
            screen.print(f"{out}: the first step waits for {settings.readers} reader(s)")
        queue = IterationQueue(
            source.read(),
            size=max(settings.queue, span + 1) if source.live else 1,
            lossless=settings.lossless or not source.live,
        )
        stack.callback(queue.close)
        check_output(out)  # again, since the wait for weights may have been long
        stack.callback(_remove_if_empty, out, summary)
        output: Output | ParaViewOutput
        if out.suffix == PARAVIEW:
            output = ParaViewOutput(out, chain, about)
        else:
            output = Output(out, layout.attributes(about), settings.readers, lambda: stop.asked)
        with suppress(StopWaiting), output, screen:
            while not stop.asked and not queue.over():
                screen.turn(lambda: "; ".join(summary.text().splitlines()[:2]))
                if (work := queue.take()) is None:
                    continue
                if settings.follow and weights and weights.update():
                    pool.load(weights.file)
                    step = weights.step
                    summary.counts["updates"] += 1
                for earlier in work.context[-span:] if span else ():
                    pool.process(earlier.frames, None)
                skip_every = settings.skip_every if work.behind else 0
                results = pool.process(work.iteration.frames, skip_every)
                if isinstance(output, ParaViewOutput):
                    output.put(work, results)
                else:
                    output.put(layout.variables(work, results, step))
                summary.add(work, results)
    summary.counts.update(pool.counts, missed=sum(report.missed for report in source.reports))
    summary.interrupted = stop.asked
    summary.source_lost = source.reports[-1].lost
    if not summary.counts["boxes"] and not stop.asked:
        records = {record for report in source.reports for record in report.records}
        raise summary.reasons.no_samples(on[0], chain, records)
    return summary


def _first_weights(
    model: Path, scratch: Path, settings: Settings, screen: Progress
) -> RunWeights | None:
    """Return the weights of a run or checkpoint, or None for an export."""
    if not model.exists():
        raise ConfigError(f"{model}: there is no such run folder or exported model.")
    if settings.follow and not (model / "config.yaml").is_file():
        raise ConfigError(f"--follow needs a run folder, and {model} is not one.")
    if not model.is_dir():
        return None
    weights = RunWeights(model, scratch, settings.trust)
    if not weights.update() and settings.follow:
        screen.print(f"{model}: waiting for the first checkpoint")
        ended = False
        while not weights.update() and not ended:
            ended = (model / "summary.json").exists()
            time.sleep(WAIT_S)
    if weights.step is None:
        raise CheckpointError(
            f"{model} has no usable checkpoint. If it is a run that has just started, add --follow."
        )
    return weights


def _executor(actors: int) -> Executor:
    if not actors:
        return InlineExecutor()
    from workflow.runtime.ray_executor import RayExecutor  # loads Ray

    executor = RayExecutor(address=None, object_store_mb=OBJECT_STORE_MB, cpus={}, gpus={})
    executor.share_gpus("inference", actors)
    return executor


def _state_span(chain: Sequence[Transform]) -> int:
    """Return the number of earlier outputs that a sample depends on."""
    windows = chains.time_windows(chain)
    return chains.history_length(chain) + ((windows.length - 1) * windows.stride if windows else 0)


def _remove_if_empty(out: Path, summary: Summary) -> None:
    if not summary.counts["boxes"]:
        shutil.rmtree(out, ignore_errors=True)
