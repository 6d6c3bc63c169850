"""`billow evaluate` for field surrogates: on a series, or on the run's validation samples."""

from __future__ import annotations

import itertools
import json
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from transforms.fields import autoregressive_stage
from transforms.tables import Table, has_table, input_frames
from workflow.commands.evaluation.checkpoint_samples import stored_held_out_samples, whole_outputs
from workflow.commands.evaluation.coarse_outputs import CoarseSeries, TrueOutputs
from workflow.commands.evaluation.coarse_solver import CoarseComparison, describe_comparison
from workflow.commands.evaluation.evaluation_cost import (
    report_cost,
    with_simulation,
)
from workflow.commands.evaluation.trained import TrainedRun
from workflow.config.loader import Config
from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.model_abilities import (
    HasRecords,
    ModelAttributes,
    NamesChannels,
    Predicts,
    supports,
)
from workflow.data.abilities.network_traits import traits_of
from workflow.data.abilities.patches import RIM, describe_patches, is_part, without_rim
from workflow.data.arrays.stored import fetched
from workflow.data.contract import DataContract
from workflow.data.contract.extremes import by_channel
from workflow.data.protocols import Transform
from workflow.data.types import Sample
from workflow.data.windows.period import ANY_INTERVAL
from workflow.data.windows.steps import INPUT, POSITIONS, TARGET
from workflow.data.windows.trajectories import FURTHEST, PlacedStep, Predict, place_steps
from workflow.driver.folder import write_json
from workflow.errors import ConfigError, DataError
from workflow.ingest import chain as chains
from workflow.ingest.local.offline import ReadReport
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.trained_chain import for_trained_model, may_augment, sample_spacing
from workflow.ingest.local.unseen_data import Simulation
from workflow.scoring.cell_weights import CellWeights
from workflow.scoring.channel_errors import ChannelScales
from workflow.scoring.cost import StepCost, whole_grid
from workflow.scoring.doubts import Doubt, doubt_of_errors
from workflow.scoring.field_scores import levels_differ
from workflow.scoring.member_scores import Origin
from workflow.scoring.outcome import verdict
from workflow.scoring.quantities import Quantities
from workflow.scoring.rollouts import further_starts
from workflow.system.progress import Progress
from workflow.training.validation.field_comparison import warn_of_shared_scale
from workflow.training.validation.nearest_design import NearestDesign
from workflow.training.validation.scoring import Normalisation

METRICS, STAGES = "learners.evaluation.fields", "transforms.fields"  # loaded like plug-ins
HORIZON = 30  # steps of a rollout on other data than the validation samples
ONLY_THE_LOSS = "only the loss can compare the output with the target"
ONLY_PARTS = "the run has kept only parts of its outputs. Pass data with --on"


def predicts_fields(model: object, chain: Sequence[Transform]) -> bool:
    """Return whether a run is scored by VRMSE rather than by the point-cloud metrics."""
    target = ModelAttributes(model).target
    return supports(model, Predicts) and target in chains.output_shapes(chain)


@dataclass(frozen=True, kw_only=True)
class _Data:
    """The steps that a model is scored on."""

    steps: Iterator[PlacedStep]
    target: str
    history: int  # frames of the input, or 0 if the target is not their successor
    has_time_window: bool
    contracts: list[Callable[[], DataContract]]  # of the model, and then of each series so far
    reports: list[ReadReport]  # of each series so far
    stride: int
    is_test: bool  # other data than the run's validation samples
    are_whole_outputs: bool = False  # in place of patches
    is_steady: bool = False  # see `Spacing`
    lacks_whole_outputs: bool = False  # because the run has read only parts
    restarts: Sequence[Any] = ()
    apart: bool = False
    interpolate: bool = False


@dataclass
class _Tally:
    """What has been scored."""

    counts: Counter[Hashable] = field(default_factory=Counter)  # of samples, by simulation
    fingerprints: list[int] = field(default_factory=list)
    cells: str = ""  # which cells count, and how


