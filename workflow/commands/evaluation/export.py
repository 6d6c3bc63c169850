"""`billow export`: read a checkpoint, calibrate a compressed model on actors, and write the file.

The work on the network is done by `learners.deploy`, which is loaded by dotted path like a plug-in.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from workflow.commands.evaluation.checkpoint_samples import held_out_samples, replay_samples
from workflow.commands.evaluation.trained import TrainedRun, find_trained_run
from workflow.commands.evaluation.validation_loss import validation_losses
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.types import Array
from workflow.data.windows.steps import single_step
from workflow.errors import CheckpointError, ConfigError
from workflow.runtime.executor import ActorFuture, Executor, InlineExecutor
from workflow.scoring.model_verdict import Verdict
from workflow.system.commands import spelled
from workflow.system.files import check_new_path
from workflow.system.process.control_groups import usable_cores
from workflow.system.progress import Progress

log = logging.getLogger(__name__)

PICKLES = (".pt", ".pth", ".ckpt", ".pkl")  # suffixes of PyTorch's own formats
FORMATS = ("safetensors", "onnx", "pt2", "torchscript")
METHODS = ("predict", "reconstruct", "encode", "draw")
CHOICES = {"format": FORMATS, "method": METHODS, "quantize": ("int8", "int4")}


@dataclass(frozen=True, kw_only=True)
class ExportOptions:
    """The flags of `billow export`, under the same names; see docs/deployment.md."""

    format: str | None = None
    method: str | None = None
    quantize: str | None = None
    tensor_train: int | None = None
    skip_blocks: int | None = None
    modules: int | None = None
    calibration_steps: int | None = None
    part: bool = False
    inline: bool = False
    trust: str | Sequence[str] = ()
    allow_changed_code: bool = False
    allow_failing: bool = False

    def __post_init__(self) -> None:
        for name, choices in CHOICES.items():
            if (value := getattr(self, name)) not in (None, *choices):
                raise ConfigError(f"--{name} must be one of {', '.join(choices)}, got {value!r}.")
        least = {"tensor_train": 1, "skip_blocks": 2, "modules": 1, "calibration_steps": 0}
        for name, limit in least.items():
            flag, value = "--" + name.replace("_", "-"), getattr(self, name)
            if value is not None and value < limit:
                raise ConfigError(f"{flag} must be at least {limit}, got {value}.")
            if value is not None and name in ("modules", "calibration_steps") and not self.encodes:
                raise ConfigError(f"{flag} requires --quantize or --tensor-train.")
        if self.quantize and self.tensor_train:
            raise ConfigError("--quantize and --tensor-train replace the same weights. Choose one.")

    @property
    def encodes(self) -> bool:
        return bool(self.quantize or self.tensor_train)

    @property
    def compresses(self) -> bool:
        return bool(self.encodes or self.skip_blocks)

    @property
    def parts(self) -> int:
        """Modules to fit. A tensor train cannot keep hidden activations, so it is fitted whole."""
        return self.modules or (4 if self.quantize else 1)

    @property
    def steps(self) -> int:
        default = 200 if self.quantize else 600
        return default if self.calibration_steps is None else self.calibration_steps

    def for_file(self, out: Path) -> ExportOptions:
        """Return the options with their format set; raise ConfigError if `out` contradicts it."""
        named = next((name for name in FORMATS if out.suffix.lower() == f".{name}"), None)
        chosen = self.format or named or ("onnx" if self.quantize or self.method else FORMATS[0])
        if named not in (None, chosen):
            raise ConfigError(f"--format {chosen} contradicts the suffix of --out {out}.")
        if self.method and chosen != "onnx":
            raise ConfigError("--method requires --format onnx. Other exports have all methods.")
        if chosen in ("pt2", "torchscript") and self.compresses:
            raise ConfigError(f"A {chosen} file cannot be compressed. Use --format onnx.")
        return replace(self, format=chosen)


@dataclass(frozen=True)
class ExportReport:
    """The file's header, the measurements as {quantity: {version: value}}, and remarks."""

    about: dict[str, Any]
    table: dict[str, dict[str, float]]
    notes: list[str]


def export(place: Path, out: Path, options: ExportOptions) -> ExportReport:
    """Export a checkpoint, or the newest valid one of a run folder, to the new file `out`.

    Raises:
        CheckpointError: There is no valid checkpoint, or another user's names untrusted code.
        ConfigError: The model fails its validation or cannot be exported as requested, or `out`
            cannot be written.
    """
    options = options.for_file(check_new_path(out))
    if Path(out).suffix.lower() in PICKLES and options.format not in ("pt2", "torchscript"):
        log.warning(
            "%s will have the format %s, which torch.load cannot read. For a file that "
            "needs only PyTorch, use the suffix .pt2.",
            *(out, options.format),
        )
    from learners.inference.trust import guarding_run

    with guarding_run(place, plugins.package_names(options.trust)):
        return _export(place, out, options)


