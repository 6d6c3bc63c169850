"""Partners in a config, and which of a partner's boxes belongs to which of the main stream."""

import os

import pytest
import yaml

from tests.unit.config.long_config import TEMPLATE
from workflow.config.loader import read_config
from workflow.config.source import SecondaryStreamConfig
from workflow.data.types import Box
from workflow.driver.checks.peak import estimate
from workflow.driver.planning.plan import plan
from workflow.driver.planning.source_schema import secondary_engine
from workflow.driver.source.sources import secondary_reader
from workflow.errors import ConfigError
from workflow.streams.files.series import numbered_files, resolve_source

MAIN = [Box(index=i, offset=(0, 8 * i), extent=(4, 8)) for i in range(3)]


@pytest.fixture
def read(tmp_path):
    """read(partners): the template on somebody else's stream with these partners."""

    def _read(partners, **stream):
        values = yaml.safe_load(TEMPLATE)
        contact = {"contact": "simData.sst"} if "producer" not in stream else stream
        values["source"] = {**contact, "secondary_streams": partners}
        path = tmp_path / "run.yaml"
        path.write_text(yaml.safe_dump(values))
        return read_config(path)

    return _read


def test_a_partner_is_a_path_or_says_how_it_is_read(read):
    config = read({"radiation": "rad.sst", "fields": {"contact": "f_%T.h5", "engine": "hdf5"}})
    ways = {
        name: secondary_reader(config.source, name)[0] for name in config.source.secondary_streams
    }
    assert {name: (way.path, way.engine) for name, way in ways.items()} == {
        "radiation": (os.path.abspath("rad.sst"), "sst"),
        "fields": (os.path.abspath("f_%T.h5"), "hdf5"),
    }


@pytest.mark.parametrize(
    ("partners", "says"),
    [
        ({"radiation": {"contact": "x", "windw": 2}}, "Did you mean 'window'"),
        ({"a b": "x"}, "must consist of letters"),
        ({"radiation": {"contact": "x", "window": 0}}, "greater than or equal to 1"),
    ],
)
def test_what_is_wrong_with_a_partner_is_named(read, partners, says):
    with pytest.raises(ConfigError, match=says):
        read(partners)


@pytest.mark.parametrize("main", ["sst", "bp5", "hdf5"])
def test_the_engine_of_a_secondary_stream_follows_its_own_path(tmp_path, main):
    def engine(name):
        return secondary_engine(main, SecondaryStreamConfig(contact=str(tmp_path / name)))

    (tmp_path / "live.sst").touch()
    (tmp_path / "folder").mkdir()
    for name in ("folder", "r_%T"):
        with pytest.raises(ConfigError, match="its format is unknown"):
            engine(name)
    (tmp_path / "folder/r_10.h5").touch()
    wanted = {"r.sst": "sst", "live": "sst", "r.bp5": "bp5", "r_%T.h5": "hdf5", "folder": "hdf5"}
    assert {name: engine(name) for name in wanted} == wanted


def test_a_producer_of_the_run_has_no_partners(read):
    with pytest.raises(ConfigError, match="'secondary_streams' need a 'contact'"):
        read({"radiation": "x"}, producer={"use": "producers.khi:KelvinHelmholtz"})


def test_the_estimate_says_how_many_iterations_wait(read):
    lines = list(map(str, estimate(plan(read({"radiation": {"contact": "x", "window": 7}})))))
    assert any("transform" in line and "(8 buffered for the stream join" in line for line in lines)
    assert any("secondary stream radiation" in line and "at most 9" in line for line in lines)


def test_files_of_a_folder_come_in_the_order_of_their_iterations(tmp_path):
    names = [f"e_radAmplitudes_{i}_0_0_0.h5" for i in (50, 900, 1000)]
    for name in names:
        (tmp_path / name).touch()
    assert [
        file.name for file in numbered_files(resolve_source(tmp_path, "hdf5")).values()
    ] == names
