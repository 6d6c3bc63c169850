"""The `diagnose` and `drill` commands."""

from __future__ import annotations

import argparse
import json
import os
import signal
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from workflow.commands.cli.command_groups import AddCommand
from workflow.config.loader import read_config
from workflow.errors import ConfigError, RunFailed, sanitise_text
from workflow.monitor.diagnosis.kinds import KINDS
from workflow.monitor.diagnosis.report import ACT, Diagnosis
from workflow.state.journal import run_file
from workflow.state.journal_reader import events_reversed
from workflow.state.liveness import run_status
from workflow.system.files import check_new_path
from workflow.system.process.signals import handling

DIAGNOSE_EXAMPLES = """examples:
  billow diagnose runs/my-run --json incidents.json
  billow diagnose runs/my-run --act                   # move actors off faulty hosts from now on
  billow diagnose drill-1 drill-2 --train mine.npz    # train a classifier on your own drills
"""
INJECTED_WITHIN_S = 5.0  # between an injected fault and the start of its incident
DRILL_EXAMPLES = """Network faults need root, and affect only namespaces that the drill creates.

examples:
  billow drill my.yaml                                # each possible type of fault once
  billow drill my.yaml --types hang,crash --seed 3
  billow drill my.yaml --minutes 30 --out runs/drill
"""


def add_commands(add: AddCommand) -> None:
    """Register both subcommands."""
    diagnose = add("diagnose", _diagnose, DIAGNOSE_EXAMPLES)
    option = diagnose.add_argument
    option("folders", type=Path, nargs="+", metavar="RUNFOLDER", help="several only with --train")
    option("--act", action="store_true", help="have a live run act on its verdicts")
    option("--recompute", action="store_true", help="analyse the stored telemetry again")
    option("--model", type=Path, metavar="FILE", help="recompute with this classifier")
    option("--train", type=Path, metavar="FILE", help="write a classifier trained on these drills")
    option("--backend", choices=["forest", "rocknet"], help="with --train (default: forest)")
    drill = add("drill", _drill, DRILL_EXAMPLES)
    option = drill.add_argument
    option("config", type=Path)
    option("overrides", nargs="*", metavar="key=value", help="override a config key")
    option("--out", type=Path, help="run folder (default: runs/<name>-drill-<time>)")
    option("--seed", type=int, default=0, help="of the fault plan (default: 0)")
    option("--types", metavar="A,B", help="fault types (default: all that are possible)")
    option("--episodes", type=int, metavar="N", help="(default: one for each type)")
    option("--minutes", type=float, metavar="M", help="continue for this long")
    option("--duration", type=float, default=5.0, metavar="S", help="of a fault (default: 5)")
    option("--hosts", type=int, metavar="N", help="hosts in namespaces; 1 uses none")
    option("--together", type=int, default=1, metavar="N", help="simultaneous faults: 1 or 2")
    for command in (diagnose, drill):
        command.add_argument("--json", type=Path, metavar="FILE", help="also write the result here")


def _diagnose(options: argparse.Namespace) -> int:
    from workflow.monitor.diagnosis.diagnoser import diagnose

    if options.train:
        return _train(options)
    if len(options.folders) > 1 or options.backend:
        raise ConfigError("Several folders and --backend can be used only with --train.")
    _check_writable(options.json)
    folder = options.folders[0]
    result = diagnose(folder, model=options.model, recompute=options.recompute)
    over = run_status(folder, time.time()).over
    for incident in result.incidents:
        incident.ongoing &= not over
    _mark_injected(result, folder)
    if options.act:
        if over or not os.access((folder / ACT).parent, os.W_OK):
            raise ConfigError(f"--act: {folder} has no live run of yours with telemetry.")
        (folder / ACT).touch()
        print(f"The run now acts on its verdicts. To stop that, delete {folder / ACT}.")
    _output(diagnosis_lines(result), result.model_dump(), options.json)
    return 0


def _mark_injected(result: Diagnosis, folder: Path) -> None:
    """Replace the advice for the incidents that the config's `faults` caused."""
    if not (result.incidents and run_file(folder).exists()):
        return
    for _, fault in events_reversed(run_file(folder), ["fault/inject"]):
        for incident in result.incidents:
            coincides = abs(incident.start - fault["t"]) < INJECTED_WITHIN_S
            if coincides and fault.get("node") == incident.culprit:
                incident.advice = "Nothing: the config's `faults` injected this."


