"""Collect the summary's `cost` from the final rollouts and from what the source has measured."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from workflow.config.source import SourceConfig
from workflow.driver.context import DataContext
from workflow.errors import DataError
from workflow.ingest.ensemble.history import read_history
from workflow.scoring.cost import StepCost, Timing, describe_hosts, describe_threads
from workflow.state.journal import Event
from workflow.state.journal_reader import events_reversed
from workflow.streams.sst.step_range import StepRange
from workflow.system.output_timer import Pace
from workflow.system.plural import counted


def step_cost(run: DataContext) -> StepCost | None:
    """Return None unless the final weights were rolled out."""
    rollouts = run.validator.rollouts if run.losses else None
    if not (rollouts and rollouts.verdict and rollouts.cost):
        return None
    device, *_ = run.training.hardware.get("devices") or ["CPU"]
    on = describe_threads(device, run.plan.config.learners.thread_count)
    cost = replace(rollouts.cost, model=rollouts.cost.model._replace(on=on))
    if _reads_files(run.config.source):
        return replace(cost, from_files=True)
    return _with_simulation(cost, run)


def _reads_files(source: SourceConfig) -> bool:
    if source.producer is not None:
        return str(source.producer.get("use")).startswith("producers.recording:")
    if source.ensemble is not None:
        return bool(source.ensemble.files)
    return not source.simulation_can_wait


def _with_simulation(cost: StepCost, run: DataContext) -> StepCost:
    """Prefer what the simulation's own process has measured to what the readers have seen."""
    source = run.config.source
    if source.ensemble is not None:
        paces = [member.pace for member in read_history(run.folder).members if member.pace]
        return cost.with_paces(paces, cost.outputs, "1 member")
    if source.contact is not None:
        pace = StepRange(source.contact).stored_pace(since_s=run.began)
        processes = ""
    else:
        pace = Pace.from_stored(_last_event(run.folder, "producer/iteration"))
        ranks = len(_last_event(run.folder, "producer/start").get("ranks", ()))
        processes = counted(ranks, "rank") if ranks else "1 process"
    if pace is not None:
        return cost.with_paces([pace], cost.outputs, processes)
    if (interval_s := run.meter.free_interval_s()) is None:
        return cost
    hosts = (sample.box.host or "" for sample in run.validator.windows.samples())
    on = describe_hosts(hosts, processes)
    return replace(cost, simulation=Timing(cost.outputs * interval_s, on, estimated=True))


def _last_event(folder: Path, name: str) -> Event:
    """Return the producer's newest, also of an earlier start, or no fields."""
    files = (folder / "journal").glob("producer-*.jsonl")
    for file in sorted(files, key=lambda file: -int(file.stem.removeprefix("producer-"))):
        with suppress(OSError, DataError):
            for _, event in events_reversed(file, [name]):
                return event
    return {}