def evaluate_fields(
    trained: TrainedRun,
    surrogate: Any,
    simulations: Iterable[Simulation] | None,
    *,
    coarse: Sequence[Simulation],
    functions: Sequence[str],
    draws: int,
    folder: Path,
    horizon: int | None,
    plot: bool,
    screen: Progress,
) -> dict[str, Any]:
    """Print, save and return the errors on `simulations` or, if None, on the validation samples.

    `coarse` has a cheaper solver's output for each of the simulations, or nothing. `functions`
    are further `validation.quantities`.
    """
    from learners.evaluation.fields import FieldEvaluation, MeanLosses, SamplePredictor

    config, chain = trained.config, trained.stages
    model = ModelAttributes(surrogate.model)
    target = model.target
    truth = TrueOutputs()
    if coarse and simulations is not None:
        simulations = truth.watching(simulations)
    data = _select_data(trained, target, simulations)
    contract = data.contracts[0]()
    first = next(data.steps)
    steps = itertools.chain(iter([first]), data.steps)
    has_members = first.sample.member is not None
    by_loss = MeanLosses(surrogate, target)
    scales = ChannelScales.of(surrogate.normaliser, surrogate.moments, target)
    has_scaled_states = bool(data.history and scales)
    is_one_cell = _is_one_cell(first, target)
    has_no_vrmse = model.predicts_logits or (is_one_cell and not has_scaled_states)
    has_grid = not (POSITIONS in first.arrays or has_table(chain) or is_one_cell)
    if coarse and (has_no_vrmse or not data.history or not has_grid):
        raise ConfigError(
            "--coarse is for a model that predicts the next step of fields on a grid."
        )
    if has_no_vrmse or by_loss.is_needed(fetched(first.arrays)):
        return _evaluate_losses(by_loss, steps, folder, screen, ONLY_THE_LOSS)
    if data.lacks_whole_outputs:
        return _evaluate_losses(by_loss, steps, folder, screen, ONLY_PARTS)
    predict = SamplePredictor(surrogate, target, config.seed)
    nearest = None if data.has_time_window else _nearest(trained, surrogate, target)
    size = first.arrays[target].size
    is_one_number = size == 1 and not has_scaled_states
    if is_one_number or CellWeights.declared(contract, chain, target).has_numbers:
        labels = [channel.label for channel in contract.channels([target])]
        labels = labels if len(labels) == size else [target]
        doubt_of = partial(_doubt, trained, data, has_members=has_members)
        return _evaluate_numbers(predict, nearest, steps, doubt_of, target, labels, folder, screen)
    periodic = traits_of(surrogate.network).periodic or False
    quantities = Quantities([*dict.fromkeys([*config.validation.quantities, *functions])], contract)
    evaluation = FieldEvaluation(
        predict,
        draws=draws if predict.is_stochastic(fetched(first.arrays)) else 1,
        target=target,
        history=data.history,
        nearest=nearest,
        horizon=horizon or (HORIZON if data.is_test and not quantities.functions else FURTHEST),
        steps=horizon,
        restarts=data.restarts,
        apart=data.apart,
        model_inputs=model.inputs or (),
        is_large=data.are_whole_outputs,
        on_progress=lambda line: screen.turn(lambda: line),
        baselines=config.validation.baselines,
        interpolate=data.interpolate,
        is_steady=data.is_steady,
        periodic=periodic if has_grid else None,
        is_table=has_table(chain),
        scales=scales,
        quantities=quantities,
        extremes=by_channel(trained.extremes(), contract, target) if data.history else None,
    )
    grid = whole_grid(first.sample.box, first.arrays[target].shape[1:], is_patch=data.apart)
    del first  # which may be large
    comparison = _comparison(coarse, truth, trained, data) if coarse else None
    with ExitStack() as stack:
        for series in comparison.series if comparison else ():
            stack.enter_context(closing(series))
        tally = _add_steps(evaluation, steps, data, chain, screen, comparison)
    repeated = trained.warn_of_overlap(tally.fingerprints, is_test=data.is_test)
    doubt = trained.doubt(repeated, is_test=data.is_test, has_members=has_members)
    with screen:
        results = evaluation.results(_channel_names(data, chain), doubt)
    results |= {"samples": tally.counts.total(), "simulations": len(tally.counts)}
    results |= {"cells": tally.cells, "in_training_data": repeated}
    _print_results(results, evaluation.text(results), data, config, screen, has_members=has_members)
    if comparison:
        results["coarse"] = comparison.results(len(data.reports))
        screen.print(describe_comparison(results["coarse"]))
    folder.mkdir(parents=True)
    evaluation.write(folder, results)
    if data.history and data.has_time_window:
        # It has a file of its own, because it differs between equal evaluations.
        timing = evaluation.timer.result(grid)._replace(on=predict.runtime())
        cost = StepCost(grid=grid, outputs=data.stride, model=timing)
        results["cost"] = report_cost(
            with_simulation(cost, data.reports, trained), comparison, screen
        )
        write_json(folder / "cost.json", results["cost"])
    if plot:
        evaluation.draw(folder, results)
    screen.print(f"written: {folder}: {', '.join(sorted(f.name for f in folder.iterdir()))}")
    return dict(results)


