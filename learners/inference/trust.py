"""Decide which code an export or another user's run may name. It chooses the arguments, too."""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from workflow.data import plugins
from workflow.data.saved_objects import is_saved
from workflow.errors import UntrustedCode
from workflow.system.commands import spelled

OURS = ("learners", "transforms")
RAGGED = (
    "workflow.data.abilities.ragged:Ragged"  # a stage without fields, which a run adds by itself
)
TORCH = ("torch.nn", "torch.nn.functional")
ACTIVATIONS = ("elu", "gelu", "leaky_relu", "relu", "sigmoid", "silu", "softplus", "tanh")


def load_trusted(file: str, trust: tuple[str, ...], use: str, load: Callable[[], Any]) -> Any:
    """Return `load()`, the object named `use`, or raise UntrustedCode if it is not trusted.

    Billow's plug-ins and networks, and torch's layers and losses, are always trusted. Other objects
    must be defined in a package in `trust`; being imported there is not enough.
    """
    if use == RAGGED:
        return load()
    module, _, name = use.partition(":")
    package = module.partition(".")[0]
    of_torch = module in TORCH or module.startswith("torch.nn.modules.")
    if package not in (*OURS, *trust) and not of_torch:
        raise UntrustedCode(
            f"{file} names the plug-in '{use}', which is outside the trusted packages "
            f"({', '.join((*OURS, *trust))}). If you trust that package, load the file with "
            f"trust={(*trust, package)}."
        )
    found = load()
    if is_saved(use):  # it is this user's own, whichever package defines its class
        return found
    origin = str(getattr(found, "__module__", ""))
    home = origin.partition(".")[0]
    if not isinstance(found, type):
        safe = of_torch and (name.endswith("_loss") or "entropy" in name or name in ACTIVATIONS)
    elif issubclass(found, nn.Module):
        safe = home in OURS or origin.startswith("torch.nn.modules.")
    else:
        safe = home in OURS and dataclasses.is_dataclass(found)
    if not safe and home not in trust:
        raise UntrustedCode(
            f"{file} names '{use}' (defined in '{origin}'), which is not a model, layer or loss "
            "of a trusted package."
        )
    return found


@contextmanager
def naming_the_flag() -> Iterator[None]:
    """Reword advice about the `trust` argument for a command."""
    try:
        yield
    except UntrustedCode as e:
        advice = re.search(r"load the file with trust=\(.*?'(\w+)',?\)", str(e))
        if advice is None:
            raise
        flag = spelled(f"--trust {advice[1]}")
        raise UntrustedCode(str(e).replace(advice[0], f"add {flag}")) from e


def is_of_another_user(place: Path) -> bool:
    """Return whether a run folder or checkpoint, or a file in it that names code, is not ours."""
    place = place.resolve()
    run = place.parent.parent if place.parent.name == "checkpoints" else place
    parts = [place, run / "config.yaml", *place.glob("checkpoints/*/checkpoint.json")]
    for part in [*parts, place / "checkpoint.json"]:
        with suppress(OSError):  # a run deletes its older checkpoints
            if part.stat().st_uid != os.geteuid():
                return True
    return False


@contextmanager
def guarding_run(place: Path, trust: Sequence[str]) -> Iterator[None]:
    """If a run belongs to another user, let the body import only what an export could."""
    if not is_of_another_user(place):
        yield
        return
    guard = partial(load_trusted, f"{place} belongs to another user, and", tuple(trust))
    with naming_the_flag(), plugins.guarded(guard):
        yield


def trusting(path: str | Path, trust: str | tuple[str, ...]) -> AbstractContextManager[None]:
    return plugins.guarded(partial(load_trusted, str(path), plugins.package_names(trust)))
