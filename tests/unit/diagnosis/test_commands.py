"""`billow diagnose` on a stored drill, and the planning and scoring of drills."""

import json
import random
import shutil
from itertools import islice
from pathlib import Path

import pytest

from tests.support.runs import small_config
from workflow.commands.cli.app import main
from workflow.commands.drill import network, table
from workflow.commands.drill.plan import TYPES, Targets, draw_episodes, draw_faults
from workflow.commands.drill.record import read_record, score
from workflow.commands.drill.session import DrillOptions, choose
from workflow.errors import ConfigError
from workflow.monitor.diagnosis.diagnoser import diagnose
from workflow.monitor.diagnosis.models import load_classifier

FIXTURE = Path(__file__).parents[2] / "released/diagnosis-format-1/drill.tar.xz"


@pytest.fixture
def drill(tmp_path):
    shutil.unpack_archive(FIXTURE, tmp_path / "drill", filter="data")
    return tmp_path / "drill"


def incidents(folder, *options):
    assert main(["diagnose", str(folder), "--json", str(folder / "out.json"), *options]) == 0
    found = json.loads((folder / "out.json").read_text())["incidents"]
    return [(one["culprit"], one["type"]) for one in found]


def injected(folder):
    return [(f["target"].partition(":")[0], f["type"]) for f in read_record(folder)["faults"]]


def test_telemetry_alone_gives_the_verdicts(drill, capsys):
    expected = injected(drill)
    assert len(expected) == 3
    assert incidents(drill) == expected
    assert "Missing source: infiniband" in capsys.readouterr().out
    shutil.rmtree(drill / "drill")
    (drill / "journal/run.jsonl").write_text("")
    (drill / "telemetry/diagnosis.json").write_text("damaged")
    assert main(["diagnose", str(drill)]) == 2
    assert incidents(drill, "--recompute") == expected


def test_a_stored_classifier_loads(drill):
    assert incidents(drill, "--model", str(drill / "classifier.npz")) == injected(drill)


@pytest.mark.medium
@pytest.mark.parametrize("backend", ["forest", pytest.param("rocknet", marks=pytest.mark.slow)])
def test_a_classifier_learns_from_a_drill(drill, backend, monkeypatch):
    monkeypatch.setattr(table, "load_table", list)
    file = drill / "mine.npz"
    assert main(["diagnose", str(drill), "--train", str(file), "--backend", backend]) == 0
    assert type(load_classifier(file)).__name__.lower() == backend
    assert set(incidents(drill, "--model", str(file))) >= set(injected(drill))
    assert main(["diagnose", str(drill), "--train", str(file)]) == 2


def test_no_telemetry_is_not_enough_data(drill, capsys):
    shutil.rmtree(drill / "telemetry")
    assert incidents(drill) == []
    assert capsys.readouterr().out.startswith("not enough data")
    assert main(["diagnose", str(drill), "--act"]) == 2
    assert main(["diagnose", str(drill / "absent")]) == 2


def test_wrong_verdicts_lower_the_score(drill):
    diagnosis = diagnose(drill)
    result = score(drill, diagnosis)
    assert (result["detected"], result["classified"], result["other_incidents"]) == (3, 3, [])
    diagnosis.incidents[0].nodes, diagnosis.incidents[1].type = ["someone"], "disk_full"
    result = score(drill, diagnosis)
    assert (result["detected"], result["classified"], len(result["other_incidents"])) == (2, 1, 1)


def test_a_plan_follows_its_seed():
    names = ["learner-0", "learner-1"]
    targets = Targets(learners=names, hooked=names, others=["shard-0"], hosts="ab", interfaces="x")

    def plan(seed, together=1):
        faults = draw_faults(TYPES, targets, random.Random(seed))
        return list(islice(draw_episodes(faults, together), len(TYPES)))

    assert plan(1) == plan(1) != plan(2)
    assert {fault.type for (fault,) in plan(3)} == set(TYPES)
    assert all(one.target != other.target for one, other in plan(4, together=2))


def test_without_privileges_network_faults_are_left_out_or_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(network, "UNSHARE", ("false",))
    config = small_config(tmp_path)
    hosts, types, notes = choose(config, DrillOptions())
    assert (hosts, types) == (1, ["hang", "crash", "cpu_slow"])
    assert notes[0].startswith("Network faults are left out: they need")
    for options in (DrillOptions(types=["loss"]), DrillOptions(hosts=3)):
        with pytest.raises(ConfigError, match="Network faults are not possible"):
            choose(config, options)


@pytest.mark.parametrize(
    "option", ["--types=fire", "--types=byz_flip", "--hosts=500", "--duration=nan", "--episodes=-1"]
)
def test_a_bad_drill_starts_nothing(tmp_path, option):
    small_config(tmp_path)
    assert main(["drill", str(tmp_path / "small.yaml"), option, f"--out={tmp_path}/out"]) == 2
    assert not (tmp_path / "out").exists()
