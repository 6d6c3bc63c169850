"""The comments of a generated config name exactly the arrays that a format's own library lists."""

import re
from pathlib import Path

import adios2
import h5py
import numpy as np
import pytest
import pyvista
import yaml

import billow
from tests.integration.test_layouts import command
from tests.support.sources import vtk_files
from tests.support.sources.array_files import heat, read_all, write_bp, write_hdf5
from tests.support.sources.cgns_files import mesh_base, numbers_base, solution, write_cgns
from tests.unit.streams.test_grib import write_grib
from workflow.commands.suggestion.array_ledger import ROLES
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.config.template import TEMPLATE

pytestmark = pytest.mark.slow
U, TIMES = heat(), 0.5 * np.arange(12)
BOTH = "Inputs and targets"


def generate(path, *axes, prescribed=()):
    """Return the config, and the role or the reason that its comments give for each name."""
    text = suggest_config(take_inventory(path, [*axes] or None, prescribed))
    ledger = {}
    for role, rest in re.findall(rf"^# ({'|'.join(ROLES)}): (.*)", text, re.M):
        names, _, reason = re.sub(r" \([\d, ]*\)", "", rest).partition(": ")
        assert bool(reason) == (role == "Left out")
        for name in names.split(", "):
            assert name not in ledger
            ledger[name] = reason or role
    return yaml.safe_load(text), ledger


def frames_with(config):
    return read_all(Path(config["source"]["contact"]), config["source"]["layout"])


def with_role(ledger, role):
    return {name for name in ledger if ledger[name] == role}


def listed_by_h5py(paths):
    names = set()

    def visit(name, node):
        names.update([name] if isinstance(node, h5py.Dataset) else [])
        numbers = (key for key, value in node.attrs.items() if not isinstance(value, str))
        names.update(f"{name}/{key}".lstrip("/") for key in numbers)

    for path in paths:
        with h5py.File(path) as file:
            visit("", file)
            file.visititems(visit)
    return names


def test_hdf5_files_with_many_and_late_arrays(tmp_path):
    for i, u in enumerate(U):
        arrays = {"u": u, "other/u": -u, "depth": U[0], "x": np.arange(28.0), "energy": u.sum()}
        arrays |= {"title": "heat", **{f"probes/{'p' * n}": u[0, :3] for n in range(1, 60)}}
        arrays |= {"late": u} if i == 7 else {}
        write_hdf5(tmp_path / f"out_{i}.h5", arrays, {"time": TIMES[i], "nu": 0.1, "u/gain": 2})
    config, ledger = generate(tmp_path)
    assert ledger.keys() == listed_by_h5py(tmp_path.iterdir())
    assert with_role(ledger, BOTH) == {"u", "other/u"}
    assert len(config["transforms"]["chain"][1]["records"]) == 2
    assert with_role(ledger, "Inputs") == {"depth"}
    assert with_role(ledger, "Coordinates") == {"x", "time"}
    reasons = {"nu": "the same", "energy": "changes", "late": "not in the", "title": "not an array"}
    assert all(ledger[name].startswith(reason) for name, reason in reasons.items())


def test_adios2_steps(tmp_path):
    steps = [{"u": u, "step": i, "probe": [u[0], u[1]]} for i, u in enumerate(U)]
    steps[9]["checkpoint"] = U[9]
    path = write_bp(tmp_path / "out.bp", steps, {"alpha": 0.1})
    with adios2.FileReader(str(path)) as file:
        listed = {*file.available_variables(), *file.available_attributes()}
    assert generate(path)[1].keys() == listed


def test_openpmd_fields_and_their_parameters(tmp_path):
    with billow.Writer(tmp_path / "out.bp5", parameters={"nu": 0.1}) as writer:
        for i, u in enumerate(U):
            fields = {"u": u, "probe": u[0, :5]} | ({} if i % 4 else {"rare": -u})
            writer.write(i, fields, parameters={"drive": i % 3})
    assert generate(tmp_path / "out.bp5")[1]["drive"].startswith("may be a result")
    ledger = generate(tmp_path / "out.bp5", prescribed=["drive"])[1]
    assert (ledger["u"], ledger["drive"]) == (BOTH, "Parameters")
    assert (ledger["probe"], ledger["rare"]) == ("not on the grid of u", "in only 3 of 12 outputs")
    assert ledger["nu"].startswith("the same")


@pytest.mark.parametrize("form", ["files", "groups"])
def test_numbers_that_differ_between_simulations_are_parameters(tmp_path, form):
    arrays, numbers = {}, {}
    for i in range(5):
        group = f"run_{i}/" if form == "groups" else ""
        own = {"u": U + i, "t": TIMES, "params": [i, -2.0 * i], "length": 1.5 + (i == 4)}
        arrays |= {group + name: values for name, values in own.items()}
        own = {"T": 300 + i, "n_e": 1e20 * i, "u/Re": 10 * i, "u/max": i, "seed": i, "nx": 28}
        numbers |= {group + name: value for name, value in own.items()}
        write_hdf5(tmp_path / ("all.h5" if group else f"case_{i}.h5"), arrays, numbers)
    config, ledger = generate(tmp_path, prescribed=["T", "n_e", "Re", "length"])
    expected = {"T": 304, "n_e": 4e20, "Re": 40, "length": 2.5, "params_0": 4, "params_1": -8}
    assert frames_with(config)[-1].parameters == expected
    assert config["transforms"]["chain"][-1]["names"] == sorted(expected)
    listed = {re.sub(r"run_\d", "run_N", name) for name in listed_by_h5py(tmp_path.iterdir())}
    assert {name.partition("[")[0] for name in ledger} == listed


