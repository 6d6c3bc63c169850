"""Configs as people type them: scalars, encodings, limits, paths and dicts."""

import copy
import itertools
import json
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.unit.config.long_config import TEMPLATE
from workflow.config import reference
from workflow.config.loader import Config, load_config
from workflow.driver.folder import describe_run
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError
from workflow.training.replay.pacing import check_pacing, make_pacing

ROOT = Path(__file__).parents[3]


@pytest.fixture
def file(tmp_path, monkeypatch):
    """The template in configs/, with work/ as the current folder."""
    for name in ("configs", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    path = tmp_path / "configs" / "run.yaml"
    path.write_text(TEMPLATE)
    return path


def refusal(config, *overrides):
    with pytest.raises(ConfigError) as caught:
        plan(load_config(config, *overrides))
    assert len(str(caught.value)) < 3000
    return str(caught.value)


@pytest.mark.parametrize(
    "text", ["01000", "1e3", "1E+3", "1.0e3", "1_000", "+1000", "'1e3'", "0x3e8", "!!int 01000"]
)
def test_spellings_of_a_count(file, text):
    overridden = load_config(file, f"replay.reservoir={text}", f"source.producer.last_step={text}")
    file.write_text(TEMPLATE.replace(": 1000", f": {text}").replace(": 100 ", f": {text} "))
    for config in (overridden, load_config(file)):
        assert config.replay.reservoir == plan(config).producer.last_step == 1000


@pytest.mark.parametrize("text", ["yes", "Off", "1:30", ".inf", "nan", "1e999", "2026-13-01"])
@pytest.mark.parametrize(
    "key",
    [
        "learners.count",
        "reducer.timeout_s",
        "reducer.redundancy",
        "learners.optimizer.lr",
        "source.producer.grid.0",
        "cluster.cpus.learner",
    ],
)
def test_non_numbers_are_refused(file, key, text):
    assert ".".join(key.split(".")[:2]) in refusal(file, f"{key}={text}")


def test_quoted_redundancy_is_a_count(file):
    assert load_config(file, "learners.count=3", "reducer.redundancy='3'").reducer.redundancy == 3


def test_yes_and_off_are_booleans(file):
    built = plan(load_config(file, "source.record=yes", "source.producer.fields=off"))
    assert (built.config.source.record, built.producer.fields) == (True, False)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_windows_files(file, encoding):
    expected = load_config(file, "name=größe")
    file.write_bytes(TEMPLATE.replace("my-run", "größe").replace("\n", "\t\r\n").encode(encoding))
    assert load_config(file) == expected


def test_merge_keys_and_anchors_are_copies(file):
    faults = "[&a {at_step: 1, actor: reducer}, *a, {at_step: 3, <<: [{actor: producer}, *a]}]"
    config = load_config(file, f"faults={faults}", "faults[1].at_step=2")
    assert [f.at_step for f in config.faults] == [1, 2, 3]
    assert [f.actor for f in config.faults] == ["reducer", "reducer", "producer"]


def doubling(pattern):
    levels = (f"&a{i + 1} " + pattern.replace("*", f"*a{i}") for i in range(25))
    return f"[&a0 {{x: 1}}, {', '.join(levels)}]"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[" * 600 + "]" * 600, "32 levels"),
        ("&a [*a]", "contain themselves"),
        ("&a {<<: *a}", "contain themselves"),
        (doubling("[*, *]"), "50,000 values"),
        (doubling("{<<: [*, *]}"), "50,000 values"),
        ("x" * 2**21, "1 MiB"),
        ("9" * 9000, "must be a list"),
        (str([1] * 500), "490 more"),
        ("{[1]: 2}", "a key must be"),
    ],
    ids=lambda text: text[:20],
)
def test_oversized_yaml_gets_a_short_answer(file, text, says):
    assert says in refusal(file, f"faults={text}")
    file.write_text(f"{TEMPLATE}faults: {text}")
    assert says in refusal(file)


@pytest.mark.parametrize(
    ("override", "limit"),
    [
        ("learners.count=1e9", "4096"),
        ("replay.micro_batches=1e9", "4096"),
        ("reducer={count: 2, averaging: {use: workflow.averaging:Grid, dimensions: 1e9}}", "16"),
        ("source.producer.cell_m=1e300", "too large"),
        ("replay.batch_size=1e9", "1048576"),
        ("source.producer.last_step=1e12", "1,000,000,000"),
        ("source.producer.grid=[1e6, 1e6]", "10,000,000,000"),
        ("transforms.chain.0.particles=1e9", "100,000,000"),
        ("learners.model.encoder=[1e9]", "1,048,576"),
    ],
)
def test_huge_counts_are_refused_with_their_limit(file, override, limit):
    assert limit in refusal(file, override)


