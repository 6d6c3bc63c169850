"""A model from a coarse to a fine field takes data that has only the coarse one."""

import numpy as np
import openpmd_api
import pytest

import billow
from tests.integration.test_layouts import command

pytestmark = pytest.mark.slow


def outputs(names, cells):
    for step in range(10):
        fine = np.sin(0.1 * np.arange(4 * cells**2) + step).reshape(2 * cells, -1)
        yield step, {name: fine if name == "fine" else fine[::2, ::2].copy() for name in names}


def with_writer(path, names, cells=4):
    with billow.Writer(path) as writer:
        for step, fields in outputs(names, cells):
            writer.write(step, fields)
    return path


def with_openpmd(path, names, cells=4):
    series = openpmd_api.Series(str(path), openpmd_api.Access.create)
    for step, fields in outputs(names, cells):
        iteration = series.write_iterations()[step]
        iteration.time = float(step)
        for name, values in fields.items():
            mesh = iteration.meshes[name]
            mesh.axis_labels, mesh.grid_global_offset = ["y", "x"], [0.0, 0.0]
            mesh.grid_spacing = [cells / len(values)] * 2  # a larger grid has the same cells
            mesh.reset_dataset(openpmd_api.Dataset(values.dtype, values.shape))
            mesh.store_chunk(values)
        iteration.close()
    series.close()
    return path


@pytest.mark.parametrize("write", [with_writer, with_openpmd])
def test_only_another_coarse_grid_gets_a_warning(tmp_path, capsys, caplog, write):
    network = {"use": "torch.nn:ConvTranspose2d", "in_channels": 1, "out_channels": 1}
    network |= {"kernel_size": 2, "stride": 2}
    chain = [
        {"use": "transforms.fields:Channels", "records": [record], "name": name}
        for record, name in (("coarse", "input"), ("fine", "target"))
    ]
    config = {
        "source": {"contact": str(write(tmp_path / "both.bp", ["coarse", "fine"]))},
        "transforms": {"chain": chain},
        "learners": {
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
        },
    }
    run = billow.run(config, "replay.batch_size=2", out=tmp_path / "run", inline=True)
    for cells in (4, 8):
        coarse = write(tmp_path / f"coarse{cells}.bp", ["coarse"], cells)
        assert command("infer", run.folder, "--on", coarse, "--out", tmp_path / f"{cells}.bp5") == 0
        said = caplog.text + capsys.readouterr().err
        assert ("he grid" in said) == (cells == 8), said
