"""What released names are called today. Each module holds the three tables of one area.

MODULES: Old module path -> new module path.
NAMES: "module:Old" -> "New", or "other.module:New" if the name also moved.
KEYWORDS: "module:function", "module:Class" or "module:Class.method" -> {old: new}, for renamed
    arguments. The entry of a class also covers its attributes and methods.

Any spelling of a module path works. Entries may chain, so existing lines never need to change.
"""

from workflow.compat.tables import (
    benchmarks,
    config,
    driver,
    evaluation,
    ingest,
    learners,
    monitor,
    producers,
    rules,
    streams,
    training,
)

_AREAS = (
    benchmarks,
    config,
    driver,
    evaluation,
    ingest,
    learners,
    monitor,
    producers,
    rules,
    streams,
    training,
)

MODULES: dict[str, str] = {old: new for area in _AREAS for old, new in area.MODULES.items()}
NAMES: dict[str, str] = {old: new for area in _AREAS for old, new in area.NAMES.items()}
KEYWORDS: dict[str, dict[str, str]] = {
    path: renamed for area in _AREAS for path, renamed in area.KEYWORDS.items()
}
