"""Keep passwords and tokens in configs and messages from other people."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from workflow.errors import ConfigError
from workflow.system.files import make_private

HIDDEN = "***"
MAX_TOKEN_SIZE = 10**5  # a smaller number, as in `d_token: 64`, is a setting of a network
_SECRET = (  # the end of a name
    r"(?:pass(?:word|wd|phrase)|pwd|secret|token|credentials?|auth|authorization|signature"
    r"|(?:api|access|account|private|secret)[-_]?key(?:[-_]?id)?)"
)
_SECRET_NAME = re.compile(rf"{_SECRET}\Z", re.IGNORECASE)
_MODEL_TOKEN = re.compile(  # a name in a transformer's arguments
    r"(?:\A|_)(?:bos|class|cls|eos|mask|pad|padding|per|register|sep|special|unk)_token\Z"
)
_USER_IN_URI = re.compile(r"(?<=://)(?:[^\s/:]*:\S*|[^\s/]*)(?=@)")
_ASSIGNMENT = re.compile(
    rf"""({_SECRET}(?:=|%3D)|[?&](?:key|sig)=|--[\w-]{{0,40}}{_SECRET} +|\bBearer +)"""
    r"""("[^"]*"|'[^']*'|[^\s&;]+)""",
    re.IGNORECASE,
)
_LITERAL = re.compile(rf"""{_SECRET}["'\]]*(?:: *str)? *[=:] *b?["']""", re.IGNORECASE)
_YAML_KEY = re.compile(  # with its value, and the lines that are indented further or list items
    rf"^(( *)(- )?[\w.-]*{_SECRET}:)(?!\S).*(?:\n+\2(?(3)  )[ -].*)*", re.IGNORECASE | re.MULTILINE
)
_YAML_FLAG = re.compile(rf"(- -[\w-]*{_SECRET}\n *- ).*", re.IGNORECASE)


def hide_in_text(text: str) -> str:
    """Hide the user and password of URIs, and values as in `token=X` and `--password X`."""
    return _ASSIGNMENT.sub(rf"\1{HIDDEN}", _USER_IN_URI.sub(HIDDEN, text))


def hide_credentials(value: Any, name: object = "") -> Any:
    """Copy nested JSON values, hiding credentials in texts and under keys such as `api_key`."""
    if _is_credential(str(name), value):
        return HIDDEN
    if isinstance(value, Mapping):
        return {key: hide_credentials(item, key) for key, item in value.items()}
    if isinstance(value, list):  # it may be a command line
        flags = ["", *(w if isinstance(w, str) and w.startswith("-") else "" for w in value)]
        return list(map(hide_credentials, value, flags))
    return hide_in_text(value) if isinstance(value, str) else value


def _is_credential(name: str, value: Any) -> bool:
    if isinstance(value, bool | float | None) or _MODEL_TOKEN.search(name):
        return False
    if isinstance(value, int) and name.endswith("_token") and value < MAX_TOKEN_SIZE:
        return False
    return _SECRET_NAME.search(name) is not None


def protect_credentials(path: Path, content: Any) -> None:
    """Make a file or folder private if nested JSON values that it will hold have a credential.

    Raises:
        ConfigError: Its permissions cannot be changed.
    """
    if hide_credentials(content) == content:
        return
    try:
        make_private(path)
    except OSError as e:
        raise ConfigError(
            f"{path} would hold a password or token, and cannot be made private ({e.strerror}). "
            "Choose a folder of your own, or pass the credential in an environment variable."
        ) from e


def assigns_credential(source: bytes) -> bool:
    """Return whether source code gives a text to a name such as `token`, or has one in a URI."""
    text = source.decode(errors="replace")
    return bool(_LITERAL.search(text) or _USER_IN_URI.search(text))


def hide_in_yaml(text: str) -> str:
    """Hide the credentials in a run's config.yaml, which may be truncated or damaged."""
    return hide_in_text(_YAML_FLAG.sub(rf"\1'{HIDDEN}'", _YAML_KEY.sub(rf"\1 '{HIDDEN}'", text)))
