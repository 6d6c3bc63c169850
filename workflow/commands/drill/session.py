"""Carry out a drill: choose what can be rehearsed, then inject one episode after another."""

from __future__ import annotations

import json
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from workflow.commands.drill import hook, network
from workflow.commands.drill.plan import TYPES, Fault, Targets, draw_episodes, draw_faults
from workflow.commands.drill.record import FOLDER, FORMAT, QUIET_S, RECORD, WARM_UP_S
from workflow.commands.drill.rig import Rig, interfaces
from workflow.config.loader import Config
from workflow.driver.folder import make_run_folder, write_json
from workflow.driver.launch import load_plan
from workflow.errors import ConfigError, RunFailed
from workflow.monitor.diagnosis.kinds import NETWORK

MAX_HOSTS = 16
START_S, RECOVERY_S = 1800.0, 120.0


@dataclass(frozen=True, kw_only=True)
class DrillOptions:
    """The options of `billow drill`, which its --help describes."""

    seed: int = 0
    types: Sequence[str] | None = None
    episodes: int | None = None
    minutes: float | None = None
    duration_s: float = 5.0
    hosts: int | None = None
    together: int = 1

    def __post_init__(self) -> None:
        if unknown := sorted(set(self.types or ()) - set(TYPES)):
            raise ConfigError(f"Unknown fault type '{unknown[0]}'. Choose from {', '.join(TYPES)}.")
        limits = {
            "--episodes": (self.episodes, 0, 10_000),
            "--minutes": (self.minutes, 0, 1440),
            "--duration": (self.duration_s, 1, 3600),
            "--hosts": (self.hosts, 1, MAX_HOSTS),
            "--together": (self.together, 1, 2),
        }
        for flag, (value, low, high) in limits.items():
            if value is not None and not low <= value <= high:
                raise ConfigError(f"{flag} must be between {low} and {high:,} (got {value:g}).")


def choose(config: Config, options: DrillOptions) -> tuple[int, list[str], list[str]]:
    """Return the number of hosts, the fault types, and notes on the types that are left out.

    Raises:
        ConfigError: The options ask for something that is not possible here.
    """
    types, notes, hosts = list(dict.fromkeys(options.types or TYPES)), [], 1
    if options.hosts == 1:
        why = "they need --hosts 2 or more"
    elif config.cluster.address is not None:
        why = "a drill never impairs the network of a real cluster (cluster.address)"
    elif config.source.contact is not None and config.source.stream.engine == "sst":
        why = "the drill's hosts cannot reach an external stream; use a recording"
    else:
        why = network.why_unavailable()
    if not why and (options.hosts or set(types) & set(NETWORK)):
        hosts = options.hosts or min(4, config.learners.count + 1)
    votes = config.reducer.votes and config.reducer.tolerance is None
    obstacles = [
        ("Network faults", NETWORK, why),
        (
            "Wrong gradients (byz_flip)",
            ("byz_flip",),
            ""
            if votes and not config.learners.attacks
            else "they need exact voting (reducer.redundancy=3) and no learners.attacks",
        ),
    ]
    for what, kinds, reason in (obstacle for obstacle in obstacles if obstacle[2]):
        if set(options.types or ()) & set(kinds) or (options.hosts or 1) > hosts:
            raise ConfigError(f"{what} are not possible: {reason}.")
        notes += [] if options.types else [f"{what} are left out: {reason}."]
        types = [kind for kind in types if kind not in kinds]
    return hosts, types, notes


