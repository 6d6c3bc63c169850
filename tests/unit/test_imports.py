"""The module graph is acyclic. Layers are checked by import-linter; see pyproject.toml."""

from graphlib import TopologicalSorter

import grimp

PACKAGES = ("billow", "workflow", "producers", "transforms", "learners", "benchmarks")


def test_no_import_cycles():
    """Also covers cycles between a package and its own modules, which import-linter allows."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError
