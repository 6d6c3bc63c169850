"""Load a trained model from a run folder, a checkpoint, or a safetensors or ONNX file."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from torch import nn

from learners.inference.blocks import remove_blocks
from learners.inference.checkpoint_contents import (
    contents,
)
from learners.inference.encodings import decode_weights
from learners.inference.model_file import (
    CHECKSUM,
    EXAMPLE,
    FORMAT,
    FORMAT_2,
    MOMENTS,
    require_onnx,
)
from learners.inference.self_check import verify_model
from learners.inference.surrogate import Surrogate
from learners.inference.trained import physical_dtype
from learners.inference.trust import trusting
from learners.networks import (
    Device,
    load_network,
)
from workflow.data import plugins
from workflow.data.arrays.digests import digest_of
from workflow.data.types import Array
from workflow.errors import CheckpointError
from workflow.migrations.metadata import current_header
from workflow.migrations.stored_text import keep_stored_text
from workflow.state import plugin_code
from workflow.state.checkpoint import (
    list_checkpoints,
)
from workflow.state.verdict_file import VERDICT
from workflow.system.commands import billow_command
from workflow.system.guest import as_guest
from workflow.system.prefixes import under

log = logging.getLogger(__name__)


@as_guest()
def load(
    path: str | os.PathLike[str],
    *,
    trust: str | tuple[str, ...] = (),
    device: Device = None,
    allow_changed_code: bool = False,
) -> Surrogate:
    """Load a trained model, unless it no longer computes what it did. Warn if its verdict fails.

    Args:
        path: A safetensors or ONNX file of `billow export`, a checkpoint, or a run folder. The run
            may still be training; see `Surrogate.latest`.
        trust: Top-level packages, besides Billow's own, whose plug-ins the file may name. Loading
            runs their code, so list only packages that you trust.
        device: Where the network computes, such as "cpu" or "cuda:1". By default that is the GPU,
            if there is one. An ONNX graph always runs on the CPU.
        allow_changed_code: Only warn if the code of the model or of its transforms has changed.

    Raises:
        CheckpointError: The file is not a valid export, the folder has no checkpoint yet, either
            names an untrusted plug-in, or the code has changed since the training.
    """
    path = Path(path)
    checking = partial(
        plugin_code.changed_code, allowed=allow_changed_code, option="allow_changed_code=True"
    )

    def check(model: Any, network: nn.Module, about: Mapping[str, Any], where: object) -> None:
        with checking():
            verify_model(model, network, about, where)

    if path.is_dir():
        model = RunFollower(path.absolute(), trust, device).latest()
        check(model.model, model.network, model.about, path)  # later weights have the same code
    else:
        model = load_checked(path, trust, check, device)
        vars(model)["trust"] = plugins.package_names(trust)  # `replace` fails for an ONNX file
    if trust:  # otherwise it cannot call the user's transforms or normaliser
        with checking():
            plugin_code.verify_definitions(model.about, plugin_code.TRANSFORMS)
    if failure := model.verdict.describe_failure(path):
        log.warning("%s", failure)
    return model


class RunFollower:
    """Loads the checkpoint of a folder that `export` would use, again after each new one."""

    def __init__(self, place: Path, trust: str | tuple[str, ...], device: Device = None) -> None:
        self._place = place
        self._trust = trust
        self._seen = _newest(place)
        self._device = device
        self._model = self._load()

    def latest(self) -> Surrogate:
        """Return the current model. A checkpoint that cannot be read leaves the earlier one."""
        newest = _newest(self._place)
        if newest != self._seen:
            self._seen = newest
            try:
                self._model = self._load()
            except (CheckpointError, OSError) as e:
                log.warning("Keeping the weights of step %s: %s", self._model.about["step"], e)
        return self._model

    @as_guest()
    def _load(self) -> Surrogate:
        with trusting(self._place, self._trust):
            checkpoint, arrays, about = contents(self._place)
            model = assemble(arrays, about, where=str(checkpoint), device=self._device)
        return replace(model, follower=self, trust=plugins.package_names(self._trust))


def _newest(place: Path) -> list[tuple[Path, bool]]:
    """Return the newest checkpoint, if any, and whether its verdict has followed it."""
    return [(path, (path / VERDICT).exists()) for path in list_checkpoints(place)[:1]]


def load_checked(
    path: str | Path,
    trust: str | tuple[str, ...],
    check: Callable[..., None],
    device: Device = None,
) -> Surrogate:
    """Like `load`, with another function in place of the self-check's `verify`."""
    arrays, about, graph = _read(Path(path))

    def guarded[T](make: Callable[..., T], *arguments: Any) -> T:
        with as_guest(), trusting(path, trust):
            return make(*arguments, where=str(path))

    def build() -> Surrogate:
        built = guarded(partial(assemble, device=device), arrays, about)
        check(built.model, built.network, about, path)
        return built

    if graph is None:
        return build()
    from learners.inference.onnx_file import OnnxSurrogate

    return OnnxSurrogate(
        graph,
        arrays,
        about,
        build=build,
        build_normaliser=partial(guarded, _build_normaliser, about),
    )


