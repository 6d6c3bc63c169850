"""Adapt a config to a user's own training loop, and start the process that serves its batches."""

from __future__ import annotations

import inspect
import logging
import secrets
import socket
import sys
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from workflow.config.loader import Config, load_config
from workflow.data import plugins
from workflow.driver.folder import describe_run, make_run_folder
from workflow.driver.launch import ConfigLike, PathLike
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError
from workflow.system.process.spawn import spawn
from workflow.system.processes import PYTHON

log = logging.getLogger(__name__)

LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class OwnLoop:
    """Takes the place of the model and optimizer, which belong to the user's script."""

    def needs(self) -> dict[str, tuple[int, ...]]:
        return {}

    def for_batch_size(self, batch_size: int) -> OwnLoop:
        return self

    def build(self, *arguments: Any) -> NoReturn:
        no_learner()


def no_learner(**arguments: Any) -> NoReturn:
    """Refuse to train with the config that a dataset saved in its run folder."""
    raise ConfigError(
        "learners: this config was saved by billow.dataset and has no model. Replace the section."
    )


def dataset_config(config: ConfigLike, *overrides: str, ranks: int, ray: bool) -> Config:
    """Load a config with one replay shard per rank, ignoring the sections about learners."""
    own = f"{{use: '{__name__}:OwnLoop'}}"
    learner = f"'{__name__}:no_learner'"
    loaded = load_config(
        config,
        *overrides,
        f"learners={{count: {ranks}, use: {learner}, model: {own}, optimizer: {own}}}",
        "reducer=null",
        "faults=null",
        "callbacks=null",
        "replay.micro_batches=null",
        "cluster.cpus.learner=0",
        "cluster.gpus.learner=0",
    )
    if '"__main__:' in loaded.model_dump_json():
        raise ConfigError(
            "billow.dataset runs plug-ins in another process, which cannot import '__main__'. "
            "Move them to a module, and name that in 'use'."
        )
    if loaded.loggers:
        log.warning("billow.dataset does not see the loss, so it does not start the loggers.")
    _check_outputs(loaded)
    if ray:
        return loaded
    # In one thread, several readers of a live stream would wait for each other.
    boxes = loaded.transforms.boxes_per_actor
    limit = [f"transforms.boxes_per_actor={boxes * loaded.transforms.count}"] if boxes else []
    return load_config(loaded, "transforms.count=1", *limit)


def _check_outputs(config: Config) -> None:
    """Require a final function to list its outputs, which a run infers from its model."""
    *earlier, last = config.transforms.chain
    where, use = f"transforms.chain.{len(earlier)}", last.get("use")
    if "outputs" in last or not isinstance(use, str):
        return
    if inspect.isfunction(plugins.load(use, f"{where}.use")):
        raise ConfigError(
            f"{where}: list the arrays that '{use}' adds to a batch, as in outputs: [input, "
            "target], or write outputs: [] if it only changes existing ones."
        )


def start_server(
    config: Config, *, out: PathLike | None, ray: bool, host: str | None
) -> dict[str, Any]:
    """Start the batch server, which exits once every rank has disconnected.

    Args:
        config: The result of `dataset_config`.
        out: A new or empty run folder.
        ray: Run the transforms and replay shards as Ray actors.
        host: The name by which ranks on other machines reach this one; None if there are none.

    Returns:
        What a client needs: `address`, `key`, `folder` and `normaliser`.
    """
    built = plan(config)
    name = f"{config.name}-{secrets.token_hex(2)}"  # a script may open several in one second
    folder = make_run_folder(None if out is None else Path(out).expanduser(), name)
    describe_run(folder, built, inline=not ray, command=sys.argv)
    key = secrets.token_bytes(32)
    with socket.create_server(("" if host else LOOPBACK, 0), backlog=socket.SOMAXCONN) as listening:
        arguments = [str(folder), str(listening.fileno()), *(["--ray"] if ray else [])]
        process = spawn(
            [*PYTHON, "-m", "workflow.driver.dataset.server", *arguments],
            message=key,
            pass_fds=[listening.fileno()],
            start_new_session=True,  # Ctrl-C goes to the script, which closes the dataset
        )
        address = (host or LOOPBACK, listening.getsockname()[1])
    threading.Thread(target=process.wait, name="dataset", daemon=True).start()
    return {"address": address, "key": key, "folder": folder, "normaliser": built.normaliser}
