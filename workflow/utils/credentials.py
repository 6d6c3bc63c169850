"""Hide passwords and tokens in configs and messages that other people may read."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

HIDDEN = "***"
_SECRET = (  # the end of a name
    r"(?:pass(?:word|wd|phrase)|pwd|secret|token|credentials?|auth|authorization|signature"
    r"|(?:api|access|account|private|secret)[-_]?key(?:[-_]?id)?)"
)
_SECRET_NAME = re.compile(rf"{_SECRET}\Z", re.IGNORECASE)
_USER_IN_URI = re.compile(r"(?<=://)(?:[^\s/:]*:\S*|[^\s/]*)(?=@)")
_ASSIGNMENT = re.compile(
    rf"""({_SECRET}(?:=|%3D)|[?&](?:key|sig)=|--[\w-]{{0,40}}{_SECRET} +|\bBearer +)"""
    r"""("[^"]*"|'[^']*'|[^\s&;]+)""",
    re.IGNORECASE,
)
_YAML_KEY = re.compile(  # with its value, and the lines that are indented further or list items
    rf"^(( *)(- )?[\w.-]*{_SECRET}:)(?!\S).*(?:\n+\2(?(3)  )[ -].*)*", re.IGNORECASE | re.MULTILINE
)
_YAML_FLAG = re.compile(rf"(- -[\w-]*{_SECRET}\n *- ).*", re.IGNORECASE)


def hide_in_text(text: str) -> str:
    """Hide the user and password of URIs, and values as in `token=X` and `--password X`."""
    return _ASSIGNMENT.sub(rf"\1{HIDDEN}", _USER_IN_URI.sub(HIDDEN, text))


def hide_credentials(value: Any, name: object = "") -> Any:
    """Copy nested JSON values, hiding credentials in texts and under keys such as `api_key`."""
    if _SECRET_NAME.search(str(name)) and not isinstance(value, bool | float | None):
        return HIDDEN
    if isinstance(value, Mapping):
        return {key: hide_credentials(item, key) for key, item in value.items()}
    if isinstance(value, list):  # it may be a command line
        flags = ["", *(w if isinstance(w, str) and w.startswith("-") else "" for w in value)]
        return list(map(hide_credentials, value, flags))
    return hide_in_text(value) if isinstance(value, str) else value


def hide_in_yaml(text: str) -> str:
    """Hide the credentials in a run's config.yaml, which may be truncated or damaged."""
    return hide_in_text(_YAML_FLAG.sub(rf"\1'{HIDDEN}'", _YAML_KEY.sub(rf"\1 '{HIDDEN}'", text)))
