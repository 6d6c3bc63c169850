"""Find the statements of a module on which one of its names depends, without importing it."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

MAIN_GUARD = "__name__ == '__main__'"


@dataclass(frozen=True)
class Definition:
    """What a name of a module stands for.

    Attributes:
        text: Its statements without comments and layout, or the origin of an imported name.
        needs: Dotted names that it may depend on, in its own module or in others.
    """

    text: str = ""
    needs: frozenset[str] = frozenset()


def imported_names(module: str, file: Path) -> Iterator[tuple[str, str]]:
    """Yield each name that a module imports, also inside its functions, and its dotted origin.

    The name of `import a.b` is "a.b", and that of `from a import *` is "*".
    """
    package = module.split(".")[: None if file.stem == "__init__" else -1]
    for node in ast.walk(_parse(file)):
        if isinstance(node, ast.Import):
            yield from ((alias.asname or alias.name, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package[: len(package) + 1 - node.level] if node.level else []
            base = ".".join(filter(None, [*parents, node.module]))
            for alias in node.names:
                yield alias.asname or alias.name, f"{base}.{alias.name}"


def definition(module: str, file: Path, name: str) -> Definition:
    """Return the definition of a top-level name, which is empty if the file does not have it."""
    statements = [s for s in _parse(file).body if not _is_main_block(s)]
    needed, used = {name}, set[ast.stmt]()
    while new := {s for s in statements if s not in used and needed & _defined_by(s)}:
        used |= new
        needed |= {node.id for s in new for node in ast.walk(s) if isinstance(node, ast.Name)}
    attributes = (node for s in used for node in ast.walk(s) if isinstance(node, ast.Attribute))
    mentioned = needed | set(map(ast.unparse, attributes))
    origins, needs = {}, set()
    for local, origin in imported_names(module, file):
        if local == "*":
            needs |= {origin.removesuffix("*") + one for one in needed}
            continue
        origins[local] = origin
        if local in needed:
            needs |= {origin, f"{module}.{local}"}
        inside = (one for one in mentioned if one.startswith(f"{local}."))
        needs |= {origin + one.removeprefix(local) for one in inside}
    text = "\n".join(ast.unparse(s) for s in statements if s in used)
    return Definition(text or origins.get(name, ""), frozenset(needs))


def _parse(file: Path) -> ast.Module:
    try:
        return ast.parse(file.read_bytes())
    except SyntaxError, ValueError:  # it is compiled, or was edited after its import
        return ast.Module([], [])


def _is_main_block(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If) and ast.unparse(statement.test) == MAIN_GUARD


def _defined_by(statement: ast.stmt) -> set[str]:
    """Return the names that a statement binds, or whose items or attributes it sets."""
    if isinstance(statement, ast.FunctionDef | ast.ClassDef):
        return {statement.name}
    names = set()
    for node in ast.walk(statement):
        if isinstance(getattr(node, "ctx", None), ast.Store):
            while isinstance(node, ast.Attribute | ast.Subscript):
                node = node.value
            if isinstance(node, ast.Name):
                names.add(node.id)
    return names
