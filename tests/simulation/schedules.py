"""Draw a config and faults from a seed, run them on the simulated cluster and check the result.

python -m tests.simulation.schedules FIRST LAST    # checks the seeds FIRST to LAST - 1
"""

import gc
import logging
import random
import sys
import tempfile
import time
import traceback
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import numpy as np
import pytest
import torch

from learners.learner import TorchLearner
from learners.peers import chunks, worker
from learners.peers.transport import Transport
from learners.runtime import devices
from tests.simulation import defects
from tests.simulation.cluster import SimulatedCluster, SimulatedTransport, Stuck
from tests.support.robust import falsify_gram
from tests.support.runs import small_config
from workflow.data.arrays.digests import digest_of_weights
from workflow.driver.checkpoints import snapshot
from workflow.driver.folder import make_run_folder
from workflow.driver.planning.plan import plan
from workflow.driver.run import Run
from workflow.driver.source import sources
from workflow.runtime.executor import actor_index
from workflow.state.checkpoint import list_checkpoints, read_checkpoint
from workflow.state.journal import read_journal
from workflow.training.planners import data_parallel

CONFIG = """
source:
  producer: {use: "benchmarks.faults.ticker:Ticker", last: 7, count: 3, particles: 4, pace_s: 0}
transforms:
  count: 1
  plasma_preview: false
  chain: [{use: "tests.simulation.schedules:sample", records: [e/momentum], outputs: [x]}]
validation: {every: 8, evaluate_every: 7}
replay: {recent: 3, reservoir: 4, batch_size: 2}
learners:
  model: {use: "tests.simulation.schedules:Regression"}
  optimizer: {use: "learners.optimizers:SGD", lr: 0.1, momentum: 0.5}
  timeout_s: 6
reducer: {timeout_s: 4}
diagnosis: {enabled: false}
"""
# The modules of learners that take the time.
IN_LEARNERS = ("learners.peers.worker", "learners.peers.transport", "learners.peers.collective")
SAMPLES = 7 * 3  # one output of eight is held out
VOTES = "reducer.redundancy=3"
ATTACK = "learners.attacks={{0: {{use: 'learners.attacks:{}'}}}}".format
OPTIONS = {  # name: (fewest learners, settings); see `has_clean_weights`
    "mean": (1, ()),
    "ring": (2, ("reducer.averaging=Ring",)),
    "sharded optimizer": (2, ("reducer.sends=weights",)),
    "reducer actors": (1, ("reducer.count=2",)),
    "replicas": (1, ("reducer.replicas=3",)),
    "sharded replicas": (1, ("reducer.replicas=3", "reducer.count=2")),
    "ring of reducers": (1, ("reducer.count=2", "reducer.averaging=Ring")),
    "own learner": (1, ("learners.use=tests.simulation.schedules:OwnLearner",)),
    "adaptive votes": (3, ("reducer.redundancy=Adaptive",)),
    "votes": (3, (VOTES,)),
    "votes with an attacker": (4, (VOTES, ATTACK("SignFlip"), "reducer.max_byzantine=1")),
    "median": (3, ("reducer.rule=median",)),
    "median with NaN": (4, ("reducer.rule=median", ATTACK("NotANumber"))),
    "median with equivocation": (3, ("reducer.rule=median", ATTACK("Equivocate"))),
    "votes with equivocation": (4, (VOTES, ATTACK("Equivocate"), "reducer.max_byzantine=1")),
    "replicas with equivocation": (3, ("reducer.replicas=3", ATTACK("Equivocate"))),
    "trimmed mean": (3, ("reducer.rule=trimmed_mean",)),
}
# Only seeds from LATER_SEEDS draw these, so that earlier seeds keep their schedules.
LATER_SEEDS = 1_000_000
OWN_REDUCER = ("reducer.use=learners.reducers.reducer:Reducer", "reducer.count=2")
RING = ("reducer.replicas=3", "reducer.count=2", "reducer.averaging=Ring")
MESH = "reducer.averaging={use: 'workflow.averaging:Mesh', rows: 2, columns: 2}"
LATER_OPTIONS = {
    "own sharded reducer": (1, OWN_REDUCER),
    "own sharded reducer, median": (3, (*OWN_REDUCER, "reducer.rule=median")),
    "own sharded replicas": (1, (*OWN_REDUCER, "reducer.replicas=3")),
    "rings of replicas": (1, RING),
    "rings of replicas, votes": (3, (*RING, VOTES)),
    "meshes of replicas": (1, ("reducer.replicas=3", "reducer.count=3", MESH)),
}
QUIET_SEEDS = 2_000_000  # from here on, one learner has one of `defects.QUIET`
DIVIDED_SEEDS = 3_000_000  # from here on, the rule compares whole gradients
MIXING = ("reducer.rule=mixed_trimmed_mean", "reducer.max_byzantine=1")
DIVIDED_OPTIONS = {
    "mixing": (4, MIXING),
    "mixing, momentum": (4, (*MIXING, "reducer.momentum=0.8")),
    "mixing on reducers": (4, (*MIXING, "reducer.count=2")),
    "mixing on replicas": (4, (*MIXING, "reducer.count=2", "reducer.replicas=3")),
    "geometric median": (3, ("reducer.rule=geometric_median",)),
    "mixing, momentum with NaN": (4, (*MIXING, "reducer.momentum=0.8", ATTACK("NotANumber"))),
    "mixing with equivocation": (4, (*MIXING, ATTACK("Equivocate"))),
    "mixing with a false Gram matrix": (4, MIXING),
    "mixing, momentum with a false Gram matrix": (4, (*MIXING, "reducer.momentum=0.8")),
}
COLLECTIVE = "cluster.scheme=gloo_collective"
RELAYED_SEEDS = 4_000_000  # from here on, a robust rule takes the path of GPUs, in several buckets
RECOMMENDED = (*MIXING, "reducer.momentum=0.8", COLLECTIVE)
FALSE_RESULT = "reducer.attacks={0: {use: 'learners.attacks:SignFlip'}}"
RELAYED_OPTIONS = {
    "relayed mixing": (4, RECOMMENDED),
    "relayed median": (3, ("reducer.rule=median", COLLECTIVE)),
    "relayed mixing, faulty relay": (4, RECOMMENDED),
    "relayed mixing with NaN": (4, (*RECOMMENDED, ATTACK("NotANumber"))),
    "relayed mixing with equivocation": (4, (*RECOMMENDED, ATTACK("Equivocate"))),
    "relayed mixing with a false result": (4, (*RECOMMENDED, FALSE_RESULT)),
    "relayed mixing with a false Gram matrix": (4, RECOMMENDED),
}


