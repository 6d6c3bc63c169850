"""Keep a Ray that Billow starts from reaching outside, and its workers on the right code.

Ray has no options for any of this, so the guards apply to every version. Each one checks that the
name which it replaces exists.
"""

from __future__ import annotations

import os
import pkgutil
import secrets
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

import ray
from ray.job_config import JobConfig

from workflow.errors import ConfigError
from workflow.runtime.ray_private.versions import TESTED
from workflow.runtime.ray_variables import NO_ROUTE_LOOKUP

API_SERVER = "ray._private.node:Node.start_api_server"
AGENT_PACKAGES = "ray._private.utils:get_dashboard_dependency_error"
ROUTE_LOOKUP = "ray._private.services:node_ip_address_from_perspective"


@contextmanager
def without_outside_requests(address: str) -> Iterator[None]:
    """Guard the nodes that are started in the body, on a host with this IP address.

    With the dashboard off, a head's API server only collects usage statistics. Even when those are
    disabled it queries cloud metadata addresses and may post a report, so it is not started. Each
    node's agent stays minimal even if `ray[default]` is installed.

    Raises:
        ConfigError: This version of Ray lacks a name that must be replaced.
    """
    with ExitStack() as guards:
        try:
            guards.enter_context(replaced(API_SERVER, lambda *_, **__: None))
            guards.enter_context(replaced(AGENT_PACKAGES, ImportError))
            guards.enter_context(_at_address(address))
        except (ImportError, AttributeError) as e:
            raise ConfigError(
                f"Billow cannot keep Ray {ray.__version__} from querying cloud metadata addresses "
                f"({e}). Install ray=={TESTED[-1]}, or run with --inline."
            ) from e
        guards.enter_context(variables(NO_ROUTE_LOOKUP))
        yield


@contextmanager
def without_route_lookup(address: str) -> Iterator[None]:
    """Tell a driver that joins a cluster its own address, if this version of Ray allows it."""
    with ExitStack() as guards:
        with suppress(ImportError, AttributeError):  # the look-up sends no packet
            guards.enter_context(_at_address(address))
        yield


def _at_address(address: str) -> AbstractContextManager[None]:
    """Tell Ray this host's address, which it would find by looking up the route to 8.8.8.8."""
    return replaced(ROUTE_LOOKUP, lambda *_, **__: address)


def require_token() -> None:
    """Keep other users of this machine out, without creating a token file in the home folder."""
    os.environ.setdefault("RAY_AUTH_MODE", "token")
    configured = {"RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"} & os.environ.keys()
    if not configured and not Path("~/.ray/auth_token").expanduser().exists():
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)


def reload_variables() -> None:
    """Make Ray forget the settings and the token that it has read from the environment.

    The settings come first: Ray aborts if one of its threads needs a token and finds none.
    """
    with suppress(ImportError, AttributeError):  # an older Ray has no tokens
        pkgutil.resolve_name("ray._raylet:Config").initialize("")
        pkgutil.resolve_name("ray._raylet:AuthenticationTokenLoader").instance().reset_cache()


class DriverSearchPath(JobConfig):
    """Keep Ray from putting the current folder before installed packages in its workers."""

    def _runtime_env_has_working_dir(self) -> bool:
        return True


@contextmanager
def replaced(path: str, value: object) -> Iterator[None]:
    """Replace the attribute `module:name` or `module:Class.name` while the body runs.

    Raises:
        ImportError: The module does not exist.
        AttributeError: The attribute does not exist.
    """
    module, _, qualified = path.partition(":")
    owner_name, _, name = qualified.rpartition(".")
    owner = pkgutil.resolve_name(f"{module}:{owner_name}")
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


@contextmanager
def variables(values: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables for the processes that are started in the body."""
    before = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update(values)
    try:
        yield
    finally:
        for name in values:
            os.environ.pop(name, None)
        os.environ.update(before)
