"""The released ingest classes work with their released methods and dictionaries."""

from pkgutil import resolve_name
from types import SimpleNamespace

import numpy as np
import pytest

from workflow.config.schema import TransformsConfig
from workflow.ingest.assignments import RoundRobin
from workflow.ingest.sample_table import moments_by_box
from workflow.runtime.dispatcher import Dispatcher, DriverContext, RestartBudget
from workflow.runtime.executor import InlineExecutor
from workflow.state.journal import Journal, read_journal
from workflow.state.ledger import Ledger
from workflow.streams.sst.contact import Contact
from workflow.types import Box, Frame, Key, StreamState

BOXES = tuple(Box(index=i, offset=(i,), extent=(1,)) for i in range(2))
CONTACT = Contact(path="memory")


class Reader:
    """A stream whose one record holds the iteration number plus the box index."""

    time_s, dt_s, boxes = 0.0, 1.0, BOXES

    def __init__(self, name, record, numbers=(10, 20)):
        self.name, self._record, self._numbers = name, record, list(numbers)
        self.iteration = -1

    def poll(self):
        self.iteration = self._numbers.pop(0) if self._numbers else None
        return self.iteration and self

    def offers(self):
        return (self._record,)

    def size(self):
        return 16

    def read(self, boxes, records, draw=None):
        when = {"stream": self.name, "iteration": self.iteration, "time_s": 0.0, "dt_s": 1.0}
        return [
            Frame(**when, box=box, arrays={self._record: np.array([self.iteration + box.index])})
            for box in boxes
        ]

    def state(self):
        return StreamState.RUNNING if self.iteration else StreamState.ENDED

    def stats(self):
        return {"gaps": 0}

    def release(self):
        pass

    close = release


class Keep:
    def __init__(self, *records):
        self.records = records

    def needs(self):
        return self.records

    def makes(self):
        return dict.fromkeys(self.records, (1,))

    def apply(self, frame, rng):
        return frame


def transit(*records, **more):
    return resolve_name("workflow.transit:Transit")(
        name="transform-0",
        make_reader=lambda name, contact: Reader(name, "a"),
        chain=[Keep(*records)],
        normaliser=None,
        seed=0,
        shards=1,
        **more,
    )


def handout():
    return resolve_name("workflow.handout:Handout")(
        name="partner-b",
        make_reader=lambda name, contact: Reader(name, "b"),
        chain=[Keep("a", "b")],
        window=2,
    )


def values(samples, name):
    return [sample.arrays[name].item() for sample in samples]


@pytest.fixture
def driver(tmp_path):
    executor = InlineExecutor()
    with Journal(tmp_path / "journal" / "run.jsonl", source="run") as journal:
        yield DriverContext(
            host=executor,
            inbox=Dispatcher(executor),
            ledger=Ledger(),
            journal=journal,
            restarts=RestartBudget(limit=0),
            patience_s=1,
        )


@pytest.fixture
def under_way(driver):
    made = resolve_name("workflow.underway:UnderWay")(
        driver.ledger,
        driver.journal,
        assignment=RoundRobin(),
        transforms=TransformsConfig(chain=[{"use": "transforms.folds:Fold"}]),
        shards=1,
        held_out_every=5,
    )
    made.begin("s")
    return made


def partner(driver):
    return resolve_name("workflow.matching:Partner")(
        name="b",
        way=SimpleNamespace(live=False, look=lambda: (CONTACT, "")),
        window=2,
        start=lambda: driver.host.start("partner-b", "partner", handout, {}),
    )


def test_an_inlet_describes_iterations_and_the_end():
    inlet = resolve_name("workflow.inlet:Inlet")("t", lambda name, _: Reader(name, "a", [10]))
    assert inlet.open("s", CONTACT)["name"] == "t"
    described = {"iteration": 10, "time_s": 0.0, "boxes": BOXES, "offers": ("a",), "bytes": 16}
    assert inlet.look() == {"state": "running", **described}
    assert values(inlet.read(BOXES, ["a"])[0], "a") == [10, 11]
    assert inlet.look() == {"state": "ended", "stats": {"gaps": 0}}
    assert inlet.look() is None


