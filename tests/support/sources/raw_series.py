"""Made series written with bare ADIOS2, in ways that openPMD-api does not write and others do."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from hypothesis import strategies as st

from tests.support.sources.generated_series import Made
from workflow.streams.adios.engine import bindings

DEFAULTS = {"unitSI": 1.0, "timeOffset": 0.0, "macroWeighted": 0, "weightingPower": 0.0}
GROUPS = "__openPMD_groups"


@dataclass(frozen=True, kw_only=True)
class Habits:
    """What a code may do in its own way."""

    number: str = "f8"  # type of attributes that are a number, where it can hold it
    frugal: bool = False  # leave out what has its default value
    steps: bool = True  # False: all iterations in one step, as old files have them
    groups: bool = True  # a table of the groups that this step has
    snapshot: str = "attribute"  # where the number of a variable-based iteration is
    halves: bool = False  # each rank puts its particles in two chunks
    backwards: bool = False  # the last rank is the first to write
    others: bool = False  # variables that are no openPMD records


def habits(made: Made) -> st.SearchStrategy[Habits]:
    """Habits that leave no doubt of what a series means."""
    varies = made.encoding == "variable_based"
    # without patches, only chunks say whose particles they are
    told = made.patches == "right"
    # without a table of groups, attributes of what is gone stay to be seen
    always = all((n, k) in made.counts for n in made.iterations for _, k in made.counts)
    return st.builds(
        Habits,
        number=st.sampled_from(["f8", "f4", "i4", "u8"]),
        frugal=st.booleans(),
        steps=st.booleans() if made.encoding == "group_based" else st.just(True),
        groups=st.booleans() if made.solid and (always or not varies) else st.just(True),
        snapshot=st.sampled_from(["attribute", "variable", "iteration"]),
        halves=st.booleans() if told else st.just(False),
        backwards=st.booleans() if told else st.just(False),
        others=st.booleans(),
    )


def write_by_adios2(made: Made, path: Path, ways: Habits, *, engine: str = "BP5") -> None:
    """`path` has %T in it if every iteration is a file."""
    if made.encoding != "file_based":
        _write(made, path, ways, list(made.iterations), engine)
    else:
        for number in made.iterations:
            file = path.with_name(path.name.replace("%T", str(number)))
            _write(made, file, ways, [number], engine)


def _write(made: Made, path: Path, ways: Habits, numbers: list[int], engine: str) -> None:
    adios = bindings.ADIOS()
    io = adios.DeclareIO("writer")
    io.SetEngine(engine)
    opened = io.Open(str(path), bindings.Mode.Write)
    for step, number in enumerate(numbers):
        if ways.steps or step == 0:
            opened.BeginStep()
        said, arrays = _iteration(made, ways, number, step * ways.steps)
        for name, value in said.items():
            if io.InquireAttribute(name):
                io.RemoveAttribute(name)
            io.DefineAttribute(name, value)
        alive = []
        for name, (shape, dtype, blocks) in arrays.items():
            variable = io.InquireVariable(name)
            if not variable:
                empty = [0] * len(shape)
                variable = io.DefineVariable(name, np.zeros(0, dtype), shape, empty, shape)
            variable.SetShape(shape)
            for start, block in blocks:
                alive.append(np.ascontiguousarray(block))
                variable.SetSelection((list(start), list(block.shape)))
                opened.Put(variable, alive[-1].ctypes.data, bindings.Mode.Deferred)
        if ways.others:
            own = io.InquireVariable("/own/time") or io.DefineVariable("/own/time", np.zeros(1))
            opened.Put(own, np.array([float(number)]), bindings.Mode.Sync)
        if ways.steps or number == numbers[-1]:
            opened.EndStep()
    opened.Close()


def fits(value, kind):
    """Whether a type can hold a number."""
    with np.errstate(all="ignore"):
        return float(np.array([value]).astype(kind)[0]) == value


def _iteration(made, ways, number, step):
    """Attributes, and variables as (shape, type, blocks)."""
    told, base = made.iterations[number], "/data/"
    if made.encoding != "variable_based":
        base += f"{number}/"
    meshes, species = (folder + "/" for folder in made.folders)

    def one(value):
        return np.array([value], ways.number if fits(value, ways.number) else "f8")

    varies = {"variable_based": "variableBased", "group_based": "groupBased"}
    said = {
        "/openPMD": "1.1.0",
        "/openPMDextension": np.array([0], np.uint32),
        "/basePath": "/data/%T/",
        "/iterationEncoding": varies.get(made.encoding, "fileBased"),
        "/iterationFormat": "/data/%T/",
        "/meshesPath": meshes,
        "/particlesPath": species,
        # an attribute that changes must keep its type: ADIOS2 reads no further than that
        f"{base}time": np.array([number], "f8"),
        f"{base}dt": np.array([told.dt_s / (1.0 if told.dt_s >= 0.5 else 1.79e-16)]),
        f"{base}timeUnitSI": np.array([1.0 if told.dt_s >= 0.5 else 1.79e-16]),
    }
    arrays = {}
    if made.encoding == "variable_based":
        if ways.snapshot == "variable":
            arrays["/data/snapshot"] = ([1], "u8", [((0,), np.array([number], "u8"))])
        else:
            name = "snapshot" if ways.snapshot == "attribute" else ways.snapshot
            said[f"/data/{name}"] = np.array([number], "u8")
    for name, c in told.components.items():
        path = base + (species if c.mesh is None else meshes)
        record = path + ("/".join(name.split("/")[:2]) if c.mesh is None else name.split("/")[0])
        units = {
            f"{path}{name}/unitSI": c.si,
            f"{record}/timeOffset": c.time_offset,
            f"{record}/macroWeighted": float(c.macro_weighted),
            f"{record}/weightingPower": c.weighting_power,
        }
        for full, value in units.items():
            if not ways.frugal or value != DEFAULTS[full.rsplit("/")[-1]]:
                said[full] = one(value)
        said[f"{record}/unitDimension"] = np.array(c.dimension)
        if c.mesh is not None:
            _mesh(said, record, path + name, c.mesh, name.split("/")[0] in made.fortran)
        if name in made.constants:
            said[f"{path}{name}/value"] = np.array([made.constants[name]])
            said[f"{path}{name}/shape"] = np.array(c.array.shape, "u8")
            continue
        blocks = made.blocks(number, name)
        if ways.halves and c.mesh is None:
            blocks = [
                half
                for (s,), b in blocks
                for half in (((s,), b[: len(b) // 2]), ((s + len(b) // 2,), b[len(b) // 2 :]))
            ]
        turn = -1 if ways.backwards else 1
        arrays[path + name] = (list(c.array.shape), c.array.dtype, blocks[::turn])
    for kind in [k for n, k in made.counts if n == number and made.patches != "none"]:
        for name, column in made.patch_columns(number, kind).items():
            arrays[f"{base}{species}{kind}/particlePatches/{name}"] = (
                [len(column)],
                column.dtype,
                [((0,), column)],
            )
    if ways.groups:
        names = [name.split("/") for name in [*arrays, *said] if name.startswith(base)]
        paths = {"/".join(parts[:i]) for parts in names for i in range(2, len(parts))}
        said[f"{GROUPS}/"] = np.array([step], "u8")
        said |= {GROUPS + path: np.array([step], "u8") for path in paths}
    return said, arrays


def _mesh(said, record, component, mesh, fortran):
    turn = -1 if fortran else 1
    said |= {
        f"{record}/dataOrder": "F" if fortran else "C",
        f"{record}/geometry": "cartesian" if mesh.on_grid else "thetaMode",
        f"{record}/axisLabels": list((mesh.labels or ("r", "z"))[::turn]),
        f"{record}/gridSpacing": np.array(mesh.spacing_m[::turn]),
        f"{record}/gridGlobalOffset": np.array(mesh.first_m[::turn]),
        f"{record}/gridUnitSI": np.array([1.0]),
        f"{component}/position": np.array(mesh.position, "f4"),
    }