def test_a_row_for_each_trajectory(tmp_path):
    table = np.arange(6.0).reshape(3, 2)
    arrays = {"u": [U, U + 1, U + 2], "t": TIMES, "parameters": table, "offset": [0.1, 0.2, 0.3]}
    path = write_hdf5(tmp_path / "all.h5", arrays | {"nu": table[:, :1], "seed": [7, 8, 9]})
    config, _ = generate(path, "trajectory", "time", "y", "x")
    expected = {"parameters_0": 4, "parameters_1": 5, "nu": 4, "offset": 0.3}
    assert frames_with(config)[-1].parameters == expected


def test_vtk_simulations_with_field_data(tmp_path):
    for run in range(3):
        outputs = {time: [vtk_files.plane(time)] for time in range(8)}
        for time, (mesh,) in outputs.items():
            mesh.cell_data["quality"], mesh.point_data["rank"] = np.ones(12), np.zeros(20)
            mesh.field_data.update({"Re": [run], "energy": [time + run], "solver": ["mine"]})
        (tmp_path / f"run{run}").mkdir()
        vtk_files.write_pvd(tmp_path / f"run{run}", outputs)
    ledger = generate(tmp_path / "run*/out.pvd", prescribed=["Re"])[1]
    stored = {name.partition("/")[2] for name in ledger if "_data/" in name}
    assert stored == {*pyvista.read(tmp_path / "run0/out_0_0.vtu").array_names}
    assert with_role(ledger, "Parameters") == {"field_data/Re"}
    assert ledger["field_data/energy"].startswith("changes during")


def test_an_array_named_input_is_not_the_target_of_a_design(tmp_path):
    for i, u in enumerate(U[:4]):
        grid = pyvista.ImageData(dimensions=(28, 20, 1))
        grid["input"], grid["p"] = u.ravel(), -u.ravel()
        grid.save(tmp_path / f"design{i}.vti")
    ledger = generate(tmp_path / "*.vti", "trajectory")[1]
    assert (ledger["point_data/input"], ledger["point_data/p"]) == ("Inputs", "Targets")


def test_the_starter_config_refers_to_init_for_another_source(tmp_path):
    with billow.Writer(tmp_path / "out.bp5") as writer:
        writer.write(0, {"u": U[0]})
    config = yaml.safe_load(TEMPLATE) | {"source": {"contact": str(tmp_path / "out.bp5")}}
    with pytest.raises(billow.ConfigError, match="billow init --from"):
        billow.check(config)


def test_the_fluxes_of_openfoam_are_named(tmp_path):
    vtk_files.write_case(tmp_path)
    for time in range(8):
        vtk_files.write_time(tmp_path, time)
        vtk_files._write(tmp_path / f"{time}/phi", "surfaceScalarField", "")
    ledger = generate(tmp_path)[1]
    assert (ledger["cell_data/U"], ledger["phi"]) == (BOTH, "not a field on the cells or points")


@pytest.mark.parametrize("order", [("Wall", "Flow", "Global"), ("Global", "Flow", "Wall")])
def test_all_bases_of_cgns_files(tmp_path, order):
    for i in range(8):
        points = np.array([[0, 0], [2, 0], [2, 1 + i], [0, 1.0]])
        mach = (1 + i) * points.sum(axis=1)
        flow = {"Nodes": solution(mach=mach), "Faces": solution("FaceCenter", flux=np.ones(5))}
        bases = {
            "Wall": mesh_base(points[:3], [[0, 1], [1, 2]], Nodes=solution(mach=-mach[:3])),
            "Flow": mesh_base(points, [[0, 1, 2], [0, 2, 3]], **flow),
            "Global": numbers_base(inflow=1.0 + i, drag=0.1 * i, gamma=1.4, curve=np.ones(3)),
        }
        last = write_cgns(tmp_path / f"design{i}.cgns", **{name: bases[name] for name in order})
    config, ledger = generate(tmp_path / "design*.cgns", "trajectory", prescribed=["inflow"])
    frame = frames_with(config)[-1]
    np.testing.assert_equal(frame.arrays["mesh/mach"], mach)
    assert frame.parameters["inflow"] == 8
    assert with_role(ledger, "Parameters") == {"field_data/Global/inflow"}
    assert len(with_role(ledger, "in another base than Flow")) == 1
    assert {"flux", "drag", "gamma", "curve"} < {name.rpartition("/")[2] for name in ledger}

    run = billow.run(config, "limits.max_steps=2", out=tmp_path / "run", inline=True)
    assert command("infer", run.folder, "--on", last, "--out", tmp_path / "new.pvd") == 0
    written = pyvista.read(tmp_path / "new.pvd")[0]
    assert written.n_cells == 2
    expected = billow.load_model(run).predict(last)["target"][0, 0]
    np.testing.assert_allclose(written["mach"], expected, rtol=1e-4)


