"""Write an inferred layout as YAML."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from workflow.errors import sanitise_text
from workflow.streams.layout_inference.infer import InferredLayout

PLAIN = re.compile(r"(?!(true|false|yes|no|on|off|null)$)[a-z_][\w/.-]*", re.I | re.A)


def layout_lines(inferred: InferredLayout) -> Iterator[str]:
    """Yield the key `layout`, followed by comments on what was assumed."""
    yield "layout:"
    yield from _block(inferred.layout.model_dump(mode="json", exclude_defaults=True), "  ")
    for note in inferred.notes:
        yield f"  # Check: {' '.join(sanitise_text(note).split())}."


def _block(values: Mapping[str, Any], indent: str) -> Iterator[str]:
    for key, value in values.items():
        if isinstance(value, dict) and isinstance(value.get("array"), str):
            own = {k: v for k, v in value.items() if (k, v) != ("array", key)}
            yield f"{indent}{flow(key)}: {flow(value['array'] if len(value) == 1 else own)}"
        elif isinstance(value, dict) and any(isinstance(v, dict) for v in value.values()):
            yield f"{indent}{flow(key)}:"
            yield from _block(value, indent + "  ")
        else:
            yield f"{indent}{flow(key)}: {flow(value)}"


def flow(value: Any) -> str:
    """Return a value as YAML on one line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{flow(k)}: {flow(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(flow, value)) + "]"
    plain = isinstance(value, str) and PLAIN.fullmatch(value)
    return str(value) if plain else json.dumps(value, ensure_ascii=False)