def test_plugin_errors_are_shortened(file):
    assert "x...x" in refusal(file, f"transforms.chain.0.species={'x' * 9000}")


def test_model_size_is_limited(file, monkeypatch):
    monkeypatch.setattr("learners.networks.MAX_PARAMETERS", 1000)
    assert "the limit on this machine is 1,000" in refusal(file)


def test_pacing_check_agrees_with_inserting_every_sample(file):
    for parts, rate in itertools.product((1, 3), (0.1, 1, 4)):
        config = load_config(file, f"replay={{micro_batches: {parts}, batches_per_sample: {rate}}}")
        pacing = make_pacing(config)
        while not pacing.owed:
            pacing.insert([pacing.samples % parts])
        check_pacing(config, pacing.samples)
        with pytest.raises(ConfigError):
            check_pacing(config, pacing.samples - 1)


def paths(file, text):
    """Resolve the same text in each kind of path field."""
    source = load_config(
        file, f"source={{contact: '{text}', secondary_streams: {{a: '{text}'}}}}"
    ).source
    other = load_config(file, f"source.producer.path={text}", f"learners.model.init_file={text}")
    return {
        source.contact,
        source.secondary_streams["a"].contact,
        other.source.producer["path"],
        other.learners.model["init_file"],
    }


def test_paths_are_expanded(file, monkeypatch):
    monkeypatch.setenv("DATA", "/data")
    monkeypatch.delenv("UNSET", raising=False)
    assert paths(file, "~/a") == {str(Path.home() / "a")}
    assert paths(file, "$DATA/a$$b") == paths(file, "${DATA}/a$$b") == {"/data/a$b"}
    assert "'UNSET' is not set" in refusal(file, "source={contact: $UNSET/a}")


@pytest.mark.parametrize(("text", "name"), [("a.h5",) * 2, ("a_%T.h5", "a_1.h5"), ("a", "a.sst")])
def test_current_folder_takes_precedence_over_config_folder(file, text, name):
    for folder in (file.parent, Path.cwd()):
        (folder / name).touch()
        assert paths(file, text) == {str(folder / text)}


@pytest.mark.medium
@pytest.mark.parametrize("name", ["2026-01-01", "007", "1e4", "1.10", "no", "größe", "हिन्दी"])
def test_stored_config_reads_back_from_another_folder(file, tmp_path, monkeypatch, name):
    config = load_config(file, f"name={name}", f"source={{contact: {tmp_path}/$$HOME/a.sst}}")
    describe_run(tmp_path, plan(config), inline=True, command=[])
    monkeypatch.chdir("/")
    assert load_config(tmp_path / "config.yaml") == load_config(config, "seed=1") == config
    stored = yaml.safe_load((tmp_path / "config.yaml").read_text())
    assert (stored["name"], stored["replay"]["batch_size"], stored["validation"]["every"]) == (
        name,
        8,
        6,
    )
    assert stored["source"]["contact"] == f"{tmp_path}/$HOME/a.sst"


def test_errors_name_the_key(file):
    assert "override replay.batch_size: must be" in refusal(file, "replay.batch_size=0")
    assert "Did you mean 'batch_size'" in refusal(file, "replay.batchsize=4")


def test_schema_describes_every_key():
    schema = json.loads(json.dumps(Config.model_json_schema()))
    assert schema["$defs"]["FaultConfig"]["required"] == ["at_step", "actor"]
    for section in (schema, *schema["$defs"].values()):
        assert all(key["description"] for key in section.get("properties", {}).values())


def test_dict_is_loaded_like_a_file_and_not_modified(file):
    values = yaml.safe_load(TEMPLATE)
    values["source"]["producer"] |= {"grid": (48, np.int64(96)), "path": Path("~/a")}
    before, change = copy.deepcopy(values), "source.producer.grid.0=16"
    assert load_config(values, change) == load_config(str(file), change, "source.producer.path=~/a")
    assert values == before
    values["faults"] = [values]
    assert "contain themselves" in refusal(values)


def test_reference_page_is_current():
    page = (ROOT / "docs" / "config.md").read_text(encoding="utf-8")
    assert page == reference.render(), f"Run: {reference.COMMAND}"
