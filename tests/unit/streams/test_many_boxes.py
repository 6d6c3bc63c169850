"""The algorithms for many boxes agree with the direct ones."""

from itertools import combinations, product
from pathlib import Path
from uuid import uuid4

import numpy as np
import pytest

from benchmarks.streaming import rank_writer, scale
from workflow import streams
from workflow.streams.openpmd.boxes import find_overlap


@pytest.mark.parametrize("engine", ["bp5", "zarr"])
def test_merged_reads_give_each_box_its_own_values(tmp_path, engine):
    path = tmp_path / f"{uuid4().hex}.{engine}"
    scale.write(engine, path, 400)
    reader = streams.open_reader(engine, path, name="s")
    arrival = reader.poll()
    chosen = np.random.default_rng(0).permutation(400)[:300]
    frames = arrival.read([arrival.boxes[i] for i in chosen], scale.RECORDS)
    reader.close()
    assert not list(Path("/tmp").glob(f"{path.name}*")), "ADIOS2's profile was left behind"
    for i, frame in zip(chosen, frames, strict=True):
        assert frame.arrays["rho"].tolist() == [[i] * 4] * 4
        assert frame.arrays["e/weighting"].tolist() == [i] * 16


@pytest.mark.parametrize("axes", [1, 2, 3])
def test_an_overlap_is_found_exactly_if_two_boxes_share_a_cell(axes):
    rng = np.random.default_rng(axes)
    for _ in range(200):
        spans = tuple(tuple(map(tuple, span)) for span in rng.integers(0, 5, (5, 2, axes)).tolist())
        cells = [set(product(*map(range, start, np.add(start, count)))) for start, count in spans]
        pairs = [(a, b) for a, b in combinations(range(5), 2) if cells[a] & cells[b]]
        assert find_overlap(spans) in (pairs or [None])


@pytest.mark.parametrize("has_gap", [False, True])
def test_an_unwritten_entry_of_a_patch_table_is_noticed(tmp_path, monkeypatch, caplog, has_gap):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(rank_writer, "PARTICLES", 64)
    monkeypatch.setattr(rank_writer, "MIGRATING", 2)
    blocks = [*rank_writer._blocks("particles", 8, 0)]
    monkeypatch.setattr(rank_writer, "_blocks", lambda *_: blocks[: -1 if has_gap else None])
    rank_writer.main("particles", 8, 2, "BP5")
    assert streams.describe(tmp_path / rank_writer.FILE).boxes == 8
    assert ("never written" in caplog.text) == has_gap
