"""What released names are called today. Each module holds the three tables of one area.

MODULES: Old module path -> new module path.
NAMES: "module:Old" -> "New", or "other.module:New" if the name also moved.
KEYWORDS: "module:function", "module:Class" or "module:Class.method" -> {old: new}, for renamed
    arguments. The entry of a class also covers its attributes and methods.

Any spelling of a module path works. Entries may chain, so existing lines never need to change.
"""

from importlib import import_module
from pkgutil import iter_modules

_AREAS = [import_module(f"{__name__}.{area.name}") for area in iter_modules(__path__)]
_MOVED_DOWN = {  # modules that have moved into these packages from their parents
    "workflow.abilities": "context_arrays model_abilities ragged source_abilities "
    "transform_abilities",
    "workflow.arrays": "digests kernels ranges scans stored",
    "workflow.scoring": "callbacks cell_weights field_scores fingerprints holdout member_scores "
    "score_units scores",
    "workflow.contract": "off_grid",
    "workflow.process": "recipes",
    "workflow.utils": "garbage habits saved_objects",
    "workflow.ingest.actors": "cursor member_actor packing secondary_actor transform_actor "
    "window_actor",
    "workflow.ingest.scheduling": "coordinator divided_windows in_flight iteration leases "
    "member_stream members mover ordered outcomes readers reconcile stream_join window_jobs",
    "workflow.ingest.local": "detectors offline pipeline trained_chain unseen_data",
    "workflow.cli.display": "final_block log_lines next_commands stop_notice",
    "learners.peers.links": "link_socket multi_link striping",
}

MODULES: dict[str, str] = {old: new for area in _AREAS for old, new in area.MODULES.items()}
for _home, _names in _MOVED_DOWN.items():
    MODULES |= {f"{_home.rpartition('.')[0]}.{name}": f"{_home}.{name}" for name in _names.split()}
NAMES: dict[str, str] = {old: new for area in _AREAS for old, new in area.NAMES.items()}
KEYWORDS: dict[str, dict[str, str]] = {
    path: renamed for area in _AREAS for path, renamed in area.KEYWORDS.items()
}