def _comparison(
    coarse: Sequence[Simulation], truth: TrueOutputs, trained: TrainedRun, data: _Data
) -> CoarseComparison:
    chain, contract = for_trained_model(trained.stages), trained.contract()
    window = autoregressive_stage(trained.stages)
    assert window is not None
    series = [CoarseSeries(one, chain, contract) for one in coarse]
    _, interval_s = data.contracts[-1]().step or (0, 0.0)
    if window.tolerance is None or window.tolerance == ANY_INTERVAL or not interval_s > 0:
        raise ConfigError("--coarse pairs outputs by their times, so the model needs a time step.")
    step_s = data.stride * interval_s
    return CoarseComparison(
        series, truth, chain, seed=trained.config.seed, history=data.history, step_s=step_s
    )


def _select_data(
    trained: TrainedRun, target: str, simulations: Iterable[Simulation] | None
) -> _Data:
    config, chain = trained.config, trained.stages
    history = input_frames(chain) if target in (INPUT, TARGET) else 0
    contract = trained.contract()
    contracts = [lambda: contract]
    reports: list[ReadReport] = []
    pipeline = partial(Pipeline, for_trained_model(chain), seed=config.seed, contract=contract)
    windows = pipeline().windows
    data = partial(
        _Data,
        target=target,
        history=history,
        has_time_window=bool(windows and windows.history),
        contracts=contracts,
        reports=reports,
        stride=windows.stride if windows else 1,
    )
    if simulations is not None:
        tables = [stage for stage in chain if isinstance(stage, Table)]
        read = _steps_of(simulations, pipeline, contracts, reports, tables)
        return data(steps=read, is_test=True)
    samples = _validation_samples(trained.validated)
    are_patches = RIM in samples[0].arrays
    lacks_whole_outputs = are_patches and history > 0 and is_part(samples[0].box)
    are_whole_outputs = are_patches and history > 0 and not lacks_whole_outputs
    if are_whole_outputs:
        samples = _whole_outputs(trained.validated)
    augments = bool(config.replay.augment) and not are_patches
    spacing = sample_spacing(chain, windows, contract, augments=augments)
    steps = list(place_steps(samples, spacing))
    return data(
        steps=iter(steps),
        is_test=False,
        are_whole_outputs=are_whole_outputs,
        lacks_whole_outputs=lacks_whole_outputs,
        restarts=further_starts(steps),
        apart=spacing.apart,
        interpolate=spacing.unforced,
        is_steady=spacing.is_steady,
    )