def run_drill(
    config: Config, options: DrillOptions, *, out: Path | None, progress: Callable[[str], None]
) -> Path:
    """Run a drill and return its run folder. KeyboardInterrupt ends it early, with a record."""
    hosts, types, notes = choose(config, options)
    overrides = ["diagnosis.enabled=true", "faults=[]"]
    if config.learners.schedule is None:  # a schedule may refuse further steps
        overrides.append("limits.steps_after_end=1e9")
    config = load_plan(config, *overrides).config
    folder = make_run_folder(out, f"{config.name}-drill")
    inside = options.episodes != 0 and set(types) & {"hang", "cpu_slow", "byz_flip"}
    config, hooked = _with_hooks(config, folder) if inside else (config, [])
    for line in (*notes, f"Starting the run in {folder}"):
        progress(line)
    record = {"format": FORMAT, "seed": options.seed, "hosts": hosts, "notes": notes}
    count = len(types) if options.episodes is None and not options.minutes else options.episodes
    done: list[dict[str, Any]] = []
    with Rig(config, folder, hosts=hosts, seed=options.seed) as rig:
        try:
            if not rig.wait(START_S, lambda: rig.latest["step"]) and rig.running():
                raise RunFailed(f"No training step was seen for {START_S:g} s.", folder)
            rig.wait(RECOVERY_S, lambda: _agents_report(rig))
            rig.wait(WARM_UP_S)
            end = time.time() + 60 * (options.minutes or math.inf)
            faults = draw_faults(types, _targets(config, rig, hooked), random.Random(options.seed))
            for episode in islice(draw_episodes(faults, options.together), count):
                if time.time() > end or not rig.running():
                    break
                progress(" and ".join(f"{fault.type} on {fault.target}" for fault in episode))
                done += _episode(rig, episode, options.duration_s)
            rig.wait(end - time.time() if options.minutes else 0)
            if not rig.running():
                notes.append("The run ended before the drill. Give it more steps or data.")
        except KeyboardInterrupt:
            record["interrupted_at"] = time.time()
    observed = {"steps": rig.steps, "memory": rig.memory, "ports": rig.ports}
    write_json(folder / RECORD, record | {"faults": done, **observed})
    rig.summary()
    return folder


def _agents_report(rig: Rig) -> bool:
    hosts = {host for host, _ in rig.latest["actors"].values()}
    return rig.network is None or hosts <= rig.latest["hosts"].keys()


def _with_hooks(config: Config, folder: Path) -> tuple[Config, list[str]]:
    """Give a `GradientHook` to each learner without an attack, if the config allows attacks."""
    free = [i for i in range(config.learners.count) if i not in config.learners.attacks]
    plug_in = json.dumps({"use": hook.USE, "folder": str(folder / FOLDER).replace("$", "$$")})
    with suppress(ConfigError):
        hooked = load_plan(config, *(f"learners.attacks.{i}={plug_in}" for i in free))
        return hooked.config, [f"learner-{i}" for i in free]
    return config, []


def _targets(config: Config, rig: Rig, hooked: Sequence[str]) -> Targets:
    actors = sorted(rig.latest["actors"])
    return Targets(
        learners=[name for name in actors if name.startswith("learner")] or ["learner-0"],
        hooked=hooked,
        others=[n for n in actors if n.startswith(("shard", "transform", "reducer"))]
        or ["shard-0"],
        hosts=rig.network.hosts if rig.network else (),
        interfaces=interfaces(config),
    )


def _episode(rig: Rig, faults: Sequence[Fault], duration_s: float) -> Iterator[dict[str, Any]]:
    """Inject simultaneous faults, wait for the recovery, and yield a record of each."""
    flips = any(fault.type == "byz_flip" for fault in faults)
    if flips:  # one more could exceed the number that voting tolerates
        rig.wait(RECOVERY_S / 4, lambda: not rig.latest["excluded"])
    before, skipped = dict(rig.latest["actors"]), {}
    with ExitStack() as active:
        start = time.time()
        for fault in faults:
            try:
                if fault.type == "byz_flip" and rig.latest["excluded"]:
                    raise LookupError("a learner is still excluded from voting")
                active.enter_context(rig.inject(fault))
            except LookupError as e:
                skipped[fault.target] = str(e)
        rig.wait(duration_s)
    end, step = time.time(), rig.latest["step"]
    killed = {fault.target for fault in faults if fault.type == "crash"} - skipped.keys()

    def recovered() -> bool:
        now = rig.latest["actors"]
        absent = (n for n in before if n not in now or (n in killed and now[n] == before[n]))
        return all(map(rig.finished, absent)) and rig.latest["step"] > step

    recovered_at = time.time() if rig.wait(RECOVERY_S, recovered) else None
    rig.wait(QUIET_S)
    times = {"start": start, "end": end, "recovered": recovered_at}
    for fault in faults:
        yield asdict(fault) | times | {"skipped": skipped.get(fault.target)}
