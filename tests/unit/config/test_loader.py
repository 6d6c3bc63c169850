"""A config is validated whole, and every problem is named with its line before anything starts."""

import json
from pathlib import Path

import pytest
import yaml

from benchmarks.streaming import stream_case
from tests.unit.config.long_config import TEMPLATE
from workflow.config.loader import Config, read_config, validate
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError
from workflow.runtime.ray_executor import required_gpus

CONFIGS = Path(__file__).parents[3] / "configs"


@pytest.fixture
def write(tmp_path):
    def _write(text):
        path = tmp_path / "run.yaml"
        path.write_text(text)
        return path

    return _write


def changed(old, new):
    assert old in TEMPLATE
    return TEMPLATE.replace(old, new)


def test_the_template_is_a_valid_config(write):
    config = read_config(write(TEMPLATE))
    assert config.learners.count == 2
    assert config.source.stream.on_full == "block"
    assert config.source.stream.queue == 2


def test_an_override_wins_over_the_file(write):
    config = read_config(
        write(TEMPLATE), ["learners.count=4", "reducer.rule=median", "source.producer.ranks=2"]
    )
    assert (config.learners.count, config.reducer.rule) == (4, "median")
    assert config.source.producer["ranks"] == 2


def test_an_override_reaches_into_lists(write):
    config = read_config(write(TEMPLATE), ["transforms.chain.0.particles=64"])
    assert config.transforms.chain[0]["particles"] == 64


def test_an_override_reaches_what_has_a_number_for_its_name():
    config = read_config(
        Path(__file__).parents[3] / "configs" / "khi-hostile.yaml", ["learners.attacks.6.scale=0.5"]
    )
    assert config.learners.attacks[6]["scale"] == 0.5
    assert "use" in config.learners.attacks[6]


@pytest.mark.parametrize(
    "stream",
    [
        {"on_full": "latest"},
        {"parameters": {"QueueLimit": "3"}},
        {"on_full": "spill", "queue": 4, "spill_mb": 8},
        {"engine": "bp5"},
    ],
    ids=str,
)
def test_a_resolved_config_can_be_read_again_and_is_the_same(write, stream):
    values = yaml.safe_load(TEMPLATE)
    values["source"]["stream"] = stream
    config = read_config(write(yaml.safe_dump(values)))
    again = read_config(write(yaml.safe_dump(config.model_dump(mode="json"))))
    assert again == config
    assert again.source.stream.chosen() == config.source.stream.chosen()


@pytest.mark.parametrize(
    ("override", "says"),
    [
        ("learners.count", "expected key=value"),
        ("transforms.chain.7.particles=1", "index below 2"),
        ("seed.x=1", "has no keys"),
        ("a b=1", "expected key=value"),
        ("seed={", "not valid YAML"),
        (
            "faults=[{at_step: 1, actor: producer, duration_s: 2}]",
            "duration_s requires 'signal: STOP'",
        ),
    ],
)
def test_an_override_that_makes_no_sense_is_refused(write, override, says):
    with pytest.raises(ConfigError, match=says):
        read_config(write(TEMPLATE), [override])


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("seed: 1 ", "sead: 1 ", "sead: unknown key. Did you mean 'seed'?"),
        ("seed: 1 ", "seed: one ", "valid integer"),
        ("  quorum: 0.5", "  quorm: 0.5", "Did you mean 'quorum'?"),
        ("  count: 2\n  model", "  count: 0\n  model", "learners.count"),
        ("engine: sst", "engine: rdma", "source.stream.engine"),
        ("  idle_timeout_s: 10 ", "  idle_timeout_s: -1 ", "greater than 0"),
        ("on_lost: stop", "on_lost: maybe", "'stop', 'restart' or 'wait'"),
    ],
)
def test_a_problem_is_named_with_its_line_and_key(write, old, new, says):
    text = changed(old, new)
    pairs = zip(TEMPLATE.splitlines(), text.splitlines(), strict=True)
    line = next(i for i, (was, now) in enumerate(pairs, start=1) if was != now)
    with pytest.raises(ConfigError) as caught:
        read_config(write(text))
    message = str(caught.value)
    assert says in message
    assert f"line {line}: " in message


@pytest.mark.parametrize(
    ("override", "says"),
    [
        ("cluster.gpus={leaner: 1}", "'transform', 'partner', 'shard', 'learner' or 'reducer'"),
        ("faults=[{at_step: 1, actor: learner-7}]", "there is no actor 'learner-7'"),
        ("faults=[{at_step: 1, actor: reducer-0}]", "shard-4, reducer"),  # it has no number
        ("reducer.max_byzantine=1", "no effect on the mean without voting"),
        ("reducer={redundancy: 3, max_byzantine: 3}", "reducer.max_byzantine is 3.*at most 2"),
        ("reducer.quorum=1.5", "a fraction below 1 or a whole number"),
        ("reducer={replicas: 3, redundancy: 3, tolerance: 0.1}", "combined with 'tolerance'"),
        ("source.stream.idle_timeout_s=10s", "a plain number, without a unit"),
        ("source.producer.grid=48x96", r"a list, such as \[48, 96\]"),
        ("learners.model.use=PointCloudVAE", "mean 'learners.autoencoder:PointCloudVAE'"),
        ("transforms.chain.0.species=electrons", "the stream has no species 'electrons'"),
        ("transforms.normaliser.groups={particles: [[0, 9]]}", "must use columns 0 to 5, got 9"),
        ("transforms.normaliser.groups={particle: [[0]]}", "name arrays that the transforms"),
    ],
)
def test_what_would_be_without_effect_or_fail_later_is_refused_at_once(write, override, says):
    with pytest.raises(ConfigError, match=says):
        plan(read_config(write(TEMPLATE), ["learners.count=5", override]))


def test_what_is_meant_is_taken(write):
    text = changed("      DataTransport: WAN", "      OpenTimeoutSecs: 600")
    config = read_config(write(text.replace("limits: {} ", "limits: ")))
    assert config.source.stream.parameters == {"OpenTimeoutSecs": "600"}
    assert config.limits.max_steps is None


def test_a_tab_is_named_with_its_line(write):
    with pytest.raises(ConfigError, match=r"line 4: begins with a tab"):
        read_config(write("name: a\nseed: 1\nsource:\n\tname: b\n"))


@pytest.mark.parametrize(
    ("contact", "engine"),
    [("simData.sst", "sst"), ("khi.zarr", "zarr"), ("simData_%06T.bp5", "bp5"), ("a.h5", "hdf5")],
)
def test_a_contact_in_place_of_the_producer_is_enough(write, caplog, contact, engine):
    """Its path tells the engine; what only a producer has is left out, and that is said."""
    values = yaml.safe_load(TEMPLATE)
    values["source"] |= {"producer": None, "contact": contact}
    del values["source"]["stream"]["engine"]
    config = read_config(write(yaml.safe_dump(values)))
    assert config.source.stream.engine == engine
    assert config.source.stream.chosen() == []
    assert "ignoring on_full, queue, on_no_reader" in caplog.text


def test_a_file_is_not_waited_for_as_a_stream(write, tmp_path):
    (tmp_path / "a.zarr").mkdir()
    given = [f"source={{contact: {tmp_path}/a.zarr, stream: {{engine: sst}}}}"]
    with pytest.raises(ConfigError, match="is a zarr series"):
        plan(read_config(write(TEMPLATE), given))


def test_a_missing_key_and_a_quorum_that_cannot_be_reached_are_named(write):
    with pytest.raises(ConfigError, match="model: is required"):
        read_config(write(changed("  model:", "  modle:")))
    with pytest.raises(ConfigError, match=r"more than learners\.count"):
        read_config(write(changed("quorum: 0.5", "quorum: 3")))


def test_all_problems_are_named_at_once(write):
    text = changed("seed: 1 ", "sead: 1 ").replace("every: 6", "every: 1")
    with pytest.raises(ConfigError) as caught:
        read_config(write(text.replace("  model:", "  modle:")))
    message = str(caught.value)
    assert "sead" in message
    assert "validation.every" in message
    assert "model: is required" in message


def test_a_key_given_twice_is_refused_with_both_lines(write):
    with pytest.raises(ConfigError, match=r"line 5: 'seed' is given twice \(first on line 4\)"):
        read_config(write(changed("seed: 1 ", "seed: 2\nseed: 1 ")))


def test_source_wants_exactly_one_of_producer_and_contact(write):
    both = TEMPLATE.replace("  # contact", "  contact")
    with pytest.raises(ConfigError, match="exactly one of 'producer' and 'contact'"):
        read_config(write(both))


def test_a_file_is_not_recorded_and_an_archive_is_read_and_not_written(write):
    with pytest.raises(ConfigError, match="record: the stream is a file already"):
        read_config(write(TEMPLATE), ["source.record=true", "source.stream={engine: bp5}"])
    with pytest.raises(ConfigError, match="'zarr' is for a 'contact'"):
        read_config(write(TEMPLATE), ["source.stream={engine: zarr}"])


def test_a_file_that_is_missing_or_no_mapping_is_refused(write, tmp_path):
    with pytest.raises(ConfigError, match="cannot read the config"):
        read_config(tmp_path / "nothing.yaml")
    with pytest.raises(ConfigError, match="must be a mapping"):
        read_config(write("- 1\n- 2\n"))
    with pytest.raises(ConfigError, match="not valid YAML"):
        read_config(write("a: [1\n"))


def test_yaml_cannot_make_python_objects(write):
    with pytest.raises(ConfigError, match="not valid YAML"):
        read_config(write("name: !!python/object/apply:os.getcwd []\n"))


def test_a_liar_must_be_one_of_the_learners(write):
    with pytest.raises(ConfigError, match="names learner 2, but there are only 2"):
        read_config(write(TEMPLATE), ["learners.attacks={2: {use: 'x.y:Z'}}"])


def test_a_name_cannot_leave_the_run_folder(write):
    with pytest.raises(ConfigError, match="name"):
        read_config(write(changed("name: my-run", "name: ../../etc")))


def test_a_dumped_config_reads_back_equal(write):
    config = read_config(write(TEMPLATE))
    again = read_config(write(yaml.safe_dump(config.model_dump(mode="json"))))
    assert again == config


def test_the_schema_is_json_and_knows_every_section():
    schema = json.loads(json.dumps(Config.model_json_schema()))
    assert set(schema["properties"]) >= {"source", "transforms", "replay", "learners", "reducer"}
    assert schema["additionalProperties"] is False


@pytest.mark.medium
@pytest.mark.parametrize("path", sorted(CONFIGS.glob("*.yaml")), ids=lambda path: path.stem)
def test_every_config_that_comes_with_billow_can_be_planned(path, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # data is found relative to the config
    built = plan(read_config(path))
    live = built.config.source.contact is not None  # somebody else's: nothing is known yet
    assert built.boxes is None if live else built.boxes >= 1


def test_the_run_that_bench_stream_times_can_be_planned():
    config = stream_case.config(1.0, 10, boxes=4, readers=4)
    assert plan(validate(config, source="bench stream", lines={})).boxes == 4


@pytest.mark.parametrize(
    ("rule", "quorum", "offers"),
    [
        ("mean", 0.5, 3),
        ("{use: 'learners.reducers:Krum', max_byzantine: 1}", 0.5, 3),
        ("{use: 'learners.reducers:MultiKrum', max_byzantine: 1}", 0.9, 5),
        ("{use: 'learners.reducers:TrimmedMean', trim: 2}", 1, 5),
        ("tests.support.plugins.faulty_reducers:middle", 0.5, 4),
    ],
)
def test_a_quorum_is_what_is_asked_for_and_what_the_rule_needs(write, rule, quorum, offers):
    given = ["learners.count=5", f"reducer.rule={rule}", f"reducer.quorum={quorum}"]
    assert plan(read_config(write(TEMPLATE), given)).quorum == offers


@pytest.mark.parametrize(
    ("share", "nodes", "gpus"),
    [(0, 9, 0), (1, 8, 8), (2, 3, 6), (0.5, 3, 2), (0.6, 3, 3), (0.1, 10, 1)],
)
def test_a_gpu_is_not_cut_in_two(share, nodes, gpus):
    assert required_gpus(share, nodes) == gpus
