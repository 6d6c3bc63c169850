"""Facts about this installation of Billow."""

from __future__ import annotations

import json
import shlex
import sys
from importlib import metadata
from urllib.parse import unquote, urlsplit


def version() -> str:
    """Return the installed version, or "unknown" in a checkout that is not installed."""
    try:
        return metadata.version("billow")
    except metadata.PackageNotFoundError:
        return "unknown"


def install_command(extra: str) -> str:
    """Return the command that adds an extra, from the path or URL Billow was installed from.

    The bare name is never suggested: on PyPI it belongs to another project.
    """
    records = (
        found.read_text("direct_url.json") for found in metadata.distributions(name="billow")
    )
    origin = json.loads(next(filter(None, records), "{}"))  # PEP 610
    url = origin.get("url", "file:///path/to/billow")
    if vcs := origin.get("vcs_info"):
        target = f"billow[{extra}] @ {vcs['vcs']}+{url}@{vcs['commit_id']}"
    elif url.startswith("file:"):
        target = f"{unquote(urlsplit(url).path)}[{extra}]"
    else:
        target = f"billow[{extra}] @ {url}"
    editable = ["-e"] if origin.get("dir_info", {}).get("editable") else []
    return shlex.join([sys.executable, "-m", "pip", "install", *editable, target])
