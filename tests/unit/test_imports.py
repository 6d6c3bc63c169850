"""What import-linter cannot check of the structure; its contracts are in pyproject.toml."""

import ast
import re
import tomllib
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

PACKAGES = ("billow", "workflow", "producers", "transforms", "learners", "benchmarks")
ROOT = Path(__file__).parents[2]
LINTER = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]
CONTRACTS = {contract["name"]: contract for contract in LINTER["contracts"]}
LOADERS = ("plugins.load", "resolve_name", "importlib.import_module", "import_module")
BUILT_IN = re.compile(rf"({'|'.join(PACKAGES)})\.")


def test_no_import_cycles():
    """Also covers cycles between a package and its own modules, which import-linter allows."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError


def test_every_part_of_workflow_has_a_layer():
    layered = {name for layer in CONTRACTS["Layers"]["layers"] for name in layer.split(" | ")}
    parts = {file.stem for file in ROOT.glob("workflow/[a-z]*.py")}
    parts |= {file.parent.name for file in ROOT.glob("workflow/*/__init__.py")}
    assert {f"workflow.{part}" for part in parts} <= layered


def loads_of_built_in_code(source):
    """Yield the lines that load a path which is written in the call, or in a constant."""
    constants = dict(re.findall(r'^([A-Z_]+) = "(.*)"', source, re.M))
    for call in ast.walk(ast.parse(source)):
        if isinstance(call, ast.Call) and ast.unparse(call.func) in LOADERS:
            for part in ast.walk(call.args[0]):
                text = constants.get(part.id) if isinstance(part, ast.Name) else ast.unparse(part)
                if BUILT_IN.match((text or "").strip("'")):
                    yield call.lineno


@pytest.mark.medium
def test_built_in_code_is_imported_and_not_loaded_by_name():
    example = 'HOME = "learners.unet"\nplugins.load(f"{HOME}:UNet")\nresolve_name("workflow.a:b")'
    assert [*loads_of_built_in_code(example)] == [2, 3]
    for package in LINTER["root_packages"]:
        for file in ROOT.glob(f"{package}/**/*.py"):
            source = file.read_text()
            if any(loader in source for loader in LOADERS):
                assert not [*loads_of_built_in_code(source)], file
