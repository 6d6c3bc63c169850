"""Write a trained model as a safetensors file, without the credentials of its config."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from learners.inference.checkpoint_contents import (
    contents,
)
from learners.inference.loading import (
    assemble,
)
from learners.inference.model_file import (
    EXAMPLE,
    serialise,
)
from learners.inference.self_check import difference, verify_weights
from workflow.data import plugins
from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.state import plugin_code
from workflow.system.credentials import hide_credentials, hide_in_text
from workflow.system.files import check_new_path, replacing
from workflow.system.tracebacks import describe_error

EXAMPLE_BYTES = 2**21  # that they may take in a file, or as much as the weights


def export(place: Path, out: Path, *, allow_changed_code: bool = False) -> dict[str, Any]:
    """Export a checkpoint as one safetensors file.

    Args:
        place: A checkpoint, or a run folder whose best or newest valid checkpoint is used.
        out: File to write.
        allow_changed_code: Only warn if the model is no longer the trained one.

    Returns:
        The header: plug-in specs (model, normaliser, transforms), array shapes and units, parameter
        and sample counts, step, seed and weights digest.

    Raises:
        CheckpointError: There is no valid checkpoint.
        ConfigError: `out` cannot be written.
    """
    check_new_path(out)
    checkpoint, arrays, about = contents(place)
    verify_contents(arrays, about, checkpoint, allow_changed_code)
    check_without_credentials(arrays, about)
    about = public_header(about)
    write_file(out, serialise(with_few_examples(arrays), about))
    return about


def with_few_examples(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Keep as many examples as fit into a file. Without any, their arrays still have the shapes."""
    examples = {key: array for key, array in arrays.items() if key.startswith(EXAMPLE)}
    others = sum(array.nbytes for key, array in arrays.items() if key not in examples)
    count = max(EXAMPLE_BYTES, others) // max(1, sum(a[:1].nbytes for a in examples.values()))
    return {**arrays, **{key: array[:count] for key, array in examples.items()}}


def verify_contents(
    arrays: Mapping[str, Array], about: Mapping[str, Any], where: object, allow_changed_code: bool
) -> None:
    """Refuse the model of `contents` if it, or one of its transforms, is not the trained one."""
    with plugin_code.changed_code(allowed=allow_changed_code):
        verify_weights(plugins.build(about["model"], "learners.model"), arrays, about, where)


def public_header(about: Mapping[str, Any]) -> dict[str, Any]:
    """Return a header without the credentials in the arguments of its plug-ins."""
    specs = {part: about[part] for part in ("model", "normaliser", "transforms") if part in about}
    return {**about, **hide_credentials(specs)}


def check_without_credentials(arrays: Mapping[str, Array], about: Mapping[str, Any]) -> None:
    """Raise ConfigError unless the `public_header` builds the same model."""
    public = public_header(about)
    if public["model"] == about["model"]:
        return

    def self_check(header: Mapping[str, Any]) -> str | None:
        built = assemble(arrays, header, cpu=True)
        return difference(built.model, built.network, header)

    expected = self_check(about)
    try:
        problem = "" if self_check(public) == expected else "it gives another output"
    except Exception as e:  # the user's code can raise anything
        problem = hide_in_text(describe_error(e))
    if problem:
        raise ConfigError(
            f"An export holds no password or token, but the model needs one of its arguments: "
            f"with {public['model']}, {problem}. Let its code read the value from an environment "
            "variable if it gets '***', or export to ONNX or .pt2."
        )


def write_file(out: Path, content: bytes) -> None:
    """Write a file atomically; raise ConfigError if that fails."""
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with replacing(out) as new:
            new.write_bytes(content)
    except OSError as e:
        raise ConfigError(f"--out {out}: cannot write it: {e}.") from e