def assemble(
    arrays: Mapping[str, Array],
    about: Mapping[str, Any],
    *,
    where: str = "export",
    cpu: bool = False,
    device: Device = None,
) -> Surrogate:
    """Build the model of an export's arrays and header. This trusts all plug-ins that they name."""
    model = plugins.build(about["model"], f"{where}: model")
    if not callable(getattr(model, "build", None)):
        raise CheckpointError(f"{where}: {about['model']} is not a model (it has no build method).")
    normaliser = _build_normaliser(about, where=where)
    state = dict(arrays)

    def decompress(network: nn.Module) -> None:
        try:
            if "skipped" in about:
                remove_blocks(network, about["skipped"])
            if "encoded" in about:
                state.update(decode_weights(arrays, about["encoded"]))
        except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as e:
            raise CheckpointError(f"{where}: its compressed layers are damaged: {e!r}.") from e

    seed = int(about.get("seed", 0))
    device = "cpu" if cpu else device
    model, network = load_network(model, seed, state, device=device, adapt=decompress)
    return Surrogate(
        model=model,
        network=network,
        about=about,
        examples=under(EXAMPLE, arrays),
        normaliser=normaliser,
        moments=under(MOMENTS, arrays),
    )


def array_dtype(arrays: Mapping[str, Array], about: Mapping[str, Any], name: str) -> Any:
    """Return `Surrogate.dtype` from an export's arrays and header, which must be trusted."""
    return physical_dtype(_build_normaliser(about, where="export"), under(MOMENTS, arrays), name)


def _build_normaliser(about: Mapping[str, Any], *, where: str) -> Any:
    return about["normaliser"] and plugins.build(about["normaliser"], f"{where}: normaliser")


def _read(path: Path) -> tuple[dict[str, Array], dict[str, Any], bytes | None]:
    """Return the arrays, the header and, of an ONNX file, the whole content."""
    if path.is_dir():
        command = billow_command("export", path, "--out", "model.safetensors")
        raise CheckpointError(f"{path} is a folder. Load the file that this writes: {command}")
    graph = None
    try:
        with path.open("rb") as raw:
            start = raw.read(9)
        if start.startswith(b"PK\x03\x04"):
            raise CheckpointError(
                f"{path} cannot be read as a `billow export` file: it seems to be from torch.save. "
                "To train from its weights, name it in learners.model.init_from. Load a "
                "TorchScript export with torch.jit.load, and a .pt2 one with torch.export.load."
            )
        if start[:1] == b"\x08" and start[8:] != b"{":  # ONNX's version field, not a JSON length
            require_onnx()
            from learners.inference.onnx_file import parse

            graph = path.read_bytes()
            arrays, header = parse(path, graph)
        else:
            with safe_open(path, framework="numpy") as file:
                header = file.metadata() or {}
                arrays = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except (OSError, SafetensorError) as e:
        raise CheckpointError(f"{path} cannot be read as a `billow export` file: {e}.") from e
    if header.get("format") not in (FORMAT, FORMAT_2):
        raise CheckpointError(
            f"{path} is not a `billow export` file: its format must be '{FORMAT}' or "
            f"'{FORMAT_2}', got '{header.get('format')}'."
        )
    if CHECKSUM in header and header[CHECKSUM] != digest_of(arrays):
        raise CheckpointError(
            f"{path} is damaged: its arrays do not match their checksum. Copy or export it again."
        )
    try:
        about = current_header(json.loads(header["about"]))
        keep_stored_text(about, about)
        required = ("model", "normaliser", *(("onnx", "arrays") if graph else ()))
        return arrays, {**about, **{name: about[name] for name in required}}, graph
    except (ValueError, LookupError, TypeError, RecursionError) as e:
        raise CheckpointError(f"{path}: its header is damaged: {e!r}.") from e
