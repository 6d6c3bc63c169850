"""Partners in a config, and which of a partner's boxes belongs to which of the main stream."""

import os

import pytest
import yaml

from tests.unit.config.long_config import TEMPLATE
from workflow.compat.adapters.box_matching import match_boxes
from workflow.config.loader import read_config
from workflow.config.source import SecondaryStreamConfig
from workflow.driver.checks.peak import estimate
from workflow.driver.planning.plan import plan
from workflow.driver.planning.source_schema import secondary_engine
from workflow.driver.source.sources import secondary_reader
from workflow.errors import ConfigError
from workflow.streams.files.series import list_series_files
from workflow.types import Box

MAIN = [Box(index=i, offset=(0, 8 * i), extent=(4, 8)) for i in range(3)]


@pytest.fixture
def read(tmp_path):
    """read(partners): the template on somebody else's stream with these partners."""

    def _read(partners, **stream):
        values = yaml.safe_load(TEMPLATE)
        contact = {"contact": "simData.sst"} if "producer" not in stream else stream
        values["source"] = {**contact, "partners": partners}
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
    with pytest.raises(ConfigError, match="'partners' need a 'contact'"):
        read({"radiation": "x"}, producer={"use": "producers.khi:KelvinHelmholtz"})


def test_the_estimate_says_how_many_iterations_wait(read):
    lines = list(map(str, estimate(plan(read({"radiation": {"contact": "x", "window": 7}})))))
    assert any("transform" in line and "(8 buffered for the stream join" in line for line in lines)
    assert any("secondary stream radiation" in line and "at most 9" in line for line in lines)


def test_boxes_are_found_by_their_place_else_by_their_index():
    turned = [Box(index=2 - b.index, offset=b.offset, extent=b.extent) for b in MAIN]
    found = match_boxes(MAIN[:2], turned[::-1], 3)
    assert {index: box.index for index, box in found.items()} == {0: 2, 1: 1}
    rows = [Box(index=i, offset=(), extent=()) for i in range(3)]
    assert match_boxes(MAIN[1:], rows, 3) == {1: rows[1], 2: rows[2]}


def test_a_sum_belongs_to_all_boxes_and_particles_without_a_place_to_none():
    total = Box(index=0, offset=(), extent=())
    assert match_boxes(MAIN, [total], 3) == dict.fromkeys(range(3), total)
    assert match_boxes(MAIN, [Box(index=0, offset=(), extent=(), particles=9)], 3) == {}
    assert match_boxes(MAIN, [total, total], 3) == {}


def test_files_of_a_folder_come_in_the_order_of_their_iterations(tmp_path):
    names = [f"e_radAmplitudes_{i}_0_0_0.h5" for i in (50, 900, 1000)]
    for name in names:
        (tmp_path / name).touch()
    assert [file.name for file in list_series_files(tmp_path, "hdf5")] == names
