"""The commands as functions of `import billow`. Their advice is in Python's spelling."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from workflow.commands.cli.console import in_notebook, showing
from workflow.commands.cli.display.final_block import print_summary
from workflow.config.loader import Config
from workflow.data import plugins
from workflow.data.saved_objects import forget_changeable
from workflow.driver.checkpoints.resume import LoadedCheckpoint, find
from workflow.driver.launch import ConfigLike, PathLike, launch
from workflow.errors import BillowError, ConfigError, RunFailed
from workflow.monitor.run_data import RunData, load_run
from workflow.monitor.run_warnings import holding_warnings
from workflow.system.commands import FROM_PYTHON, spelled
from workflow.system.guest import as_guest

DataLike = ConfigLike | Sequence[ConfigLike]


@contextmanager
def _called_from_python() -> Iterator[None]:
    token = FROM_PYTHON.set(True)
    try:
        with as_guest():
            yield
    except BillowError as e:
        e.args = (spelled(str(e)),)
        raise
    finally:
        FROM_PYTHON.reset(token)
        forget_changeable()


@_called_from_python()
def run(
    config: ConfigLike,
    *overrides: str,
    out: PathLike | None = None,
    inline: bool = False,
    page: bool = False,
) -> RunData:
    """Train on a simulation until its stream ends or a limit is reached.

    In the main thread, SIGINT, SIGTERM, SIGUSR1 and SIGUSR2 stop the run with a checkpoint, and
    the result's `state` is "stopped". A terminal or a notebook shows the progress and the result.

    Args:
        config: Path of a YAML file, a dict with the same keys, or the result of `load_config`.
        *overrides: Settings such as "learners.count=4".
        out: A new or empty run folder. The default is runs/<name>-<time>.
        inline: Run every actor in the calling thread, without Ray.
        page: Serve the live page until this process ends, and print its address.

    Returns:
        The finished run, as `load_run` reads it.

    Raises:
        ConfigError: The config is invalid. Nothing was started.
        RunFailed: The run started and failed.
    """
    return _train(config, overrides, None, out=out, inline=inline, page=page)


@_called_from_python()
@holding_warnings()
def resume(
    folder: PathLike,
    *overrides: str,
    out: PathLike | None = None,
    inline: bool = False,
    page: bool = False,
) -> RunData:
    """Continue a stopped or killed run from its newest checkpoint.

    A run that has ended is returned as it is, unless the overrides give it more to do.

    Args:
        folder: A run, its folder, or one of its checkpoints.
        *overrides: Changes to the run's config, such as "limits.max_steps=2000".
        out: Continue in this new folder and leave the original unchanged.
        inline: Run every actor in the calling thread, without Ray.
        page: Serve the live page until this process ends, and print its address.

    Returns:
        The finished run, as `load_run` reads it.

    Raises:
        CheckpointError: There is no usable checkpoint.
        ConfigError: The run is still alive, or an override conflicts with the checkpoint.
        RunFailed: The run started and failed.
    """
    saved = find(Path(folder).expanduser().resolve())
    config = saved.home / "config.yaml"
    return _train(config, overrides, saved, out=out, inline=inline, page=page)


def _train(
    config: ConfigLike,
    overrides: Sequence[str],
    saved: LoadedCheckpoint | None,
    *,
    out: PathLike | None,
    inline: bool,
    page: bool,
) -> RunData:
    is_main = threading.current_thread() is threading.main_thread()
    shown = is_main and (in_notebook() or sys.stdout.isatty())
    observer = partial(showing, inline=inline, page=page, saved=saved, quiet=not shown)
    folder, summary = launch(
        config, *overrides, out=out, inline=inline, saved=saved, observer=observer
    )
    if shown:
        print_summary(summary, folder)
    if summary["status"] == "failed":
        raise RunFailed(f"{summary['reason']} (run folder: {folder})", folder)
    return load_run(folder)


@_called_from_python()
def check(config: ConfigLike, *overrides: str) -> dict[str, int | None]:
    """Try a config on one sample and print its plan, as `billow check` does.

    Returns:
        The expected training "samples" and "steps"; None where they cannot be known.

    Raises:
        ConfigError: The config is invalid.
    """
    from workflow.commands.cli.estimate import check_config

    length = check_config(config, *overrides)
    return {"samples": length.samples, "steps": length.steps}


@_called_from_python()
def evaluate(
    source: PathLike,
    on: DataLike = (),
    *,
    rollout: int | None = None,
    coarse: DataLike = (),
    quantity: str | Sequence[str] = (),
    trained_on: DataLike = (),
    out: PathLike | None = None,
    draws: int = 20,
    trust: str | Sequence[str] = (),
    plot: bool = False,
    allow_changed_code: bool = False,
) -> dict[str, Any]:
    """Score a run, a checkpoint or an export. The keywords are the flags of `billow evaluate`.

    `on`, `coarse` and `trained_on` take paths, recorded runs and configs, which may be dicts.

    Returns:
        The results, and the "folder" of their files. Those of a field are as in vrmse.json, so
        `["rollout"]["model"]` is the error of its rollouts. `["cost"]` is as in cost.json.
    """
    from workflow.commands.evaluation import evaluate as command

    return command.evaluate(
        _place_of_model(source),
        _listed(on),
        trained_on=_listed(trained_on),
        out=None if out is None else Path(out).expanduser(),
        draws=draws,
        plot=plot,
        plain=False,
        rollout=rollout,
        coarse=_listed(coarse),
        quantities=[quantity] if isinstance(quantity, str) else quantity,
        trust=plugins.package_names(trust),
        allow_changed_code=allow_changed_code,
    )


def _place_of_model(source: object) -> Path:
    if not isinstance(source, str | os.PathLike):
        raise ConfigError(
            f"Expected a run or a path, got a {type(source).__name__}. For a loaded model, pass "
            "what you gave to load_model."
        )
    return Path(source).expanduser()


def _listed(data: DataLike) -> list[Path | Mapping[str, Any]]:
    if isinstance(data, str | os.PathLike):
        return [Path(data).expanduser()]
    if isinstance(data, Config):
        return [data.model_dump(exclude_unset=True)]
    return [data] if isinstance(data, Mapping) else [one for item in data for one in _listed(item)]


@_called_from_python()
def export(source: PathLike, out: PathLike, **options: Any) -> Path:
    """Write the model of a run or a checkpoint to a new file, and return its path.

    The options are the flags of `billow export`, as in `format="onnx"` or `tensor_train=32`.
    """
    from workflow.commands.cli.export import export_and_print

    file = Path(out).expanduser()
    export_and_print(_place_of_model(source), file, options)
    return file
