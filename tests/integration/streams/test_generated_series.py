"""Series that hypothesis makes up are read as they were written, and as openPMD-api reads them.

A few each time the tests run; thousands with BILLOW_EXAMPLES=2000, then drawn anew each time.
"""

import os
import shutil

import pytest
from hypothesis import HealthCheck, Phase, assume, given, settings
from hypothesis import strategies as st

from benchmarks.streaming.against_openpmd_api import differences, read_by_openpmd_api
from tests.support.sources import generated_series as kit
from tests.support.sources import raw_series as bare
from workflow import streams

MANY = int(os.environ.get("BILLOW_EXAMPLES", "0"))
ENGINES = {".h5": "hdf5", ".json": "json", ".sst": "sst"}
PATIENCE_S = 60.0


def examples(few):
    """So many made-up series; without a wish for more always the same."""
    return settings(
        max_examples=MANY or few,
        derandomize=not MANY,
        database=None,
        phases=[Phase.generate, *([Phase.shrink] if MANY else [])],
        suppress_health_check=list(HealthCheck),
    )


@pytest.fixture
def place(tmp_path):
    """place(made, ending): where to write a series; what was there before is gone."""

    def _place(made, ending):
        shutil.rmtree(tmp_path / "made", ignore_errors=True)
        (tmp_path / "made").mkdir()
        return tmp_path / "made" / (("s_%T" if made.encoding == "file_based" else "s") + ending)

    return _place


def read(path, told):
    """What our reader says otherwise than it was told."""
    engine = ENGINES.get(path.suffix, "bp5")
    reader = streams.open_reader(engine, path, name="s", deadline_s=PATIENCE_S, follow=False)
    try:
        return list(differences(iter(told), reader))
    finally:
        reader.close()


@pytest.mark.medium
@examples(25)
@given(made=kit.series())
def test_what_openpmd_api_writes_is_read_as_it_was_written_and_as_it_reads_it(place, made):
    path = place(made, ".bp5")
    kit.write_by_openpmd_api(made, path)
    assert read(path, made.iterations.items()) == []
    assert read(path, read_by_openpmd_api(path)) == []


@pytest.mark.medium
@examples(25)
@given(data=st.data())
def test_what_other_codes_write_in_their_own_ways_is_read_as_it_was_written(place, data):
    """Without openPMD-api as a witness: much of this it does not read."""
    made = data.draw(kit.series())
    ways = data.draw(bare.habits(made))
    path = place(made, ".bp5")
    bare.write_by_adios2(made, path, ways)
    told = made.iterations.items()
    assert read(path, told if ways.steps else sorted(told, key=lambda one: one[0])) == []


@pytest.mark.medium
@pytest.mark.parametrize("ending", [".h5", ".json", ".bp4"])
def test_other_files_of_openpmd_api_are_read_as_they_were_written(place, ending):
    """JSON has no infinity, and nothing that is no number."""
    dtypes = ("i4", "u8", "i2") if ending == ".json" else kit.DTYPES

    @examples(3)
    @given(made=kit.series(encodings=("group_based", "file_based"), dtypes=dtypes))
    def check(made):
        assume(made.solid or ending != ".bp4")  # there nothing else tells of an iteration
        path = place(made, ending)
        kit.write_by_openpmd_api(made, path)
        told = made.iterations.items()
        assert read(path, told if ending == ".bp4" else sorted(told, key=lambda one: one[0])) == []

    check()
