"""Benchmarks: `billow bench NAME` runs `benchmarks.SUBJECT.NAME.run(quick=...)`, which prints a
table and returns rows {"case", "unit", "billow", "peer", "peer_value", "ratio"}; a ratio above 1
means that Billow is better.

Many projects have a folder of this name without an `__init__.py`. Python prefers this package to
such a folder, so the package serves that folder's modules ahead of its own.
"""

import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from os.path import isdir, isfile
from pathlib import Path

from billow._conflicts import check_conflicts


class _OthersFirst:
    """Finds the modules of other projects' folders, also where Billow has one of the same name."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name.rpartition(".")[0] != __name__:
            return None
        # A subfolder without an `__init__.py` is joined with Billow's.
        spec = PathFinder.find_spec(name, _other_folders())
        if spec is not None and spec.origin is None:
            own = Path(__file__).with_name(name.rpartition(".")[2])
            spec.submodule_search_locations = [*(spec.submodule_search_locations or ()), str(own)]
        return spec


def _other_folders() -> list[str]:
    folders = (Path(entry, __name__).absolute() for entry in sys.path)
    return [str(one) for one in folders if isdir(one) and not isfile(one / "__init__.py")]


with suppress(ImportError):  # the other project has a `workflow` too
    check_conflicts()
    from workflow import aliases

    aliases.install(__name__)
__path__[:0] = _other_folders()
sys.meta_path.insert(0, _OthersFirst())
