"""The results that an exported graph has, and their names."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor, nn

from learners.inference.encodings import describe_layer
from learners.inference.methods import Output
from learners.inference.physical import Batch, are_same, run_torch
from learners.inference.surrogate import Surrogate
from workflow.errors import ConfigError


def repeatable_outputs(
    surrogate: Surrogate, methods: Sequence[str], batch: Batch, kind: str
) -> list[Output]:
    """Return what methods compute. Raise ConfigError if a second call gives other values."""
    run = partial(run_torch, surrogate, methods, batch)
    if are_same(results := run(), run()):
        return list(results)
    seen: list[tuple[str, bytes]] = []

    def note(path: str, _: nn.Module, __: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            seen.append((path, output.detach().numpy().tobytes()))

    with ExitStack() as stack:
        for path, module in surrogate.network.named_modules():
            stack.enter_context(module.register_forward_hook(partial(note, path)))
        run()
        calls = len(seen)
        run()
    path = next((a[0] for a, b in zip(seen, seen[calls:], strict=False) if a != b), "")
    raise ConfigError(
        f"Cannot export {describe_layer(surrogate.network, path)} to {kind}: it is random in eval "
        "mode, or keeps state between calls. Use --format safetensors."
    )


def output_names(outputs: Sequence[Output], inputs: Sequence[str]) -> dict[str, Output]:
    """Return the results by their names in an exported file."""
    named: dict[str, Output] = {}
    for method, array in outputs:
        name = {"reconstruct": "reconstruction", "encode": "latent"}.get(method, array)
        taken = name in inputs or name in named
        named[f"predicted_{name}" if taken else name] = (method, array)
    return named
