"""Start or resume a run. The command line and `import billow` both come through here."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from workflow.config.loader import Config, load_config, read_run_config
from workflow.config.member_hosting import actors_compute
from workflow.data.saved_objects import forget_changeable
from workflow.driver.checkpoints import continuation, curriculum
from workflow.driver.checkpoints.resume import (
    LoadedCheckpoint,
    check_compatible,
    check_continuable,
    find,
    prepare_folder,
)
from workflow.driver.folder import describe_run, make_run_folder
from workflow.driver.planning.plan import Plan, plan
from workflow.driver.planning.recipe import with_earlier_threads
from workflow.driver.planning.schedule_length import with_earlier_length
from workflow.driver.run import make_run
from workflow.driver.source.departure import announcing_start
from workflow.driver.source.live_streams import LiveStreams
from workflow.driver.undo import FolderState
from workflow.errors import ConfigError, RunFailed
from workflow.migrations.stored_text import keep_stored_text
from workflow.monitor.loggers.processes import Loggers, check_loggers
from workflow.monitor.run_warnings import holding_warnings, journaling_warnings
from workflow.runtime.ray_private import fork_server
from workflow.state.checkpoint import list_checkpoints
from workflow.state.run_lock import run_lock
from workflow.state.source_facts import layout_overrides
from workflow.streams.layouts.store import warn_once
from workflow.streams.openpmd.step import take_warnings
from workflow.system.garbage import collection_paused

log = logging.getLogger(__name__)

PathLike = str | os.PathLike[str]
ConfigLike = PathLike | Mapping[str, Any] | Config
# Entered with the folder while the run executes; yields a function that the run loop calls.
Observer = Callable[[Path, Plan], AbstractContextManager[Callable[[], None]]]


def load_plan(config: ConfigLike, *overrides: str) -> Plan:
    """Load a config and build its plug-ins, naming the file in any ConfigError."""
    return _plan_of(load_config(config, *overrides), config)


@contextmanager
def _planned(
    config: ConfigLike,
    *overrides: str,
    inline: bool,
    saved: LoadedCheckpoint | None = None,
    continued: Path | None = None,
) -> Iterator[Plan]:
    """Like `load_plan`, for a run in the body. The actors' imports proceed beside the driver's."""
    with ExitStack() as stack:
        stack.callback(forget_changeable)
        take_warnings()  # those of streams that this process has read before
        warn_once.cache_clear()
        given = load_config(config, *overrides)
        loaded = given if saved is None else read_run_config(saved.home, overrides)
        stack.enter_context(announcing_start(loaded, inline=inline))
        if not inline:
            stack.enter_context(fork_server.for_learners(loaded))
        if saved is not None:
            keep_stored_text([loaded.learners.model, loaded.transforms.chain], saved.facts["kept"])
        if saved is not None and any("unroll" in override for override in overrides):
            loaded = curriculum.with_adapted_validation(loaded, read_run_config(saved.home))
        if continued is not None:
            loaded = with_earlier_threads(with_earlier_length(loaded, continued), continued)
        built = replace(_plan_of(loaded, config), given=given)
        check_loggers(built.config)
        has_readers = not (inline or actors_compute(loaded.source, inline=False))
        with fork_server.for_readers(loaded) if has_readers else nullcontext():  # while Ray starts
            yield built


def _plan_of(loaded: Config, config: ConfigLike) -> Plan:
    try:
        with collection_paused():  # plug-ins import PyTorch
            return plan(loaded)
    except ConfigError as e:
        if isinstance(config, str | os.PathLike):
            raise ConfigError(f"{config}: {e}") from e
        raise


@holding_warnings()
def launch(
    config: ConfigLike,
    *overrides: str,
    out: PathLike | None,
    inline: bool,
    saved: LoadedCheckpoint | None = None,
    observer: Observer = lambda folder, plan: nullcontext(lambda: None),
    announce: Callable[[str], None] = log.warning,
) -> tuple[Path, dict[str, Any]]:
    """Execute a run, from the checkpoint `saved` if given, and return its folder and summary."""
    known = set(list_checkpoints(saved.home)) if saved else set()
    as_trained = layout_overrides(saved.facts) if saved else []
    with _planned(config, *as_trained, *overrides, inline=inline, saved=saved) as built:
        place = None if out is None else Path(out).expanduser()
        if saved is None:
            folder = make_run_folder(place, built.config.name)
        else:
            summary = _finished(built, saved.home)
            check_compatible(built, saved)
            if summary and summary["training_steps"] == saved.facts["step"]:
                announce(continuation.describe_finished(saved.home, summary))
                if place is None:
                    return saved.home, summary
            folder = saved.home if place is None else prepare_folder(saved, place)
        with run_lock(folder) as driver_dead:
            before = None
            if saved is not None and place is None:
                if set(list_checkpoints(folder)) - known:  # the previous driver was still stopping
                    check_compatible(built, saved := find(folder))
                before = FolderState(folder)
                prepare_folder(saved, None, driver_dead=driver_dead)
            return _execute(built, folder, saved, before, inline=inline, observer=observer)


@holding_warnings()
def continue_run(
    config: ConfigLike,
    *overrides: str,
    out: PathLike,
    inline: bool,
    observer: Observer = lambda folder, plan: nullcontext(lambda: None),
    announce: Callable[[str], None] = lambda text: None,
) -> tuple[Path, dict[str, Any]]:
    """Start the run in `out`, resume it, or leave it if it has finished; see `launch`."""
    folder = Path(out).expanduser().resolve()
    with _planned(config, *overrides, inline=inline, continued=folder) as built:
        continuation.check_folder(folder)
        with run_lock(folder) as driver_dead:
            if summary := _finished(built, folder):
                if list_checkpoints(folder):  # another model must not pass for finished
                    check_continuable(built, find(folder))
                announce(continuation.describe_finished(folder, summary))
                live = LiveStreams(built.config, inline=inline)
                live.leave_for_good(folder, f"the run in {folder} has finished")
                return folder, summary
            before = FolderState(folder) if list_checkpoints(folder) else None
            saved = continuation.prepare(folder, built, driver_dead=driver_dead)
            if saved is not None:
                announce(f"resuming from {saved.path.name} of {folder}")
            return _execute(built, folder, saved, before, inline=inline, observer=observer)


def _execute(
    built: Plan,
    folder: Path,
    saved: LoadedCheckpoint | None,
    before: FolderState | None,
    *,
    inline: bool,
    observer: Observer,
) -> tuple[Path, dict[str, Any]]:
    """Execute a run. If a resume is refused, return its folder to the state `before`."""
    try:
        describe_run(folder, built, inline=inline, command=sys.argv)
    except OSError as e:
        if before is not None:
            before.restore()
        raise RunFailed(f"Cannot write to the run folder {folder}: {e}", folder) from e
    loggers, summary = Loggers(built.config, folder), None

    def on_turn() -> None:
        refresh()
        loggers.turn()

    with journaling_warnings(folder):
        try:
            with observer(folder, built) as refresh:
                started = make_run(built, folder, inline=inline, on_turn=on_turn, saved=saved)
                started.refresh = refresh
                summary = started.go()
        finally:
            loggers.close(summary)
    fruitless = summary["status"] == "failed" and not started.advanced()
    if before is not None and (started.refused or (fruitless and before.lacks_checkpoints())):
        before.restore()
    return folder, summary


def _finished(built: Plan, folder: Path) -> dict[str, Any] | None:
    """Return the summary of a run that has finished, and send its loggers what they have missed."""
    summary = continuation.finished_summary(folder, built.config, iterations=built.iterations)
    if summary and built.config.loggers:
        Loggers(built.config, folder, unfinished=True).close(summary)
    return summary
