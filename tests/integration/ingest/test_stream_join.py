"""A simulation that writes particles on one stream and radiation on another, as PIConGPU does.

The plasma, both streams and the nodes that read them are real processes. No learners here: samples
are compared with what the plasma made; a whole run is in test_secondary_stream_runs.py.
"""

import os
import signal
import time

import numpy as np
import pytest

from tests.support import secondary_stream_kit as kit
from tests.support import stream_kit
from workflow.config.loader import validate
from workflow.data import plugins
from workflow.data.types import Hosting, StreamState
from workflow.driver.factory import ActorFactory
from workflow.driver.planning.plan import plan
from workflow.driver.source import sources
from workflow.ingest import chain as chains
from workflow.ingest.box_choice import BoxChoice
from workflow.ingest.scheduling.coordinator import IngestCoordinator
from workflow.ingest.scheduling.in_flight import InFlight
from workflow.runtime.dispatcher import Dispatcher, DriverContext, RestartBudget
from workflow.runtime.ray_executor import RayExecutor
from workflow.state.journal import Journal, read_journal
from workflow.state.ledger import BoxOutcome, Ledger
from workflow.streams.memory import MemoryStream

pytestmark = pytest.mark.usefixtures("ray_session")

CHAIN = [
    {"use": "transforms.subsample:Subsample", "species": "e", "particles": 64},
    {"use": "transforms.phase_space:PhaseSpace", "species": "e", "change": "always"},
    {"use": "transforms.spectrum:LogSpectrum", "frequencies": 16},
]


class Rig:
    """The reading half of a run: what `Run` and `SourceSupervisor` do with the intake, without
    training."""

    def __init__(self, folder, silent_s):
        (folder / "journal").mkdir(parents=True)
        values = {
            "name": "partners",
            "seed": 5,
            "source": {
                "name": "khi",
                "contact": str(folder / "particles.sst"),
                "secondary_streams": {"radiation": str(folder / "radiation.sst")},
            },
            "transforms": {"count": 2, "chain": CHAIN, "timeout_s": silent_s},
            "learners": {
                "model": {"use": "learners.autoencoder:PointCloudVAE", "points": 64, "features": 6},
                "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.001},
            },
        }
        self.folder = folder
        self.plan = plan(validate(values, source="test", lines={}))
        self.ledger = Ledger()
        self.journal = Journal(folder / "journal" / "run.jsonl", source="run")
        self.host = RayExecutor(address=None, object_store_mb=80, cpus={}, gpus={})
        self.inbox = Dispatcher(self.host)
        self.samples = {}  # (iteration, box) -> arrays

    def run(self, on_turn):
        source = sources.make_source(self.plan, self.folder, inline=False)
        nodes = ActorFactory(self.host, self.plan, source.make_reader())
        driver = DriverContext(
            executor=self.host,
            dispatcher=self.inbox,
            ledger=self.ledger,
            journal=self.journal,
            restarts=RestartBudget(limit=9),
            patience_s=60,
        )
        config = self.plan.config
        in_flight = InFlight(
            driver.ledger,
            driver.journal,
            assignment=self.plan.assignment,
            prefetch=config.transforms.prefetch,
            shards=config.parts,
            held_out_every=5,
            joins_streams=True,
            choice=BoxChoice.of(config, self.plan.chain),
        )
        self.intake = intake = IngestCoordinator(
            driver,
            in_flight,
            start=nodes.transform,
            transforms=config.transforms,
            assignment=self.plan.assignment,
            live=source.live,
            silence_s=config.source.stream.idle_timeout_s,
            open_deadline_s=60,
            describe_producer=source.sign_of_life,
            secondary_streams=nodes.partners(),
        )
        source.start()
        intake.begin_stream(source.name)
        ends = time.monotonic() + stream_kit.PATIENCE_S * 2
        while not intake.over():
            assert time.monotonic() < ends, self.story()
            if intake.contact is None and (found := source.look()[0]) is not None:
                intake.set_contact(found)
            intake.turn()
            self.inbox.turn(0.05)
            intake.watch()
            on_turn(intake)
            self._take()
        self.counts = intake.stream_join.counts()["radiation"]
        for call in intake.leave().values():
            self.host.wait([call], 5)
        self.host.close()
        self.journal.close()
        self.ledger.settle(default_why="the run ended before it was read")
        return self.ledger.balance()

    def _take(self):
        while self.intake.ready:
            iteration = self.intake.ready.popleft()
            for pack in iteration.packs:
                for payload in pack.values():
                    for sample in self.host.fetch(payload):
                        self.samples[sample.iteration, sample.box.index] = sample.arrays
            for key in iteration.made:
                self.ledger.end(key, BoxOutcome.UNTRAINED, by="test", why="nothing is trained here")

    def story(self):
        events = [e for e in read_journal(self.folder) if "heartbeat" not in e["event"]]
        return "\n".join(map(str, events[-40:]))


