"""The example configs that ship with Billow."""

from __future__ import annotations

import json
import re
from pathlib import Path

from workflow.errors import ConfigError

_ROOT = Path(__file__).resolve().parents[2]
_INSTALLED = _ROOT / "billow" / "configs"  # where a wheel has the checkout's configs/
EXAMPLES_FOLDER = _INSTALLED if _INSTALLED.is_dir() else _ROOT / "configs"


def example_names() -> list[str]:
    """Return the names that `billow init --example` accepts."""
    return sorted(file.stem for file in EXAMPLES_FOLDER.glob("*.yaml"))


def example_text(name: str) -> str:
    """Return an example's YAML, with absolute paths to its data so that it can be saved anywhere.

    Raises:
        ConfigError: There is no such example.
    """
    name, known = name.removesuffix(".yaml"), example_names()
    if name not in known:
        raise ConfigError(f"There is no example '{name}'. Choose from: {', '.join(known)}.")
    text = (EXAMPLES_FOLDER / f"{name}.yaml").read_text(encoding="utf-8")
    for other in sorted(set(re.findall(r"configs/([\w-]+)\.yaml", text))):  # in its commands
        text = text.replace(f"configs/{other}.yaml", f"{other}.yaml")
        save = f"#   billow init --example {other} > {other}.yaml\n"
        text = text.replace("#   billow ", f"{save}#   billow ", 1)
    return re.sub(
        r"(?<=path: )data/[\w.-]+",
        lambda found: json.dumps(str(EXAMPLES_FOLDER / found[0]), ensure_ascii=False),
        text,
    )