def _export(place: Path, out: Path, options: ExportOptions) -> ExportReport:
    from learners.deploy import safetensors_file
    from learners.deploy.for_parts import for_parts, with_halo
    from learners.deploy.safetensors_file import verify_contents
    from learners.inference.checkpoint_contents import contents

    checkpoint, arrays, about = contents(place)
    failure = Verdict.of_header(about).describe_failure(checkpoint)
    if failure and not options.allow_failing:
        flag = spelled("--allow-failing")
        raise ConfigError(f"{failure} Train a better model, or export this one with {flag}.")
    if ragged.collates(model := plugins.build(about["model"], "learners.model")):
        if options.format != FORMATS[0] or options.compresses or options.part:
            ragged.refuse_collating(model, "Export as a graph or with compression")
        about = safetensors_file.export(
            checkpoint, out, allow_changed_code=options.allow_changed_code
        )
        return ExportReport(about, {}, [])
    verify_contents(arrays, about, checkpoint, options.allow_changed_code)
    about = with_halo(about, model)
    about = for_parts(arrays, about) if options.part else about
    try:
        held_out = [sample.arrays for sample in held_out_samples(checkpoint)]
    except CheckpointError, ConfigError:  # a weights-only checkpoint, or no validation
        held_out = []
    needed = options.encodes or not held_out
    try:
        replayed = [sample.arrays for sample in replay_samples(checkpoint)] if needed else []
    except LookupError, TypeError, ValueError:  # a custom replay has a state of its own
        replayed = []
    history = about.get("history", 0)
    replayed = [single_step(sample, history) for sample in replayed]
    held_out = [single_step(sample, history) for sample in held_out]
    loss = None
    with suppress(ConfigError):  # a checkpoint away from its run has no config
        loss = partial(_validation_loss, find_trained_run(place, checkpoint))
    return export_contents(
        arrays, about, out, options, replayed=replayed, held_out=held_out, loss=loss
    )


def _validation_loss(trained: TrainedRun, surrogate: Any) -> float:
    losses = validation_losses(trained, surrogate)
    return math.nan if losses is None else losses.mean()["total"]


def export_contents(
    arrays: Mapping[str, Array],
    about: Mapping[str, Any],
    out: Path,
    options: ExportOptions,
    *,
    replayed: Sequence[Mapping[str, Array]],
    held_out: Sequence[Mapping[str, Array]],
    loss: Callable[[Any], float] | None = None,
) -> ExportReport:
    """Export the arrays and header of a model; for the keywords, see its `Exporter`."""
    from learners.deploy.exporter import Exporter

    exporter = Exporter(
        arrays,
        about,
        replayed=replayed,
        held_out=held_out,
        options=options.for_file(out),
        loss=loss,
    )
    encoded = dict(exporter.initial)
    workers = 1 if options.inline else min(options.parts, usable_cores())
    if jobs := exporter.jobs(workers):
        size_bytes = sum(array.nbytes for array in arrays.values())
        with closing(_executor(len(jobs), size_bytes)) as executor, Progress(plain=False) as screen:
            started = [
                executor.start(f"calibration-{i}", "calibration", exporter.worker, job)
                for i, job in enumerate(jobs)
            ]
            _results(executor, [call for _, call in started], screen, "starting the calibration")
            for index in range(exporter.rounds):
                shared = executor.keep(dict(encoded))
                calls = [executor.call(actor, "fit", index, shared) for actor, _ in started]
                text = f"calibrating on {len(jobs)} core(s): round {index + 1} of {exporter.rounds}"
                for fitted in _results(executor, calls, screen, text):
                    encoded |= fitted
    header, table = exporter.write(out, encoded)
    return ExportReport(header, table, exporter.notes)


def _executor(workers: int, model_bytes: int) -> Executor:
    if workers == 1:
        return InlineExecutor()
    from workflow.runtime.ray_executor import RayExecutor

    store_mb = 128 + (workers + 1) * (32 + model_bytes // 2**20)
    return RayExecutor(address=None, object_store_mb=store_mb, cpus={}, gpus={})


def _results(
    executor: Executor, calls: list[ActorFuture], screen: Progress, text: str
) -> list[Any]:
    for call in calls:
        screen.turn(lambda: text)
        while not executor.wait([call], 0.5):
            screen.turn(lambda: text)
    return [executor.result(call) for call in calls]
