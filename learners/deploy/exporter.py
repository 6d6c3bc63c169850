"""The steps of an export: check the request, describe the calibration, then measure and write."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from learners.deploy import torchscript
from learners.deploy.agreement import check, free_grids
from learners.deploy.measurement import ERROR, LOSS, SIZE, Version, compare
from learners.deploy.reconstruction import (
    ROUNDS,
    Part,
    Reconstructor,
    one_thread,
    partition,
    within_memory,
)
from learners.deploy.safetensors_file import (
    check_without_credentials,
    public_header,
    with_few_examples,
    write_file,
)
from learners.deploy.torch_file import TorchFile
from learners.inference.blocks import every_kth, find_blocks, remove_blocks
from learners.inference.encodings import Encoded, Encoding, with_encoded
from learners.inference.loading import array_dtype, assemble
from learners.inference.methods import NOISE, choose_methods, noise_size
from learners.inference.model_file import EXAMPLE, require_onnx, serialise
from learners.inference.physical import Batch, run_torch
from learners.inference.self_check import record
from learners.inference.surrogate import Surrogate
from learners.networks import without_autocast
from learners.state.snapshots import WEIGHTS, copy_weights
from workflow.data.abilities.context_arrays import context_of
from workflow.data.protocols import SELF_CHECK
from workflow.data.types import Array
from workflow.errors import ConfigError, DataError

if TYPE_CHECKING:  # ONNX is an extra
    from learners.deploy.onnx_graph import Graph

MAX_SAMPLES, MAX_VALUES = 1024, 2**22  # of the calibration samples, and of the held-out ones
BATCH_SAMPLES, BATCH_VALUES = 32, 2**17
MAX_ONNX_BYTES = 2**31 - 2**24  # protobuf's limit, less room for the graph
KERNEL_TOLERANCE = 0.25  # integer kernels also round activations; the table shows the effect
NOTED_RISE = 0.02  # a larger relative rise of an error is pointed out


class Exporter:
    """One export. The constructor refuses what cannot be done, before any calibration.

    Args:
        arrays: The arrays of a plain export; see `learners.inference.checkpoint_contents.contents`.
        about: Its header.
        replayed: The arrays of each calibration sample.
        held_out: The arrays of each validation sample.
        options: A `workflow.commands.evaluation.export.ExportOptions` with its format set.
        loss: Returns the validation loss of a version of the model, as its run computes it.

    Attributes:
        initial: The encoded weights before calibration.
        notes: Remarks for the user.

    Raises:
        ConfigError: The model cannot be exported or compressed as requested.
    """

    worker, rounds = Reconstructor, ROUNDS

    def __init__(
        self,
        arrays: Mapping[str, Array],
        about: Mapping[str, Any],
        *,
        replayed: Sequence[Batch],
        held_out: Sequence[Batch],
        options: Any,
        loss: Callable[[Surrogate], float] | None = None,
    ) -> None:
        if options.format == "torchscript":
            torchscript.require_torchscript()
        if options.format == "safetensors":  # whoever loads it builds the model
            check_without_credentials(arrays, about)
        arrays = with_few_examples(arrays)
        self._loss = loss
        self._options, self._original = options, (arrays, about)
        self._arrays, self._about = dict(arrays), dict(about)
        dtypes = {name: array_dtype(arrays, about, name) for name in about["arrays"]}
        self._replayed, self._held_out = (_stack(some, dtypes) for some in (replayed, held_out))
        self._encoding = Encoding(options.quantize or "tensor-train", options.tensor_train or 0)
        self._graphs: list[Graph] = []  # the original, and the one without skipped blocks
        self._script: TorchFile | None = None
        self._parts: list[Part] = []
        self._calibration: Sequence[Batch] = ()
        self.initial: dict[str, Encoded] = {}
        self.notes: list[str] = []
        self._plain = options.format == "safetensors" and not options.compresses
        if not self._plain:
            with one_thread():
                self._prepare()

    def _prepare(self) -> None:
        options, samples = self._options, self._held_out or self._replayed
        if not samples or (options.encodes and options.steps and not self._replayed):
            raise ConfigError(
                "The checkpoint contains no replay samples, which this export needs for tracing "
                "and calibration. Use a complete checkpoint of a run with the built-in replay."
            )
        surrogate, batch = self._assemble(*self._original), _batches(samples)[0]
        model, network = surrogate.model, surrogate.network
        methods = choose_methods(model, options.method)
        try:
            run_torch(surrogate, methods, batch)
        except DataError as e:
            raise ConfigError(
                f"The output of {type(network).__name__} cannot be converted to the units of the "
                "samples, as when it holds a mean and a variance. Export it as safetensors without "
                f"compression. ({e})"
            ) from e
        if options.skip_blocks:
            blocks = find_blocks(network, partial(surrogate.losses, batch))
            skipped = self._about["skipped"] = every_kth(blocks, options.skip_blocks)
            remove_blocks(network, skipped)
            weights = copy_weights(network)
            self._arrays = {k: a for k, a in self._arrays.items() if not k.startswith(WEIGHTS)}
            self._arrays |= weights
            self._about["parameters"] = sum(array.size for array in weights.values())
            self.notes.append(f"Skipped blocks: {', '.join(skipped)} (of {len(blocks)}).")
        if options.encodes:
            for name in self._encoding.choose(network):
                self.initial[name] = self._encoding.start(network.get_parameter(name)).encoded()
            if options.steps:
                batches = _batches(self._replayed)
                self._parts = partition(surrogate, batches[0], list(self.initial), options.parts)
                self._calibration = within_memory(surrogate, batches, self._parts)
            self._note_coverage(surrogate)
        if options.format == "torchscript":
            self._script = self._capture(torchscript.capture, surrogate, methods, samples)
        if options.format in ("onnx", "pt2") and not methods:
            raise ConfigError(
                f"Cannot export {type(model).__name__} as a graph: it defines only a loss. Add a "
                "method predict(network, arrays) that returns its outputs by array name."
            )
        if options.format == "pt2":
            from learners.deploy import pt2  # it loads SymPy, which other exports do not need

            self._script = self._capture(pt2.capture, surrogate, methods, samples)
        if options.format == "onnx":
            require_onnx("onnxscript")
            if sum(array.nbytes for array in self._original[0].values()) > MAX_ONNX_BYTES:
                raise ConfigError("An ONNX file holds at most 2 GiB. Use --format safetensors.")
            whole = [self._assemble(*self._original)] if options.skip_blocks else []
            inputs = self._with_noise(surrogate, samples)
            from learners.deploy.onnx_graph import capture

            self._graphs = [
                self._capture(capture, version, methods, inputs) for version in (*whole, surrogate)
            ]

    def _capture[T](
        self,
        capture: Callable[..., T],
        surrogate: Surrogate,
        methods: Sequence[str],
        inputs: Batch,
    ) -> T:
        """Capture the graph, for any grid if the network itself accepts others."""
        if not (fields := free_grids(surrogate, methods, inputs)):
            return capture(surrogate, methods, inputs)
        try:
            return capture(surrogate, methods, inputs, any_grid=fields)
        except ConfigError as e:
            fixed = capture(surrogate, methods, inputs)
            uses = (spec["use"] for spec in self._about.get("transforms", ()))
            if any(use.endswith(":Patch") for use in uses):
                self.notes.append(f"Warning: the graph takes only patches, not whole boxes. {e}")
            else:
                reason = str(e).partition(". ")[0]
                self.notes.append(f"The graph takes only the grid of the training. {reason}.")
            return fixed

    def _note_coverage(self, surrogate: Surrogate) -> None:
        sizes = {name: weight.numel() for name, weight in surrogate.network.named_parameters()}
        total, kind = sum(sizes.values()), self._encoding.kind
        fitted = sum(sizes[name] for part in self._parts for name in part.weights)
        share = sum(sizes.pop(name) for name in self.initial) / total
        self.notes.append(
            f"{share:.1%} of the parameters are stored as {kind}, and {fitted / total:.1%} were "
            f"calibrated in {len(self._parts)} module(s)."
        )
        largest = max(sizes, key=sizes.__getitem__, default="")
        if share < 0.9 and (why := self._encoding.obstacle(surrogate.network, largest)):
            self.notes.append(f"The largest of the rest, {why}.")

    def jobs(self, workers: int) -> list[dict[str, Any]]:
        """Return the arguments of up to `workers` calibration actors of the class `worker`."""
        return [
            {
                "arrays": self._arrays,
                "about": self._about,
                "batches": self._calibration,
                "parts": self._parts[i::workers],
                "encoding": self._encoding,
                "steps": self._options.steps,
            }
            for i in range(min(workers, len(self._parts)))
        ]

    def write(
        self, out: Path, encoded: Mapping[str, Encoded]
    ) -> tuple[dict[str, Any], dict[str, dict[str, float]]]:
        """Write the file; return its header and the table {quantity: {version: value}}."""
        graph, first = (self._graphs[-1], self._graphs[0]) if self._graphs else (None, None)
        made = {"original": _File(*self._original, first, {})}
        if self._parts:
            label = "plain rounding" if self._options.quantize else "TT-SVD"
            made[label] = _File(self._arrays, self._about, graph, self.initial)
        if self._plain:  # it is the original, and must not depend on the measurement
            file = made.pop("original")
            write_file(out, file.content)
        else:
            file = _File(
                self._arrays, self._with_own_check(encoded), graph or self._script, encoded
            )
        made["exported"] = file
        table = {SIZE: {name: float(len(version.content)) for name, version in made.items()}}
        try:
            if self._held_out or self._replayed:
                with one_thread():
                    table = self._measure(made)
        except Exception as e:  # the user's code; a copy of the weights is valid without it
            if not self._plain:
                raise
            self.notes.append(f"Latency and error were not measured: {type(e).__name__}: {e}")
        if not self._held_out:
            self.notes.append("The validation error is unknown: there are no validation samples.")
        if self._plain:
            return file.about, {k: {"original": row["exported"], **row} for k, row in table.items()}
        self._note_costs(table)
        write_file(out, file.content)
        return file.about, table

    def _with_own_check(self, encoded: Mapping[str, Encoded]) -> dict[str, Any]:
        """Return the header, with the output of the compressed model in its self-check."""
        about = dict(self._about)
        if (encoded or "skipped" in about) and (check := about.pop(SELF_CHECK, None)):
            file = _File(self._arrays, about, None, encoded)
            compressed = assemble(file.arrays, file.about, cpu=True)
            about |= record(compressed.model, lambda: compressed.network, [check["input"]])
        return about

    def _measure(self, made: Mapping[str, _File]) -> dict[str, dict[str, float]]:
        versions = {}
        for name, file in made.items():
            surrogate = self._assemble(file.arrays, file.about)
            methods = choose_methods(surrogate.model, self._options.method)
            in_torch = partial(run_torch, surrogate, methods)
            run = file.graph.runner(file.content) if file.graph else in_torch
            versions[name] = Version(surrogate, run, len(file.content))
        exported = versions["exported"]
        samples = self._with_noise(exported.surrogate, self._held_out or self._replayed)
        if self._graphs and self.initial:
            check(self._graphs[-1], exported.run, exported.surrogate, samples, KERNEL_TOLERANCE)
        batches = _batches(samples)
        return compare(versions, batches[0], batches if self._held_out else [], self._loss)

    def _note_costs(self, table: Mapping[str, Mapping[str, float]]) -> None:
        compressed = self._options.compresses
        for label, row in table.items():
            before, after = row["original"], row["exported"]
            if label.startswith((ERROR, LOSS)) and not after - before <= NOTED_RISE * abs(before):
                self.notes.append(f"Warning: {label} rose by more than {NOTED_RISE:.0%}.")
            elif compressed and label.startswith((SIZE, "latency")) and after > 0.95 * before:
                self.notes.append(f"No gain in {label.partition(' [')[0]}.")
        if self.initial and not self._graphs:
            self.notes.append("safetensors files run in float32. For speed, use --format onnx.")

    def _assemble(self, arrays: Mapping[str, Array], about: Mapping[str, Any]) -> Surrogate:
        surrogate = assemble(arrays, about, cpu=True)
        if self._options.format == "safetensors":
            return surrogate
        return dataclasses.replace(surrogate, model=without_autocast(surrogate.model))

    def _with_noise(self, surrogate: Surrogate, samples: Batch) -> Batch:
        if self._options.format != "onnx" or NOISE in samples:
            return samples
        if choose_methods(surrogate.model, self._options.method) != ["draw"]:
            return samples
        tensors = surrogate.tensors(_batches(samples)[0])
        size = noise_size(surrogate.model, surrogate.network, tensors)
        shape = (len(next(iter(samples.values()))), size)
        return {**samples, NOISE: np.random.default_rng(0).standard_normal(shape, np.float32)}


class _File:
    """The arrays, header and bytes of one version of the model."""

    def __init__(
        self,
        arrays: Mapping[str, Array],
        about: Mapping[str, Any],
        graph: Graph | TorchFile | None,
        encoded: Mapping[str, Encoded],
    ) -> None:
        self.arrays, self.about, self.graph = with_encoded(arrays, encoded), dict(about), graph
        if encoded:
            listed = {name: {"kind": w.kind, "shape": list(w.shape)} for name, w in encoded.items()}
            self.about["encoded"] = listed
        if graph is None:
            self.content = serialise(self.arrays, public_header(self.about))
            return
        if isinstance(graph, TorchFile):
            self.about[graph.KEY] = {"inputs": graph.inputs, "outputs": graph.outputs}
            self.content = graph.serialise(public_header(self.about))
            return
        from learners.deploy import onnx_kernels
        from learners.inference import onnx_file

        self.about["onnx"] = {"inputs": graph.inputs, "outputs": graph.outputs}
        examples = {k: a for k, a in arrays.items() if k.startswith(EXAMPLE)}
        if sum(array.size for array in examples.values()) > 2**13:  # they would outweigh weights
            self.arrays |= {key: array[-1:] for key, array in examples.items()}
        model = onnx_kernels.with_kernels(graph.model, encoded)
        self.content = onnx_file.serialise(model, self.arrays, public_header(self.about))


def _stack(samples: Sequence[Batch], names: Mapping[str, Any]) -> dict[str, Array]:
    """Stack a shuffled selection of the samples with the most common shapes, in the given types."""
    samples = [sample for sample in samples if names and names.keys() <= sample.keys()]
    if not samples:
        return {}
    names = {**names, **dict.fromkeys(context_of(samples[0]), np.float64)}
    shapes = [tuple(sample[name].shape for name in names) for sample in samples]
    usual = Counter(shapes).most_common(1)[0][0]
    alike = [sample for sample, shape in zip(samples, shapes, strict=True) if shape == usual]
    count = np.clip(MAX_VALUES // sum(alike[0][name].size for name in names), 16, MAX_SAMPLES)
    picked = np.random.default_rng(0).permutation(len(alike))[:count]
    return {name: np.stack([alike[i][name] for i in picked], dtype=names[name]) for name in names}


def _batches(samples: Batch) -> list[Batch]:
    count = int(np.clip(BATCH_VALUES // sum(a[0].size for a in samples.values()), 2, BATCH_SAMPLES))
    starts = range(0, len(next(iter(samples.values()))), count)
    return [{name: array[i : i + count] for name, array in samples.items()} for i in starts]
