"""Detect a user's module that hides one of Billow's top-level packages."""

from importlib.util import find_spec
from pathlib import Path

PACKAGES = ("workflow", "producers", "transforms", "learners")


def check_conflicts() -> None:
    """Raise ImportError, naming the file or folder, if one of `PACKAGES` is not Billow's."""
    root = Path(__file__).resolve().parents[1]
    for name in PACKAGES:
        spec = find_spec(name)
        if spec is None:
            continue  # importing it gives the clearer error
        found = Path(next(iter(spec.submodule_search_locations or ()), spec.origin or name))
        if found.resolve() != root / name:
            raise ImportError(
                f"{found} hides Billow's own package '{name}'. Rename it, for example to "
                f"my_{found.name}, or start Python in another folder."
            )
