"""A real WarpX writes files, then streams the same simulation into a run on Ray."""

import os
import shutil
import subprocess
from pathlib import Path

import numpy as np
import openpmd_api as io
import pytest

import billow
from tests.support.command_line import started
from tests.support.sources.foreign_series import LIGHT, MASS
from tests.support.sources.recordings import read_frames
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.driver.launch import load_plan
from workflow.ingest import chain as chains

WARPX = os.environ.get("BILLOW_WARPX") or shutil.which("warpx.2d")
DECK = Path(billow.__file__).parents[1] / "examples/warpx/inputs"
ENVIRONMENT = os.environ | {"OMP_NUM_THREADS": "1"}  # threads would sum currents in any order

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not WARPX, reason="needs warpx.2d")]


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    """The generated config, beside the files that it was generated from."""
    folder = tmp_path_factory.mktemp("warpx")
    subprocess.run([WARPX, DECK], cwd=folder, env=ENVIRONMENT, check=True)
    (folder / "mine.yaml").write_text(suggest_config(take_inventory(folder / "diags/files")))
    return folder / "mine.yaml"


def test_samples_have_the_weighted_mean_momentum(config):
    files = config.parent / "diags/files"
    series = io.Series(str(files / "openpmd_%T.bp5"), io.Access.read_only)
    electrons = series.iterations[55].particles["electrons"]
    momentum, weights = electrons["momentum"]["z"].load_chunk(), electrons["weighting"].load_chunk()
    series.close()
    u_z = momentum / (MASS * LIGHT)
    expected = np.average(u_z, weights=weights)
    assert abs(expected - u_z.mean()) > 0.2

    chain = load_plan(config).chain
    frames = [frame for frame in read_frames([files], chain) if frame.iteration == 55]
    samples = [chains.run(chain, frame, seed=1).arrays["particles"] for frame in frames]
    assert len(samples) == 4
    assert np.mean(samples, axis=(0, 1))[2] == pytest.approx(expected, abs=0.02)  # 5 sigma


def test_the_live_stream_trains_the_same_weights_as_the_files(config, tmp_path, ray_session):
    short = "replay.batches_per_sample=1"
    from_files = billow.run(config, short, out=tmp_path / "files", inline=True).summary
    options = {"command": [WARPX], "cwd": tmp_path, "env": ENVIRONMENT}
    with started(tmp_path, DECK, "diagnostics.diags_names=stream", **options) as warpx:
        contact = f"source.contact={tmp_path}/diags/stream/openpmd.sst"
        fixed = "replay.stall_budget=null"
        live = billow.run(config, short, fixed, contact, out=tmp_path / "live").summary
        assert warpx.wait(60) == 0, warpx.output()
    assert (live["iterations"], live["frames_seen"], live["frames_lost"]) == (12, 48, 0)
    assert live["weights_digest"] == from_files["weights_digest"]
    assert live["loss_last"] < live["loss_first"]
