"""Import Ray and PyTorch once for all actors of a run on one machine.

A server starts before the driver loads its plug-ins, and imports beside it. Each Ray worker is
then a fork of it (see `launcher`), which starts at once and shares the memory of the modules. The
server runs no code of the user and computes nothing, so a fork inherits no thread pool. If it dies,
the actors continue, and new ones start as ordinary processes. The members of an ensemble of a
built-in simulation are forks too.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING

from workflow.runtime.ray_private import launcher
from workflow.runtime.ray_private.launcher import FORK_SERVERS
from workflow.runtime.ray_private.versions import is_tested
from workflow.runtime.ray_variables import LOCAL_RAY, NO_ROUTE_LOOKUP, OWN_RAY, QUIET
from workflow.streams.sst.tuning import TUNABLES, reader_environment
from workflow.system import gpus
from workflow.system.process.parent_death import Lifeline
from workflow.system.process.signals import STOPS
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON, python_environment

if TYPE_CHECKING:
    from workflow.config.loader import Config
    from workflow.config.source import SourceConfig

SERVER_MODULE = "workflow.runtime.ray_private.fork_server_main"
ALL = ("workflow.runtime.ray_executor", "pydantic.fields", "pydantic.v1")  # Ray loads pydantic
READERS = (*ALL, "workflow.ingest.actors.transform_actor", "transforms.fields")
MEMBERS = ("workflow.ingest.actors.member_actor", "transforms.fields")
SHARDS = (*ALL, "workflow.training.replay.shard_server", "learners.replay")
LEARNERS = (*SHARDS, "learners.peers.worker", "workflow.training.validation.validator")
TORCH_OPTIM = "torch._dynamo"  # which takes as long to import as the rest of PyTorch
KERNELS = "workflow.data.arrays.kernels"
FORKED_MEMBERS = (
    "workflow.ingest.ensemble.member_main",
    "workflow.streams.writers.adios",
    "numba.np.arraymath",  # which the first kernel would import
)
DEFAULTS = {"RAY_AUTH_MODE": "token", "OMP_NUM_THREADS": "1"}  # as an actor would get them

_servers: dict[str, str] = {}  # the malloc settings of each running one, by address
_processes: list[subprocess.Popen[bytes]] = []


def for_learners(config: Config) -> AbstractContextManager[None]:
    """Return the context of the server for all actors but the readers of streams."""
    may_compute_members = config.source.ensemble and config.source.producer
    modules = [*modules_for(config), *(MEMBERS if may_compute_members else ())]
    return _for_run(config, modules, python_environment())


def for_readers(config: Config) -> AbstractContextManager[None]:
    """Return that of the readers. With their malloc cache, a learner's heap would grow tenfold."""
    modules = [*READERS, KERNELS] if _expects_large_fields(config) else [*READERS]
    if module := _module_of_members(config.source):
        modules += [*MEMBERS, module, *FORKED_MEMBERS]
    return _for_run(config, modules, reader_environment(python_environment()))


def member_launcher(source: SourceConfig) -> tuple[list[str], dict[str, str]]:
    """Return the words and variables that make a member a fork of the readers' server, if any."""
    if not (_servers and _module_of_members(source)):
        return [], {}
    words = [sys.executable, "-I", "-S", launcher.__file__]
    return words, reader_environment(python_environment() | variables())


def _module_of_members(source: SourceConfig) -> str:
    """Return that of a built-in producer. A user's may need other thread pools than an actor."""
    if source.ensemble is None or source.ensemble.launcher or source.producer is None:
        return ""
    module = str(source.producer.get("use")).partition(":")[0]
    return module if module.startswith("producers.") else ""


def _for_run(
    config: Config, modules: Sequence[str], environment: dict[str, str]
) -> AbstractContextManager[None]:
    """The context is empty unless the run will start a tested version of Ray."""
    has_ray = getattr(sys.modules.get("ray"), "is_initialized", bool)()
    several_threads = any(cpus >= 2 for cpus in config.cluster.cpus.values())  # for NumPy
    if config.cluster.address is not None or has_ray or several_threads or not is_tested():
        return nullcontext()
    return running(modules, DEFAULTS | OWN_RAY | LOCAL_RAY | environment | QUIET | NO_ROUTE_LOOKUP)


def _expects_large_fields(config: Config) -> bool:
    """Return whether fields come from a simulation that would have to wait while Numba loads."""
    is_live = config.source.contact is not None and config.source.stream.engine == "sst"
    uses = (str(stage.get("use")) for stage in config.transforms.chain)
    return is_live and any(use.startswith("transforms.fields:") for use in uses)


def modules_for(config: Config) -> Sequence[str]:
    """Return the modules of shards and learners. With GPUs, each learner imports its PyTorch."""
    if gpus.may_exist():
        return SHARDS
    package, _, name = str(config.learners.optimizer.get("use")).partition(":")
    # A schedule replaces the other built-in optimizers by those of PyTorch.
    if package == "learners.optimizers" and (name == "Soap" or config.learners.schedule is None):
        return LEARNERS
    return (*LEARNERS, TORCH_OPTIM)


@contextmanager
def running(modules: Sequence[str], environment: Mapping[str, str]) -> Iterator[None]:
    """Run a server with these modules, for the workers with the same malloc settings."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("")  # an unused abstract address
        listener.listen(socket.SOMAXCONN)  # requests wait here until the imports are done
        address = listener.getsockname()[1:].decode()
        lifeline = Lifeline()
        server = spawn(
            [*PYTHON, "-m", SERVER_MODULE, str(listener.fileno()), *modules],
            environment=environment,
            blocked=STOPS,  # as in Ray's other processes
            lifeline=lifeline,
            pass_fds=[listener.fileno()],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,  # an error recurs in the actors, which report it
        )
    with server:
        _servers[address] = environment.get(TUNABLES, "")
        _processes.append(server)
        try:
            yield
        finally:
            del _servers[address]
            _processes.remove(server)
            server.kill()


def stop() -> None:
    """End the servers, so that further workers are ordinary processes. Forks continue."""
    for server in _processes:
        server.kill()


def variables() -> dict[str, str]:
    """Return the environment through which a raylet's workers find the servers."""
    oldest_last = reversed([*_servers.items()])
    return {FORK_SERVERS: json.dumps({tunables: address for address, tunables in oldest_last})}