@pytest.fixture(scope="module")
def wanted():
    """The samples that the plasma gives where all its records come on one stream."""
    chain = tuple(plugins.build(stage, "chain") for stage in CHAIN)
    stream = MemoryStream(name="khi", series=kit.PLASMA.series())
    reader = stream.reader()
    made = {}
    for frames in kit.PLASMA.iterations(1, hosting=Hosting.INLINE):
        stream.put(frames)
        arrival = reader.poll()
        for frame in arrival.read(arrival.boxes, chains.required_records(chain)):
            sample = chains.run(chain, frame, seed=5)
            made[frame.iteration, frame.box.index] = sample.arrays
        arrival.release()
    return made


def run(folder, *options, beside=(), on_turn=lambda intake: None, silent_s=60):
    """The plasma with these options, and what became of its boxes; `beside`: of a second one."""
    rig = Rig(folder, silent_s)
    plasmas = [kit.start(folder, *chosen) for chosen in (options, beside) if chosen]
    try:
        balance = rig.run(on_turn)
    finally:
        for plasma in plasmas:
            plasma.kill()
            plasma.wait()
    assert not balance.open
    return rig, balance


def assert_samples(rig, iterations, wanted):
    """Just these iterations became samples, and every number is right."""
    made = [(i, box) for i in sorted(iterations) for box in (0, 1)]
    assert sorted(rig.samples) == made, rig.story()
    for key, arrays in rig.samples.items():
        assert arrays.keys() == wanted[key].keys() == {"particles", "spectrum"}
        for name, array in arrays.items():
            np.testing.assert_array_equal(array, wanted[key][name], err_msg=f"{key} {name}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "particles", "radiation"),
    [
        ("--streams particles,radiation", "2:60:2", "2:30:2,34:60:2"),
        ("--streams radiation,particles", "2:60:2", "10:60:10"),
        ("--streams particles,radiation --late", "2:60:2", "40:60:2"),
        ("--streams radiation,particles --late", "10:60:10", "2:60:2"),
    ],
    ids=["one is skipped", "every tenth", "begins late", "particles every tenth"],
)
def test_two_streams_opened_in_turn_are_matched_by_iteration(
    tmp_path, wanted, options, particles, radiation
):
    folder = tmp_path / "run"
    rig, balance = run(folder, *options.split(), "--particles", particles, "--radiation", radiation)
    has, lights = kit.numbers(particles), kit.numbers(radiation)
    assert_samples(rig, has & lights, wanted)
    assert rig.intake.status.state is StreamState.ENDED
    assert balance.fates["lost"] == 0
    assert balance.fates["dropped"] == 2 * len(has - lights)
    assert all("'radiation'" in reason for reason in balance.reasons if "dropped" in reason)
    assert rig.counts["matched"] == len(has & lights)


@pytest.mark.slow
def test_a_simulation_that_dies_is_lost_on_both_streams(tmp_path, wanted):
    rig, balance = run(tmp_path / "run", "--die", 32)
    assert rig.intake.status.state is StreamState.PRODUCER_LOST
    assert set(rig.samples) <= {(i, box) for i in range(2, 31, 2) for box in (0, 1)}
    assert len(rig.samples) >= 2 * 12  # the engine loses what it had not handed over yet
    assert balance.fates["lost"] + balance.fates["dropped"] <= 2 * 3


@pytest.mark.slow
def test_a_stream_that_breaks_alone_is_told_and_the_other_goes_on(tmp_path, wanted):
    radiation = ["--streams", "radiation", "--die", 32]  # a process of its own, which dies
    rig, balance = run(tmp_path / "run", "--streams", "particles", beside=radiation)
    assert rig.intake.status.state is StreamState.ENDED
    assert rig.intake.iterations == 30
    assert len(rig.samples) + balance.fates["dropped"] == 60
    assert balance.fates["dropped"] >= 2 * 15
    assert "secondary stream 'radiation' was lost after iteration" in rig.intake.stream_join.lost()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
@pytest.mark.serial  # the replacement has to start before the paced stream ends
def test_a_partners_reader_that_is_gone_is_replaced_and_nothing_stands_still(
    tmp_path, wanted, number
):
    struck = []

    def strike(intake):
        (partner,) = intake.stream_join.streams
        if partner.newest >= 10 and not struck:
            struck.append(partner.reader.node.pid)
            os.kill(partner.reader.node.pid, number)

    rig, balance = run(tmp_path / "run", "--pace", 0.4, on_turn=strike, silent_s=3)
    assert struck
    causes = [e["cause"] for e in read_journal(rig.folder) if e["event"] == "partner/lost"]
    assert causes[0] == ("death" if number == signal.SIGKILL else "timeout")
    assert rig.intake.status.state is StreamState.ENDED
    assert rig.intake.iterations == 30
    assert len(rig.samples) + balance.fates["dropped"] == 60
    assert rig.counts["matched"] > 5  # it matched again after the strike
    assert rig.intake.stream_join.streams[0].newest == 60
    assert_samples(rig, {i for i, _ in rig.samples}, wanted)
