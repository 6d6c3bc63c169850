"""Aliases that keep the module paths and names of earlier releases working.

To move a module or rename a module-level name, add one line to `MODULES` or `NAMES` at the end of
this file. Entries may chain, so existing lines never need to change.

An old module path imports the same module object as its new path, so `isinstance`, unpickling and
`use:` strings work with either. Old names are served by a module `__getattr__`: they can be read,
but patching one does not affect code that uses the new name. Type checkers do not see the aliases,
so mypy rejects them inside this project.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any


def install(package: str) -> None:
    """Enable the aliases of a top-level package. Call this from its `__init__`."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
    _add_aliases(sys.modules[package])


def canonical(path: str) -> str:
    """Return the current spelling of "package.module:Name" without importing anything.

    Paths that have no alias are returned unchanged.
    """
    path = _in_current_module(path)
    renamed = _renames().get(path)
    return path if renamed is None else canonical(renamed)


def canonical_specs(value: Any) -> Any:
    """Return a copy of nested JSON values in which every `use` path is canonical."""
    if isinstance(value, list):
        return [canonical_specs(item) for item in value]
    if isinstance(value, dict):
        return {
            key: canonical(item)
            if key == "use" and isinstance(item, str)
            else canonical_specs(item)
            for key, item in value.items()
        }
    return value


def _current_module(name: str) -> str:
    while name in MODULES:
        name = MODULES[name]
    return name


def _in_current_module(path: str) -> str:
    module, colon, name = path.partition(":")
    return _current_module(module) + colon + name


@cache
def _renames() -> dict[str, str]:
    """Return `NAMES` with current module paths as keys and full paths as values."""
    return {
        _in_current_module(old): new if ":" in new else f"{old.partition(':')[0]}:{new}"
        for old, new in NAMES.items()
    }


@cache
def _modules_with_aliases() -> frozenset[str]:
    parents = {old.rpartition(".")[0] for old in MODULES}
    return frozenset({*MODULES, *parents, *(path.partition(":")[0] for path in _renames())})


def _add_aliases(module: ModuleType) -> None:
    """Make a module serve its old names and old submodules as attributes."""
    namespace, own = vars(module), module.__name__
    fallback = namespace.get("__getattr__")

    def get(name: str) -> Any:
        path, submodule = f"{own}:{name}", f"{own}.{name}"
        if submodule in MODULES:
            return import_module(submodule)
        # `from package import submodule` tries the attribute first; that must import nothing else.
        if (
            not name.startswith("__")
            and (current := canonical(path)) != path
            and PathFinder.find_spec(submodule, namespace.get("__path__", [])) is None
        ):
            home, _, new = current.partition(":")
            return getattr(import_module(home), new)
        if fallback is not None:
            return fallback(name)
        raise AttributeError(f"module {own!r} has no attribute {name!r}")

    def names() -> list[str]:
        forwarded = dir(import_module(MODULES[own])) if own in MODULES else []
        return sorted({*namespace, *namespace.get("__all__", ()), *forwarded})

    namespace["__getattr__"] = get
    namespace.setdefault("__dir__", names)


class _Finder:
    """Find old module paths, and current modules that have old names."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is None or name not in _modules_with_aliases():
            return None
        # A module that became a package, such as workflow.config, is loaded from its files.
        if name in MODULES and not MODULES[name].startswith(f"{name}."):
            return ModuleSpec(name, _MovedLoader())  # type: ignore[arg-type]
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _AliasingLoader(name, spec.loader.path)
        return spec


class _AliasingLoader(SourceFileLoader):
    """Load a source file and add its aliases."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _add_aliases(module)