def _add_steps(
    evaluation: Any,
    steps: Iterable[PlacedStep],
    data: _Data,
    chain: Sequence[Transform],
    screen: Progress,
    comparison: CoarseComparison | None,
) -> _Tally:
    target, tally = data.target, _Tally()
    weights = CellWeights()
    placed = data.is_test or not may_augment(chain)
    with screen:
        for step in steps:
            if step.simulation not in tally.counts:
                weights = CellWeights.declared(data.contracts[-1](), chain, target, placed=placed)
            arrays = fetched(without_context(step.arrays))
            arrays[target] = without_rim(arrays[target], step.arrays.get(RIM))
            cells = weights.of(step.sample.box, arrays, target)
            origin = Origin.of(step.sample)
            if not step.is_last:  # a sample has only the time of its last step
                origin = origin._replace(time_s=np.nan)
            if step.sample.member and len(data.contracts) > 2:  # each series counts from 0
                origin = origin._replace(simulation=f"{origin.simulation} of {step.sample.stream}")
            met = evaluation.add(
                arrays,
                step.trajectory,
                step.position,
                scored=step.scored,
                cells=cells,
                origin=origin,
                whole_spread=step.sample.whole_spread,
            )
            if comparison:
                comparison.add(step, len(data.reports) - 1, arrays[INPUT], met)
            tally.counts[step.simulation] += step.scored
            tally.fingerprints += [step.sample.fingerprint] * step.scored
            screen.turn(lambda: f"{tally.counts.total()} samples evaluated")
    if cells.by_level and any(map(levels_differ, arrays[target])):
        warn_of_shared_scale(weights.levels)
    how = [describe_patches(step.arrays, target), weights.describe(cells)]
    tally.cells = ", ".join(filter(None, how))
    return tally


def _channel_names(data: _Data, chain: Sequence[Transform]) -> list[str]:
    maker = next(stage for stage in chain if data.target in stage.makes())
    names = list(maker.records) if supports(maker, HasRecords) else []
    if has_table(chain):
        names = [data.target]
    elif not (supports(maker, NamesChannels) and set(names) <= set(chains.required_records(chain))):
        return names
    return [channel.label for channel in data.contracts[-1]().channels(names)]


def _print_results(
    results: dict[str, Any],
    scores: str,
    data: _Data,
    config: Config,
    screen: Progress,
    *,
    has_members: bool,
) -> None:
    screen.print(f"{results['samples']} samples, from {results['simulations']} simulation(s)")
    if data.are_whole_outputs:
        screen.print("These are the held-out outputs of which the run has kept the whole grid.")
    elif not data.is_test:
        screen.print(f"These are the run's validation samples. {_limit(config)} limits them.")
    if not (data.is_test or config.validation.data or has_members):
        screen.print("They lie between training outputs, so the scores are optimistic; see --on.")
    if results["cells"]:
        screen.print(f"Scores are {results['cells']}.")
    screen.print(scores)
    if data.has_time_window and not data.history:
        screen.print(
            "No persistence or rollout: a stage after NextStep may have changed the target."
        )
    elif data.has_time_window and not results["rollout"]:
        screen.print(
            "No rollout: no later sample is within reach, or the forcing until then is unknown. "
            "See --on, --rollout and NextStep's validation_unroll."
        )


def _limit(config: Config) -> str:
    """Name the keys that limit the number of validation samples."""
    validation = config.validation
    by_samples = f"validation.max_samples={validation.max_samples}"
    if validation.data:
        return by_samples
    return f"validation.windows={validation.windows} with {by_samples}"


def _is_one_cell(step: PlacedStep, target: str) -> bool:
    return set(step.arrays[target].shape[1:]) == {1}


def _evaluate_losses(
    evaluation: Any, steps: Iterable[PlacedStep], folder: Path, screen: Progress, why: str
) -> dict[str, Any]:
    with screen:
        for count, step in enumerate((step for step in steps if step.scored), 1):
            evaluation.add(fetched(step.arrays))
            screen.turn(f"{count} samples evaluated".format)
    folder.mkdir(parents=True)
    screen.print(evaluation.write(folder))
    screen.print(f"No VRMSE, rollout or plot: {why}.")
    screen.print(f"written: {folder / 'losses.json'}")
    return dict(json.loads((folder / "losses.json").read_text()))