def test_the_results_of_a_transit_are_recorded(driver, under_way, tmp_path):
    survey = SimpleNamespace(look=lambda arrival: [], told=lambda: [("physics/x", {"value": 1})])
    actor = transit("a", survey=survey)
    actor.open("s", CONTACT)
    answer, hosts = actor.look(), {"t": None}
    assert under_way.deal(answer, hosts).offers == ("a",)
    receipt, *packs = actor.take(10, *under_way.share(answer, "t", hosts), on=True)
    assert (receipt["made"], receipt["kept"]) == ([Key("s", 10, 0), Key("s", 10, 1)], 8)
    assert receipt["next"]["iteration"] == 20
    under_way.took("t", receipt, tuple(packs))
    answer, *packs = actor.look_and_take()
    under_way.took_all("t", None, answer, tuple(packs))
    assert [values(it.packs[0][0], "a") for it in under_way.ready] == [[10, 11], [20, 21]]
    assert (under_way.received, under_way.spoilt) == (4, 0)
    assert actor.look_and_take()[0]["state"] == "ended"

    resolve_name("workflow.readers:note_seen")(driver.journal, receipt)
    driver.journal.size()  # flushes
    assert list(read_journal(tmp_path))[-1]["event"] == "physics/x"


def test_a_matching_joins_what_a_transit_has_copied(driver, under_way):
    matching = resolve_name("workflow.matching:Matching")(
        driver, under_way, [partner(driver)], silent_s=9, open_deadline_s=9
    )
    matching.begin()
    node, _ = driver.host.start("t", "transform", lambda: transit("a", "b"), {})
    node.engine.open("s", CONTACT)
    under_way.deal(node.engine.look(), {"t": None})
    under_way.has_copied("t", node.engine.copy(10, BOXES, waiting=[10]))
    for _ in range(4):  # start, open, poll and read
        assert matching.due("t") is None
        matching.turn(empty=False, over=False)
        driver.inbox.turn(0)
    samples = driver.host.call(node, "make", *matching.due("t"), payloads=2).payloads[0]
    assert values(samples, "a") == values(samples, "b") == [10, 11]
    assert (matching.partners[0].at, matching.partners[0].seen) == (10, 1)


def test_a_handout_supplies_a_buffered_iteration():
    actor = handout()
    actor.open("b", CONTACT)
    assert [actor.look(keep=True)["iteration"] for _ in range(2)] == [10, 20]
    receipt, rows = actor.hand_out(10, offered=["a"], boxes=2, dealt=[BOXES])
    assert (receipt["bytes"], values(rows, "b")) == (0, [10, 11])


def test_an_intake_drives_released_actors(driver):
    intake = resolve_name("workflow.intake:Intake")(
        driver,
        start=lambda name: driver.host.start(name, "transform", lambda: transit("a", "b"), {}),
        transforms=TransformsConfig(chain=[{"use": "transforms.folds:Fold"}], count=1),
        assignment=RoundRobin(),
        live=False,
        silence_s=9,
        shards=1,
        held_out_every=5,
        open_deadline_s=9,
        sign_of_life=str,
        partners=[partner(driver)],
    )
    intake.join("s")
    intake.reach(CONTACT)
    taking, busy = resolve_name("workflow.readers:taking"), 0
    for _ in range(30):
        intake.turn()
        busy += taking(intake.readers.values(), "make")
        driver.inbox.turn(0)
    assert intake.over()
    assert isinstance(intake.under_way, resolve_name("workflow.underway:UnderWay"))
    assert intake.matching.due("transform-0") is None
    assert intake.standing.state is StreamState.ENDED
    assert [values(it.packs[0][0], "b") for it in intake.under_way.ready] == [[10, 11], [20, 21]]
    assert (busy, intake.readers["transform-0"].seen) == (4, 20)
    assert not resolve_name("workflow.readers:ask_for_data")(intake.readers.values(), begun=True)


def test_an_iteration_takes_the_moments_of_its_samples():
    keys = [Key("s", 0, 1), Key("s", 0, 0)]
    facts = {"stream": "s", "number": 0, "time_s": 0.0, "shards": {}, "bytes": None}
    moments = {key: {"box": np.array(key.box)} for key in keys}
    made = resolve_name("workflow.underway:Iteration")(
        **facts, offers=("a",), made=keys, moments=moments
    )
    assert made.records == ("a",)
    assert moments_by_box(made.tables) == [{"box": 0}, {"box": 1}]


def test_the_flags_of_released_records_can_be_given_and_set():
    reader = resolve_name("workflow.readers:Reader")("t", None, seen=3, opened=True, level=True)
    assert (reader.seen, reader.opened, reader.level, reader.at_door) == (3, True, True, False)
    reader.level = False
    assert (reader.reads(), reader.level) == (True, False)
    reader.left = True
    assert (reader.opened, reader.left) == (True, True)
    member = resolve_name("workflow.team:Member")("learner-0", None)
    assert (member.starting, member.active) == (True, False)
    member.starting, member.active = False, True
    assert (member.starting, member.active) == (False, True)