@pytest.mark.parametrize("humid", [(850, 700), (850, 500, 300)])
def test_every_grib_message_becomes_one_channel(tmp_path, humid):
    import eccodes

    levels = {"t": (850, 700, 500, 300), "r": humid}
    kinds = [
        {"typeOfLevel": "isobaricInhPa", "shortName": name, "level": level}
        for name in levels
        for level in levels[name]
    ]
    kinds += [{"shortName": "t"}, {"parameterNumber": 240}, {"parameterNumber": 241}]
    values = np.random.default_rng(0).random((8, len(kinds), 6, 8))
    messages = [(values[n, i], k | {"step": n}) for n in range(8) for i, k in enumerate(kinds)]
    path = write_grib(tmp_path / "forecast.grib2", messages)
    config, ledger = generate(path)
    assert len(with_role(ledger, BOTH)) == 5
    with eccodes.FileReader(path) as file:
        means = [message["average"] for message in file if message["step"] == 7]
    channels = frames_with(config)[-1].arrays.values()
    assert sorted(channel.mean() for channel in channels) == pytest.approx(sorted(means), abs=1e-5)


# ---------------------------------------------------------------- particles

IS_BEAM = np.arange(600) < 300
WEIGHTS = np.where(IS_BEAM, 0.01, 0.99)
CODES = {  # the names of the momenta, and the weights
    "Smilei": (("px", "py", "pz"), {"weight": WEIGHTS}),
    "WarpX": (("ux", "uy", "uz"), {"w": WEIGHTS}),
    "OSIRIS": (("p1", "p2", "p3"), {"q": -WEIGHTS}),
    "Tristan": (("u", "v", "w"), {"wei": WEIGHTS}),
}


def write_beam(folder, momenta, others, form="openPMD"):
    """Half of the macro-particles have the momentum 1 along the first axis."""
    rng = np.random.default_rng(0)
    outputs = [{name: rng.normal(0, 0.01, 600) for name in ("x", *momenta)} for _ in range(6)]
    for records in outputs:
        records[momenta[0]] += IS_BEAM
        records |= others
    if form == "openPMD":
        with billow.Writer(folder / "beam.bp5") as writer:
            for step, records in enumerate(outputs):
                writer.write(step, particles={"e": records})
        return folder / "beam.bp5"
    for step, records in enumerate(outputs):
        write_hdf5(folder / f"beam_{step}.h5", records | {"y": rng.random(600)}, {"time": step})
    return folder / "beam_%T.h5"


def mean_of_samples(config, folder, *overrides):
    short = "replay.batches_per_sample=1"
    run = billow.run(config, short, *overrides, out=folder / "run", inline=True)
    return billow.load_model(run).examples["particles"].mean(axis=(0, 1))


@pytest.mark.parametrize("form", ["openPMD", "HDF5"])
@pytest.mark.parametrize("code", CODES)
def test_the_usual_names_of_weights_and_momenta(tmp_path, code, form):
    momenta, weights = CODES[code]
    config, ledger = generate(write_beam(tmp_path, momenta, weights, form))
    assert {name.removeprefix("e/") for name in with_role(ledger, "Weights")} == weights.keys()
    columns = config["transforms"]["chain"][1]["records"]
    assert {*momenta} < {*columns}
    mean = mean_of_samples(config, tmp_path)[columns.index(momenta[0])]
    assert mean == pytest.approx(np.average(IS_BEAM, weights=WEIGHTS), abs=0.005)


@pytest.mark.parametrize(("name", "setting"), [("weight", {}), ("share", {"weights": "share"})])
def test_a_config_names_them_also_for_partial_reads(tmp_path, name, setting):
    config, _ = generate(write_beam(tmp_path, "abc", {name: WEIGHTS}))
    config["transforms"] = {
        "chain": [
            {"use": "transforms.subsample:Subsample", "particles": 256, "ranges": 1, **setting},
            {"use": "transforms.phase_space:PhaseSpace", "change": "never", "momentum": [*"abc"]},
        ]
    }
    mean = mean_of_samples(config, tmp_path, "learners.model.features=3")
    assert mean == pytest.approx([0.01, 0, 0], abs=0.005)


def test_a_run_warns_of_weights_that_its_config_ignores(tmp_path, caplog):
    config, _ = generate(write_beam(tmp_path, ("px", "py"), {"wgt": WEIGHTS}))
    del config["transforms"]["chain"][0]["weights"]
    mean_of_samples(config, tmp_path)
    assert "set `weights: wgt`" in caplog.text


def test_signed_weights_become_a_column(tmp_path):
    config, ledger = generate(write_beam(tmp_path, ("px", "py"), {"w": WEIGHTS - 0.5}))
    assert (config["transforms"]["chain"][0]["by"], ledger["e/w"]) == ("uniform", BOTH)