def sample(arrays):
    return {"x": np.array([arrays[f"e/momentum/{axis}"][0] for axis in "xyz"])}


@dataclass(frozen=True)
class Regression:
    hidden: int = 0

    def needs(self):
        return {"x": (3,)}

    def build(self):
        if not self.hidden:
            return torch.nn.Linear(2, 1)
        return torch.nn.Sequential(torch.nn.Linear(2, self.hidden), torch.nn.Linear(self.hidden, 1))

    def losses(self, network, arrays, generator=None):
        return {"total": (network(arrays["x"][:, :2]) - arrays["x"][:, 2:]).square().mean()}


class OwnLearner(TorchLearner):
    def gradient(self, batch, name=""):
        return super().gradient(batch, name)


class Immediate:
    """Replaces the thread that writes checkpoints."""

    def __init__(self, max_workers):
        pass

    def submit(self, function, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future

    def shutdown(self):
        pass


class SimulatedRun(Run):
    """The driver of a run on Ray, with an in-memory stream."""

    def __init__(self, built, folder, cluster, on_turn):
        super().__init__(built, folder, inline=False, on_turn=on_turn)
        self._cluster = cluster

    def _make_source(self):
        return sources.make_source(self.plan, self.folder, inline=True)

    def _make_executor(self):
        return self._cluster


@dataclass(frozen=True)
class Fault:
    step: int
    delay_s: float  # after the driver has seen that step
    actor: str
    frozen_s: float | None  # None kills the actor


@dataclass(frozen=True)
class Schedule:
    seed: int
    option: str
    work: tuple[str, ...]  # the settings that determine the weights
    settings: tuple[str, ...]
    faults: tuple[Fault, ...]
    step_s: float
    latency_s: float
    batch_bytes: int
    defect: defects.Defect | None = None
    nodes: int = 0  # see `SimulatedCluster`


def is_robust(option):
    return "median" in option or "trimmed" in option or "mixing" in option


def draw_defect(rng, option, learners):
    """Return a defect that leaves a quorum or is the user's, or None."""
    kinds = [*defects.OF_THE_USER, *defects.EVERYWHERE]
    if learners > 1 and "with" not in option:
        kinds += 2 * defects.HARDWARE
    kind = rng.choice(kinds)
    learner, peer = (f"learner-{i % learners}" for i in rng.sample(range(max(2, learners)), 2))
    # Two of three learners are too few to trim, and nothing shows which end of a link is at fault.
    no_quorum = (kind, option, learners) == ("broken link", "trimmed mean", 3)
    unused = kind in ("failed update", "bad optimizer") and option == "sharded optimizer"
    if no_quorum or unused or rng.random() < 0.35:
        return None
    once, spare = rng.random() < 0.3, rng.random() < 0.3
    return defects.Defect(kind, rng.randrange(5), learner, peer, once=once, spare=spare)


def draw(seed):
    rng = random.Random(seed)
    if seed < QUIET_SEEDS:
        options = ["mean", "mean", *OPTIONS] if seed < LATER_SEEDS else [*LATER_OPTIONS]
        return draw_schedule(seed, rng, rng.choice(options))
    if seed >= DIVIDED_SEEDS:
        option = rng.choice([*(DIVIDED_OPTIONS if seed < RELAYED_SEEDS else RELAYED_OPTIONS)])
        if "with" in option or "faulty relay" in option or rng.random() < 0.7:
            return draw_schedule(seed, rng, option)
    else:
        without_attack = [name for name in OPTIONS | LATER_OPTIONS if "with" not in name]
        option = rng.choice(8 * ["mean"] + without_attack)
    schedule = draw_schedule(seed, rng, option, fewest=2)
    learners = count_of(schedule)
    defect = defects.Defect(
        rng.choice(defects.QUIET),
        step=rng.randrange(5),
        learner=f"learner-{rng.randrange(learners)}",
        peer="",
        once=rng.random() < 0.3,
        spare=rng.random() < 0.3,
        single=rng.random() < 0.4,
    )
    if (learners, defect.kind) == (2, "corrupt update") and not defect.once:
        defect = replace(defect, single=True)  # nothing shows which of two always errs alike
    # Nothing shows a change of the weights while their learner is the only one left.
    witnesses = learners - 1 - len({fault.actor for fault in schedule.faults} - {defect.learner})
    unseen = witnesses < 1 and defect.kind.startswith("corrupt")
    return replace(schedule, defect=defect, faults=() if unseen else schedule.faults)


def count_of(schedule):
    (setting,) = (one for one in schedule.settings if one.startswith("learners.count="))
    return int(setting.partition("=")[2])


def draw_schedule(seed, rng, option, fewest=1):
    least, settings = (OPTIONS | LATER_OPTIONS | DIVIDED_OPTIONS | RELAYED_OPTIONS)[option]
    learners = rng.randint(max(least, fewest), 5)
    parts = learners if is_robust(option) else rng.randint(1, 3)
    work = (
        f"replay.micro_batches={parts}",
        f"replay.batches_per_sample={parts * rng.choice([0.25, 0.5])}",
        f"limits.steps_after_end={rng.choice([0, 6])}",
    )
    if option in RELAYED_OPTIONS:
        work += ("learners.model.hidden=8",)
    settings += (
        f"learners.count={learners}",
        f"transforms.count={rng.randint(1, 2)}",
        f"replay.prefetch={rng.randint(1, 3)}",
        f"learners.checkpoint_every={rng.choice([3, 8, 200])}",
    )
    step_s = rng.choice([0.002, 0.05, 0.3])
    targets = [f"learner-{i}" for i in range(learners)] * 2 + [f"shard-{rng.randrange(parts)}"]
    targets += ["reducer-0", "reducer-1"] if "reducer" in option or "replicas" in option else []
    faults = [
        Fault(
            step=rng.randrange(9),
            delay_s=rng.uniform(0, 3 * step_s),
            actor=rng.choice(targets),
            frozen_s=rng.choice([None, None, None, 1.0, 5.0, 60.0]),
        )
        for _ in range(rng.choice([0, 1, 1, 2, 3]))
    ]
    if rng.random() < 0.1:
        step, delay_s = rng.randrange(9), rng.uniform(0, 3 * step_s)
        faults = [Fault(step, delay_s, f"learner-{i}", None) for i in range(learners)]
    schedule = Schedule(
        seed=seed,
        option=option,
        work=work,
        settings=settings,
        faults=tuple(faults),
        step_s=step_s,
        latency_s=rng.choice([1e-4, 2e-3]),
        batch_bytes=rng.choice([2**10, 2**10, 2**22, 2**25]),
        defect=draw_defect(rng, option, learners),
        nodes=seed % 3,
    )
    if option in ("mean", "own learner") and rng.random() < 0.5:
        return replace(schedule, settings=(*settings, COLLECTIVE))
    return schedule


def execute(schedule, place):
    """Return the summary and the journal of a schedule."""
    built = plan(small_config(place, *schedule.work, *schedule.settings, text=CONFIG))
    cluster = SimulatedCluster(
        random.Random(schedule.seed),
        step_s=schedule.step_s,
        latency_s=schedule.latency_s,
        batch_bytes=schedule.batch_bytes,
        limit_s=900.0,
        nodes=schedule.nodes,
    )
    planned, defect = [*schedule.faults], schedule.defect

    def inject(fault):
        name = fault.actor
        if name.startswith("shard"):
            name = run.feed.shards[actor_index(name)].name
        if fault.frozen_s is None:
            cluster.crash(cluster.actors[name])
        else:
            cluster.freeze(name, fault.frozen_s)

    def on_turn():
        for fault in [fault for fault in planned if run.training.steps >= fault.step]:
            planned.remove(fault)
            cluster.at(cluster.now + fault.delay_s, partial(inject, fault))
        if defect and not cluster.injector.active and run.training.steps >= defect.step:
            cluster.injector.active = True
            if defect.kind == "busy driver":
                cluster.sleep(defects.SLOW_S)

    with pytest.MonkeyPatch.context() as patch:
        for module in timed_modules():
            patch.setattr(module, "time", cluster)
        patch.setattr(worker, "make_transport", cluster.make_transport)
        patch.setattr(worker.SoleGradient, "step", cluster.taking_a_step(worker.SoleGradient.step))
        patch.setattr(snapshot, "ThreadPoolExecutor", Immediate)
        patch.setattr(TorchLearner, "evaluate", counting_steps(TorchLearner.evaluate))
        patch.setattr("secrets.token_hex", lambda: str(schedule.seed))
        if "false Gram" in schedule.option:
            falsify_gram(patch, lambda group: group.members[group.rank] == 0, np.flip)
        if schedule.option in RELAYED_OPTIONS:
            patch.setattr(chunks, "BUCKET", 16)
            patch.setattr(chunks, "ALIGNMENT", 1)
            patch.setattr(devices, "is_on_host", lambda values: False)
        if "faulty relay" in schedule.option:
            patch.setattr(SimulatedTransport, "all_gather", damaged_by_a_relay)
        if defect:
            cluster.injector = defects.Injector(defect, cluster)
            cluster.injector.install(patch)
        if defect and defect.kind in defects.OF_THE_USER:  # `check_failure` needs every digest
            patch.setattr(data_parallel, "HASH_S", -1.0)
        patch.setattr("os.fsync", lambda file: None)
        folder = make_run_folder(place / "run", "")
        run = SimulatedRun(built, folder, cluster, on_turn)
        try:
            return run.go(), [*read_journal(folder)]
        except Stuck:
            raise AssertionError(f"the run is stuck after {run.training.steps} steps") from None


def damaged_by_a_relay(transport, out, own):
    """In the ring, the last rank changes a bit of its predecessor's part as it passes that on."""
    finish = Transport.all_gather(transport, out, own)

    def wait():
        finish()
        if transport.group.rank < transport.group.size - 2:
            out.view(torch.int32)[-2 * len(own)] ^= 1

    return wait


def counting_steps(evaluate):
    """Add the learner's number of steps to the terms of a validation."""
    return lambda learner, *given: {**evaluate(learner, *given), "steps": learner.last_step + 1}


@cache
def timed_modules():
    packages = ("driver", "training", "ingest", "runtime")
    prefixes = (*(f"workflow.{name}." for name in packages), *IN_LEARNERS)
    found = [module for name, module in [*sys.modules.items()] if name.startswith(prefixes)]
    return [module for module in found if vars(module).get("time") is time]


@cache
def clean_run(work, samples=SAMPLES):
    """Return the summary of a plain inline run with one learner."""
    with tempfile.TemporaryDirectory() as place:
        built = plan(small_config(Path(place), *work, "learners.count=1", text=CONFIG))
        summary = Run(built, make_run_folder(Path(place, "run"), ""), inline=True).go()
    assert (summary["status"], summary["samples"]) == ("ended", samples), summary["reason"]
    return summary


def check(seed):
    """Run the schedule of a seed and return its summary. A failure names the seed."""
    schedule = draw(seed)
    clean = clean_run(schedule.work)
    try:
        with tempfile.TemporaryDirectory() as place:
            summary, events = execute(schedule, Path(place))
            saved = list_checkpoints(Path(place, "run"))
            state = read_checkpoint(saved[0])[0] if saved else None
        check_blame(schedule, summary, events)
        if summary["status"] == "failed" and schedule.defect:
            check_failure(schedule, summary, events, state)
        else:
            check_success(schedule, summary, events, clean)
            assert digest_of_weights(state) == summary["weights_digest"], "other weights were saved"
    except Exception as error:
        raise AssertionError(f"seed {seed}: {error}\n{schedule}") from error
    return summary


def check_blame(schedule, summary, events):
    """No honest learner is named or excluded, and none is replaced for being slow."""
    defect = schedule.defect
    faulty = {"learner-0"} if "with" in schedule.option else set()
    if (
        defect
        and defect.kind in (*defects.HARDWARE, *defects.QUIET)
        and defect.kind != "broken link"
    ):
        faulty.add(defect.learner)
    if defect and defect.kind == "device assert":  # an only learner cannot be told from its data
        faulty |= {e["learner"] for e in events if "it raised a GPU error" in e.get("why", "")}
    excluded = {e["learner"] for e in events if e["event"] in ("learner/excluded", "vote/excluded")}
    assert set(summary["suspects"]) <= faulty, summary["suspects"]
    if "faulty relay" in schedule.option and not (schedule.faults or defect):
        assert [e for e in events if e["event"] == "reduce/rolled_back"], "it was not noticed"
        assert not [e for e in events if e["event"] == "reduce/disputed"], "it led to a dispute"
    if "with a false" in schedule.option and not (schedule.faults or defect):
        disputes = [{e["learner"], *e["by"]} for e in events if e["event"] == "reduce/disputed"]
        assert disputes, "the lie was not noticed"
        assert all(faulty < names for names in disputes), disputes
    assert excluded <= faulty, f"{excluded} were excluded"
    assert not [e for e in events if e["event"] == "reducer/excluded"], "a reducer was excluded"
    if not schedule.faults and (not defect or defect.kind in (*defects.EVERYWHERE, "slow")):
        assert not summary["restarts"] or "with" in schedule.option, "an actor was replaced"


def check_failure(schedule, summary, events, state):
    """Only the user's faults end a run, and the newest weights that survive are saved."""
    kind = schedule.defect.kind
    assert kind in defects.OF_THE_USER, summary["reason"]
    assert "injected" in summary["reason"], summary["reason"]
    digests = {e["step"] + 1: e["value"] for e in events if e["event"] == "weights/digest"}
    if state is not None:
        steps = int(state["optimizer/last_step"]) + 1
        assert digests.get(steps, digest_of_weights(state)) == digest_of_weights(state)
    all_spoilt = kind == "bad optimizer" or kind == "device assert"
    if summary["training_steps"] and not (all_spoilt or schedule.faults):
        assert state is not None, "no weights were saved"
        assert digest_of_weights(state) == digests[max(digests)], "older weights were saved"


def check_success(schedule, summary, events, clean):
    assert summary["status"] == "ended", summary["reason"]
    assert summary["ledger_closed"], summary["ledger"]["open"]
    steps = [event["step"] for event in events if event["event"] == "reduce/update"]
    assert steps == [*range(clean["training_steps"])], "steps are missing or repeated"
    assert summary["weights_agree"], "the learners' weights differ"
    assert summary["loss_last"] is not None, "the final validation is missing"
    if not summary["updates_skipped"]:
        for event in (event for event in events if event["event"] == "learner/heldout_loss"):
            assert event["terms"]["steps"] == event["step"], "other weights were validated"
    if has_clean_weights(schedule, summary, events):
        if COLLECTIVE in schedule.settings:  # its sums are rounded to float32
            assert abs(summary["loss_last"] / clean["loss_last"] - 1) < 1e-4, "the loss is wrong"
        else:
            assert summary["weights_digest"] == clean["weights_digest"], "the weights are wrong"
        assert summary["ledger"]["drawn"] == clean["ledger"]["drawn"], "rows are miscounted"


def has_clean_weights(schedule, summary, events):
    """Return whether a run must end with the weights of the mean without any fault."""
    # A learner that is left alone cannot verify its gradients, so its step has no update.
    alone = [e["step"] for e in events if e["event"] == "vote/deal" and len(e["among"]) == 1]
    skipped = [e["step"] for e in events if e["event"] == "reduce/skipped"]
    unverified = skipped and set(skipped) <= set(alone)
    return not (is_robust(schedule.option) or summary["steps_redrawn"] or unverified)


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    gc.freeze()  # the objects of the imports
    first, last = map(int, sys.argv[1:])
    failures = 0
    for seed in range(first, last):
        try:
            check(seed)
        except AssertionError as error:
            failures += 1
            print(traceback.format_exc() if last == first + 1 else error, flush=True)
    print(f"{failures} of {last - first} schedules failed")
    sys.exit(bool(failures))