def diagnosis_lines(result: Diagnosis) -> Iterator[str]:
    yield result.headline()
    for incident in result.incidents:
        began = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(incident.start))
        lasted = (
            f", for {incident.end - incident.start:.0f} s"
            if incident.end - incident.start > 1
            else ""
        )
        where = (
            f" on {incident.host}"
            if incident.host and not incident.culprit.startswith(incident.host)
            else ""
        )
        meaning = f" ({KINDS[incident.type].meaning})" if incident.type in KINDS else ""
        duration = ", ongoing" if incident.ongoing else lasted
        yield ""
        yield f"{incident.culprit}{where}: {incident.type}{meaning}"
        yield f"  when        {began}, step {incident.step}{duration}"
        yield f"  confidence  {incident.confidence:.0%}"
        yield f"  evidence    {'; '.join(incident.evidence)}"
        yield f"  what to do  {incident.advice}"
        if incident.action:
            yield f"  action      {incident.action}"
    if result.missing and result.incidents:
        yield ""
    for source, hosts in result.missing.items():
        yield f"Missing source: {source} on {', '.join(sorted(hosts))}"


def _train(options: argparse.Namespace) -> int:
    from workflow.commands.drill.table import load_table, read_drill, train
    from workflow.monitor.diagnosis.models import save_classifier

    if options.act or options.recompute or options.model or options.json:
        raise ConfigError("--train can be combined only with --backend.")
    check_new_path(options.train, "--train").parent.mkdir(parents=True, exist_ok=True)
    own, shipped = [read_drill(folder) for folder in options.folders], load_table()
    save_classifier(train([*shipped, *own], options.backend or "forest"), options.train)
    yours, ours = (sum(len(recording.faults) for recording in some) for some in (own, shipped))
    print(f"{options.train}: trained on {yours} faults of yours and the {ours} shipped ones")
    return 0


def _drill(options: argparse.Namespace) -> int:
    from workflow.commands.drill.record import SCORE, score
    from workflow.commands.drill.session import DrillOptions, run_drill
    from workflow.driver.folder import write_json
    from workflow.monitor.diagnosis.diagnoser import diagnose

    asked = DrillOptions(
        types=options.types and [name.strip() for name in options.types.split(",")],
        duration_s=options.duration,
        **{key: vars(options)[key] for key in ("seed", "episodes", "minutes", "hosts", "together")},
    )
    _check_writable(options.json)
    config = read_config(options.config, options.overrides)
    with handling(signal.default_int_handler):
        folder = run_drill(config, asked, out=options.out, progress=lambda t: print(t, flush=True))
    result = score(folder, diagnose(folder))
    write_json(folder / SCORE, result)
    _output(score_lines(result), result, options.json)
    if result["interrupted"]:
        raise KeyboardInterrupt
    if result["status"] == "failed":
        raise RunFailed(f"The run failed: {result['reason']}", folder)
    if not result["injected"] and options.episodes != 0:
        raise RunFailed("No fault could be injected.", folder)
    return 0


def score_lines(result: Mapping[str, Any]) -> Iterator[str]:
    def shown(value: float | None, form: str = "{:.1f} s") -> str:
        return "-" if value is None else form.format(value)

    row = "{:14} {:14} {:14} {:>7} {:>10} {:>9} {:>11}".format
    yield ""
    yield row("fault", "target", "diagnosis", "after", "step rate", "recovery", "frames lost")
    for fault in result["faults"]:
        yield row(
            fault["type"],
            fault["target"],
            fault["diagnosed_as"] or "not detected",
            shown(fault["detected_after_s"]),
            shown(fault["relative_step_rate"], "{:.0%}"),
            shown(fault["recovered_after_s"]),
            fault["frames_lost"],
        )
    yield ""
    yield "Detected {detected} of {injected} faults, {classified} with the right type.".format(
        **result
    )
    for fault in result["skipped"]:
        yield f"Not injected: {fault['type']}, because {fault['skipped']}."
    for incident in result["other_incidents"]:
        what = f"{incident['type']} of {incident['culprit']}"
        yield f"Reported but not injected: {what} at step {incident['step']}."
    weights = {True: "equal", False: "DIFFERENT", None: "unavailable"}[result["weights_agree"]]
    yield (
        f"The ledger is {'closed' if result['ledger_closed'] else 'OPEN'} and the weights are "
        f"{weights} after {result['training_steps']} steps. Frames lost: {result['frames_lost']}; "
        f"updates skipped: {result['updates_skipped']}; restarts: {result['restarts']}."
    )
    if result["memory_growth"] is not None:
        yield f"Memory changed by {result['memory_growth']:+.1%} since the second quarter."
    yield from result["notes"]


def _check_writable(file: Path | None) -> None:
    if file and (file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK)):
        raise ConfigError(f"--json {file}: the file cannot be written.")


def _output(lines: Iterator[str], result: Mapping[str, Any], file: Path | None) -> None:
    if file:
        file.write_text(json.dumps(result, indent=2) + "\n")
    for line in lines:
        print(sanitise_text(line))
