"""Meshes give the graph that their convention describes, or are refused as meshes."""

from itertools import permutations, product

import numpy as np
import pytest
import xarray

from tests.support.sources.array_files import heat, read_all
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.errors import ConfigError

FACES = [[1, 2, 5, 4], [2, 3, 5], [3, 6, 5], [4, 5, 6, 8, 7]]  # nodes 0 and 9 are unused
X, Y = np.random.default_rng(0).random((2, 10))


def sides(face):
    ring = set(zip(face, face[1:] + face[:1], strict=True))
    return ring | {(b, a) for a, b in ring}


def graph_of(path, variables):
    xarray.Dataset(variables).to_netcdf(path)
    source = take_inventory(path)
    assert "GraphNetwork" in suggest_config(source)
    arrays = read_all(path, source.inferred.layout)[-1].arrays
    return arrays, list(zip(arrays["mesh_edges/source"], arrays["mesh_edges/target"], strict=True))


def ugrid(element, cells, location, count):
    topology = {
        "cf_role": "mesh_topology",
        "node_coordinates": "a b",
        f"{element}_node_connectivity": "c",
        f"{element}_dimension": element,
    }
    values = {"time": [0.0, 1, 2], "h": ((location, "time"), heat(3, (count,)).T)}
    return {"m": ((), 0, topology), "a": ("node", X), "b": ("node", Y), "c": cells, **values}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("start", "transposed", "location"), list(product([0, 1], [False, True], ["node", "face"]))
)
def test_ugrid_with_mixed_faces(tmp_path, start, transposed, location):
    fill = 999999 if transposed else start - 1
    padded = [[node + start for node in face] + [fill] * (5 - len(face)) for face in FACES]
    attributes = {"_FillValue": fill} | ({"start_index": 1} if start else {})
    cells = xarray.Variable(("face", "corner"), padded, attributes)
    x, expected = X, sorted(set().union(*map(sides, FACES)))
    if location == "face":
        x = [X[face].mean() for face in FACES]
        expected = [
            (a, b) for a, b in permutations(range(4), 2) if sides(FACES[a]) & sides(FACES[b])
        ]
    variables = ugrid("face", cells.T if transposed else cells, location, len(x))
    arrays, edges = graph_of(tmp_path / "a.nc", variables)
    assert edges == expected
    np.testing.assert_allclose(arrays["mesh/position/x"], x)
    np.testing.assert_array_equal(arrays["mesh/h"], heat(3, (len(x),))[-1])


@pytest.mark.parametrize(
    ("element", "cells"),
    [("edge", [[0, 1], [1, 2], [3, 4]]), ("volume", [[0, 1, 2, 3], [1, 2, 3, 4], [3, 4, 5, 6]])],
)
def test_ugrid_networks_and_volumes(tmp_path, element, cells):
    variables = ugrid(element, ((element, "corner"), cells), element, 3)
    assert graph_of(tmp_path / "a.nc", variables)[1] == [(0, 1), (1, 0)]


def test_ugrid_with_a_node_that_does_not_exist_is_refused(tmp_path):
    cells = ("face", "corner"), [[0, 1, 10]], {"start_index": 0}
    with pytest.raises(ValueError, match="from 0 to 10, but mesh has 10 nodes"):
        graph_of(tmp_path / "a.nc", ugrid("face", cells, "node", 10))


def test_exodus_joins_its_element_blocks(tmp_path):
    variables = {
        "coord": (("num_dim", "num_nodes"), [X, Y]),
        "connect1": (("e1", "n1"), np.add(FACES[:1], 1), {"elem_type": "QUAD4"}),
        "connect2": (("e2", "n2"), np.add(FACES[1:3], 1), {"elem_type": "tri"}),
        "time_whole": ("time_step", [0.0, 1, 2]),
        "vals_glo_var": (("time_step", "num_glo_var"), heat(3, (70,))),
        "vals_nod_var1": (("time_step", "num_nodes"), heat(3, (10,))),
    }
    arrays, edges = graph_of(tmp_path / "a.nc", variables)
    assert edges == sorted(set().union(*map(sides, FACES[:3])))
    np.testing.assert_array_equal(arrays["mesh/position/y"], Y)


STRIP = np.arange(8)[:, None] + np.arange(3)


@pytest.mark.parametrize(
    "mesh",
    [
        {"nv": (("three", "m"), STRIP.T + 1)},
        {"ikle": (("m", "three"), STRIP), "x": ("n", X), "y": ("n", Y)},
        {"a": ("n", X, {"units": "degrees_east"}), "b": ("n", Y, {"units": "degrees_north"})},
        {"x": ("n", X), "y": ("n", Y)},
        {"topology": ((), 0, {"cf_role": "mesh_topology", "node_coordinates": "in another file"})},
    ],
)
def test_other_meshes_are_not_taken_for_grids_or_particles(tmp_path, mesh):
    with pytest.raises(ConfigError, match=r"unstructured mesh.*generator"):
        graph_of(tmp_path / "a.nc", {"h": (("time", "n"), heat(4, (10,))), **mesh})