def _nearest(trained: TrainedRun, surrogate: Any, target: str) -> Predict | None:
    """Return the baseline of a steady model on a mesh, if its training designs are known."""
    known = trained.replay_samples() if POSITIONS in surrogate.model.needs() else []
    if not known:
        return None
    normalisation = Normalisation(surrogate.normaliser, surrogate.moments)
    nearest = NearestDesign([sample.arrays for sample in known], normalisation, target)
    return lambda arrays: nearest.guess(arrays)[1]


def _doubt(
    trained: TrainedRun, data: _Data, fingerprints: Sequence[int], *, has_members: bool
) -> Doubt:
    repeated = trained.warn_of_overlap(fingerprints, is_test=data.is_test)
    return trained.doubt(repeated, is_test=data.is_test, has_members=has_members)


def _evaluate_numbers(
    predict: Predict,
    nearest: Predict | None,
    steps: Iterable[PlacedStep],
    doubt_of: Callable[[Sequence[int]], Doubt],
    target: str,
    labels: Sequence[str],
    folder: Path,
    screen: Progress,
) -> dict[str, Any]:
    """Score each number of the target by its RMSE in physical units.

    `doubt_of` takes the fingerprints of the samples.
    """
    ways = {"model": predict} | ({"nearest": nearest} if nearest else {})
    rows, fingerprints = [], []
    for step in (step for step in steps if step.scored):
        arrays = fetched(step.arrays)
        rows.append([arrays[target], *(guess(arrays) for guess in ways.values())])
        fingerprints.append(step.sample.fingerprint)
    of_samples = doubt_of(fingerprints)
    truth, *guesses = (
        np.array(rows, np.float64).reshape(len(rows), len(ways) + 1, -1).swapaxes(0, 1)
    )
    errors = {
        name: abs(guess - truth)
        for name, guess in zip([*ways, "mean"], [*guesses, truth.mean(axis=0)], strict=True)
    }
    rmse = {}
    for i, label in enumerate(labels):
        rmse[label] = {name: float(np.sqrt(np.mean(e[:, i] ** 2))) for name, e in errors.items()}
        baselines = {name: error for name, error in rmse[label].items() if name != "model"}
        best = min(baselines, key=baselines.__getitem__)
        doubt = of_samples or doubt_of_errors(errors["model"][:, [i]], errors[best][:, [i]])
        what = f"RMSE of {label} on {len(rows)} samples"
        screen.print(verdict(what, rmse[label]["model"], baselines, None, doubt))
    results = {"format": 1, "samples": len(rows), "rmse": rmse}
    folder.mkdir(parents=True)
    write_json(folder / "rmse.json", results)
    screen.print(f"written: {folder / 'rmse.json'}")
    return results


def _validation_samples(checkpoint: Path) -> list[Sample]:
    if not (samples := stored_held_out_samples(checkpoint)):
        raise DataError(f"{checkpoint} has no validation samples. Pass data with --on.")
    return samples


def _whole_outputs(checkpoint: Path) -> list[Sample]:
    if not (samples := whole_outputs(checkpoint)):
        raise DataError(
            f"{checkpoint} has only patches, as its budget left no room for whole outputs. Stop "
            "the run, which saves them, or pass data with --on."
        )
    return samples


def _steps_of(
    simulations: Iterable[Simulation],
    make: Callable[..., Pipeline],
    contracts: list[Callable[[], DataContract]],
    reports: list[ReadReport],
    tables: Sequence[Table],
) -> Iterator[PlacedStep]:
    """Yield the steps of each series, after listing its report and what returns its contract."""
    for i, series in enumerate(simulations):
        pipeline = make(where=series.path)
        contracts.append(pipeline.own_contract)
        reports.append(series.report)
        samples = series.samples(pipeline)
        first = iter([*itertools.islice(samples, 1)])  # with which a time step is inferred
        spacing = sample_spacing(tables, pipeline.windows, pipeline.contract)
        series.report.stride = spacing.stride
        for step in place_steps(itertools.chain(first, samples), spacing):
            yield step._replace(simulation=(i, step.simulation), trajectory=(i, step.trajectory))