class _MovedLoader:
    """Load an old module path as the module that replaced it."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_current_module(module.__name__))

    def get_code(self, name: str) -> CodeType:
        """Support `python -m old.path`."""
        call = f"run_module({_current_module(name)!r}, run_name='__main__', alter_sys=True)"
        return compile(f"import runpy; runpy.{call}", name, "exec")


# Old module path -> new module path.
MODULES: dict[str, str] = {
    "learners.choices": "learners.replay_policies",
    "learners.evaluation.guesses": "learners.evaluation.predictors",
    "learners.evaluation.judgement": "learners.evaluation.evaluator",
    "learners.evaluation.measures": "learners.evaluation.metrics",
    "learners.evaluation.pictures": "learners.evaluation.plots",
    "learners.liars": "learners.testing.byzantine",
    "learners.reducers.checked": "learners.reducers.replica",
    "learners.reducers.peers": "learners.testing.averaging",
    "learners.reducers.spacing": "learners.reducers.pairwise",
    "learners.reducers.stepping": "learners.reducers.optimizer_shard",
    "learners.reducers.virtual": "learners.testing.voting",
    "producers.cells": "producers.solver.cells",
    "producers.course": "producers.simulation",
    "producers.crossing": "producers.solver.crossing",
    "producers.fields": "producers.solver.fields",
    "producers.flow_course": "producers.flow",
    "producers.gathering": "producers.parallel.rendezvous",
    "producers.hosts": "producers.parallel.hosts",
    "producers.kernels": "producers.solver.kernels",
    "producers.layout": "producers.solver.layout",
    "producers.link": "producers.parallel.halo",
    "producers.outputs": "producers.parallel.ranks",
    "producers.pic": "producers.solver.pic",
    "producers.pictures": "producers.plots",
    "producers.plasma": "producers.solver.plasma",
    "producers.pushing": "producers.solver.push",
    "producers.radiation_bins": "producers.farfield.bins",
    "producers.radiation_kernels": "producers.farfield.kernels",
    "producers.radiation_sums": "producers.farfield.sums",
    "producers.ranks": "producers.parallel.ranks",
    "producers.splines": "producers.solver.splines",
    "producers.unrolled": "producers.solver.unrolled",
    "producers.vectors": "producers.solver.vectors",
    "workflow.adding": "workflow.aggregation.sharded",
    "workflow.assignments": "workflow.ingest.assignments",
    "workflow.averaging.choices": "workflow.averaging.strategies",
    "workflow.batches": "workflow.state.journal_reader",
    "workflow.chain": "workflow.ingest.chain",
    "workflow.checking": "workflow.aggregation.replicated",
    "workflow.checkpoint": "workflow.state.checkpoint",
    "workflow.cli": "workflow.cli.app",
    "workflow.cluster": "workflow.runtime.ray_executor",
    "workflow.columns": "workflow.monitor.run_data",
    "workflow.coming": "workflow.driver.source_schema",
    "workflow.config": "workflow.config.loader",
    "workflow.copies": "workflow.streams.copier",
    "workflow.crews": "workflow.aggregation.replicated",
    "workflow.csv_files": "workflow.monitor.csv_files",
    "workflow.curve": "workflow.monitor.curve",
    "workflow.deal": "workflow.ingest.partition",
    "workflow.doctor": "workflow.cli.doctor",
    "workflow.epochs": "workflow.driver.source_restarts",
    "workflow.estimate": "workflow.driver.estimate",
    "workflow.evaluate": "workflow.driver.evaluate",
    "workflow.evaluate_command": "workflow.cli.evaluate",
    "workflow.exam": "workflow.training.validation",
    "workflow.faults": "workflow.runtime.faults",
    "workflow.feed": "workflow.training.batch_scheduler",
    "workflow.finish": "workflow.driver.summary",
    "workflow.folder": "workflow.driver.folder",
    "workflow.forgetting": "workflow.state.forgetting",
    "workflow.graph": "workflow.runtime.executor",
    "workflow.handout": "workflow.ingest.secondary_actor",
    "workflow.head": "workflow.runtime.head_monitor",
    "workflow.heartbeat": "workflow.state.liveness",
    "workflow.heldout": "workflow.training.held_out",
    "workflow.inbox": "workflow.runtime.dispatcher",
    "workflow.inlet": "workflow.ingest.cursor",
    "workflow.intake": "workflow.ingest.coordinator",
    "workflow.journal": "workflow.state.journal",
    "workflow.keeper": "workflow.driver.checkpointer",
    "workflow.ledger": "workflow.state.ledger",
    "workflow.ledger_table": "workflow.state.ledger",
    "workflow.links": "workflow.aggregation.link_probe",
    "workflow.load": "workflow.monitor.run_data",
    "workflow.matching": "workflow.ingest.stream_join",
    "workflow.metrics": "workflow.monitor.prometheus",
    "workflow.mirror": "workflow.monitor.tensorboard",
    "workflow.new_files": "workflow.utils.files",
    "workflow.nodes": "workflow.driver.factory",
    "workflow.overrides": "workflow.config.loader",
    "workflow.pacing": "workflow.training.pacing",
    "workflow.page.beside": "workflow.page.server_main",
    "workflow.page.kept": "workflow.page.cache",
    "workflow.page.picture": "workflow.page.state",
    "workflow.page.words": "workflow.page.labels",
    "workflow.past": "workflow.state.step_log",
    "workflow.pictures": "workflow.monitor.thumbnails",
    "workflow.plan": "workflow.driver.plan",
    "workflow.png_files": "workflow.page.png_files",
    "workflow.processes": "workflow.utils.processes",
    "workflow.produce": "workflow.driver.producer_main",
    "workflow.progress": "workflow.utils.progress",
    "workflow.readers": "workflow.ingest.readers",
    "workflow.record": "workflow.driver.recorder",
    "workflow.recorder": "workflow.driver.recorder_main",
    "workflow.recorders": "workflow.driver.recording",
    "workflow.reducer_section": "workflow.config.schema",
    "workflow.reducers": "workflow.driver.factory",
    "workflow.reducing": "workflow.aggregation.base",
    "workflow.replay": "workflow.cli.replay",
    "workflow.replay_step": "workflow.cli.replay_step",
    "workflow.report": "workflow.cli.console",
    "workflow.report_command": "workflow.cli.report",
    "workflow.report_html": "workflow.monitor.report_html",
    "workflow.resume": "workflow.driver.resume",
    "workflow.run": "workflow.driver.run",
    "workflow.sections": "workflow.config.schema",
    "workflow.simulate": "workflow.cli.simulate",
    "workflow.sources": "workflow.driver.sources",
    "workflow.standing": "workflow.streams.status",
    "workflow.stepping": "workflow.training.sharded_optimizer",
    "workflow.stopping": "workflow.utils.signals",
    "workflow.streams.adios": "workflow.streams.adios.engine",
    "workflow.streams.adios_apart": "workflow.streams.probe_main",
    "workflow.streams.adios_describe": "workflow.streams.probe",
    "workflow.streams.adios_engine": "workflow.streams.adios.engine",
    "workflow.streams.adios_index": "workflow.streams.adios.index",
    "workflow.streams.adios_open": "workflow.streams.adios.reader",
    "workflow.streams.adios_read": "workflow.streams.adios.reader",
    "workflow.streams.adios_say": "workflow.streams.adios.writer",
    "workflow.streams.adios_write": "workflow.streams.adios.writer",
    "workflow.streams.archive_array": "workflow.streams.archive.array",
    "workflow.streams.archive_log": "workflow.streams.archive.log",
    "workflow.streams.archive_read": "workflow.streams.archive.reader",
    "workflow.streams.archive_rows": "workflow.streams.archive.array",
    "workflow.streams.archive_write": "workflow.streams.archive.writer",
    "workflow.streams.blocks": "workflow.streams.openpmd.step",
    "workflow.streams.bp_files": "workflow.streams.adios.bp_files",
    "workflow.streams.goodbye": "workflow.streams.writer_context",
    "workflow.streams.identity": "workflow.streams.adios.identity",
    "workflow.streams.lifeline": "workflow.streams.ipc.parent_death",
    "workflow.streams.mail": "workflow.streams.ipc.shared_memory",
    "workflow.streams.openpmd": "workflow.streams.openpmd.schema",
    "workflow.streams.openpmd_api_read": "workflow.streams.hdf5_reader",
    "workflow.streams.openpmd_api_room": "workflow.streams.hdf5_main",
    "workflow.streams.openpmd_boxes": "workflow.streams.openpmd.boxes",
    "workflow.streams.openpmd_contents": "workflow.streams.openpmd.contents",
    "workflow.streams.openpmd_copy": "workflow.streams.openpmd.iteration",
    "workflow.streams.openpmd_layout": "workflow.streams.openpmd.layout",
    "workflow.streams.openpmd_meshes": "workflow.streams.openpmd.meshes",
    "workflow.streams.openpmd_places": "workflow.streams.openpmd.meshes",
    "workflow.streams.openpmd_read": "workflow.streams.openpmd.iteration",
    "workflow.streams.openpmd_said": "workflow.streams.openpmd.schema",
    "workflow.streams.openpmd_step": "workflow.streams.openpmd.step",
    "workflow.streams.parcel": "workflow.streams.ipc.shared_memory",
    "workflow.streams.pressure": "workflow.streams.backpressure",
    "workflow.streams.pump": "workflow.streams.writer_main",
    "workflow.streams.pumped": "workflow.streams.queued_writer",
    "workflow.streams.reader_note": "workflow.streams.presence",
    "workflow.streams.received": "workflow.streams.proxy_reader",
    "workflow.streams.receiver": "workflow.streams.reader_main",
    "workflow.streams.watchdog": "workflow.streams.ipc.watchdog",
    "workflow.streams.writer_note": "workflow.streams.presence",
    "workflow.supervise": "workflow.runtime.supervise",
    "workflow.svg": "workflow.monitor.svg",
    "workflow.tally": "workflow.monitor.run_stats",
    "workflow.team": "workflow.training.learner_group",
    "workflow.template": "workflow.config.template",
    "workflow.tfevents": "workflow.monitor.tensorboard",
    "workflow.training": "workflow.training.loop",
    "workflow.transit": "workflow.ingest.transform_actor",
    "workflow.underway": "workflow.ingest.in_flight",
    "workflow.view": "workflow.monitor.terminal",
    "workflow.vitals": "workflow.state.liveness",
    "workflow.vote": "workflow.training.voting",
    "workflow.voting": "workflow.training.voting",
    "workflow.watch": "workflow.monitor.watch",
    "workflow.watch_command": "workflow.cli.watch",
    "workflow.way": "workflow.streams.endpoint",
    "workflow.wire": "workflow.utils.tcp",
}

# "module:Old" -> "New", or "other.module:New" if the name also moved. Any spelling of a module
# path works; the alias is served under all of them.
NAMES: dict[str, str] = {
    "learners.evaluation.evaluator:COLUMNS": "learners.evaluation.results:COLUMNS",
    "learners.evaluation.evaluator:Row": "learners.evaluation.results:Row",
    "learners.evaluation.evaluator:Seen": "learners.evaluation.results:Seen",
    "producers.observer:Album": "producers.snapshots:Album",
    "producers.observer:Picture": "producers.snapshots:Picture",
    "producers.setup:Start": "producers.settings:Start",
    "producers.simulation:Slabs": "producers.parallel.slots:Slabs",
    "producers.simulation:Slot": "producers.parallel.slots:Slot",
    "workflow.driver.summary:ANSWER_S": "workflow.runtime.executor:ANSWER_S",
    "workflow.driver.summary:answers": "workflow.runtime.executor:answers",
    "workflow.streams.probe:MADE_ANEW": "workflow.streams.openpmd.series:MADE_ANEW",
    "workflow.streams.probe:OF_RECORDS": "workflow.streams.openpmd.series:OF_RECORDS",
    "workflow.streams.probe:ROOT_ANEW": "workflow.streams.openpmd.series:ROOT_ANEW",
    "workflow.streams.probe:series_of": "workflow.streams.openpmd.series:series_of",
    "workflow:load_run": "workflow.monitor.run_data:load_run",
}
