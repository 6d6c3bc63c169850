"""A run holds what `init` has inferred from a sample against the whole stream."""

import json
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import xarray as xr
import yaml

import billow
from tests.integration.contract.kit import config, run, write
from workflow.commands.cli.app import main

GATED = {"use": "learners.gated_net:GatedNet", "channels": 1, "width": 1, "reach": 3}
QUICK = "replay.batches_per_sample=0.05", "validation.every=1000"
OUTPUTS = 40


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def smooth(rng, shape):
    waves = sum(np.square(k) for k in np.meshgrid(*map(np.fft.fftfreq, shape), indexing="ij"))
    u = np.fft.ifftn(np.fft.fftn(rng.normal(size=shape)) * np.exp(-300 * waves)).real
    return 2 + u / u.std()


def simulate(seed, shape=(32,), change="", onset=0, ghosts=0):
    """A field diffuses on a ring, until its behaviour changes."""
    rng = np.random.default_rng(seed)
    u = smooth(rng, shape)
    for step in range(OUTPUTS):
        has_changed = step >= onset
        mode = "edge" if has_changed and change == "repeated" else "wrap"
        yield {"u": np.pad(u, [(0, 0)] * (u.ndim - 1) + [(0, ghosts)], mode)}
        for _ in range(3):
            flux = 0.2 * (u - np.roll(u, -1, -1))  # to the right
            if has_changed and change == "periodic":
                flux[..., -1] = 0
            u = u - flux + np.roll(flux, 1, -1)
        if change == "conserved" and has_changed:
            u = u + 0.002
        if change == "pulse" and step == onset:
            u = u + 0.05


def member(seed, odd, **arguments):
    return simulate(seed, **arguments | ({} if odd else {"change": ""}))


def assuming_all(source, dimensions, ghosts=0, unroll=1):
    window = {"use": "transforms.fields:NextStep", "records": ["u"], "unroll": unroll}
    network = GATED | {"dimensions": dimensions, "periodic": True}
    repeated = [0] * (dimensions - 1) + [ghosts]
    return config(source, window, network=network, conserved=[0], repeated=repeated)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.medium
def test_a_change_at_any_output_or_in_any_member_is_a_failure_that_names_the_setting(seed):
    rng = np.random.default_rng(seed)
    change = ["", "conserved", "pulse", "periodic", "repeated"][seed % 5]
    shape = [(48,), (12, 24), (8, 8, 16)][rng.integers(3)]
    ghosts = int(rng.integers(change == "repeated", 3))
    arguments = {"shape": shape, "change": change, "ghosts": ghosts}
    arguments["onset"] = int(rng.integers(1, OUTPUTS - 10))
    source = {"producer": {"use": simulate, **arguments}}
    if odd := int(rng.integers(3)):
        members = [{"odd": int(index == odd)} for index in range(3)]
        source = {"producer": {"use": member, **arguments}, "ensemble": {"members": members}}
    settings = assuming_all(source, len(shape), ghosts, unroll=int(rng.integers(1, 4)))
    if not change:
        assert run(settings, *QUICK)["status"] == "ended"
        return
    key = {"pulse": "conserved", "periodic": "network.periodic"}.get(change, change)
    where = f" of member {odd}" if odd else r"\. "
    with pytest.raises(billow.RunFailed, match=rf"iteration \d+{where}.*learners\.model\.{key}=\["):
        run(settings, *QUICK)


def burgers(shift):
    """Godunov's scheme keeps a standing shock within one cell, here sometimes at the edge."""
    u = np.roll(np.sin(np.pi * (np.arange(64) + 0.5) / 32), 8 * shift)
    for _ in range(OUTPUTS):
        yield {"u": u}
        for _ in range(3):
            flux = np.maximum(np.maximum(u, 0) ** 2, np.minimum(np.roll(u, -1), 0) ** 2) / 2
            u = u - 0.5 * (flux - np.roll(flux, 1))


def healing(seed):
    u = np.linspace(0, 1, 64)
    for _ in range(OUTPUTS):
        yield {"u": u}
        u = u + 0.005 * (np.roll(u, 1) - 2 * u + np.roll(u, -1))


def shear_at_the_edge(seed):
    """Its thinnest layer lies across the edge."""
    y = 2 * np.pi * (np.arange(64) + 0.5) / 64
    profile = np.tanh(np.sin(y) * (5 + 3 * np.cos(y)))
    for step in range(OUTPUTS):
        yield {"u": profile * (1 + 0.01 * step)}


def settling_in_float32(seed):
    u = (300 + 0.1 * smooth(np.random.default_rng(seed), (16,))).astype(np.float32)
    for _ in range(10 * OUTPUTS):
        yield {"u": u}
        u = u + np.float32(0.3) * (np.roll(u, 1) - 2 * u + np.roll(u, -1))


def biased_in_float32(seed):
    """Its two weights add up to 1 + 2e-8, so the mean drifts by more than 0.3 % of the spread."""
    u = (300 + np.sin(np.pi * np.arange(96) / 48)).astype(np.float32)
    for step in range(0, 2000, 20):
        yield {"u": u, "step": step}
        for _ in range(20):
            u = np.float32(0.02) * u + np.float32(0.98) * np.roll(u, 1)


def restarting(seed):
    """A second initial state, with another integral, follows after a gap."""
    for start in (0, 100):
        for step, output in enumerate(simulate(start)):
            yield {"u": output["u"] + start / 100, "step": start + step}


def with_a_corrupt_output(seed):
    for step, output in enumerate(simulate(seed)):
        yield {"u": output["u"] * (1e9 if step == 20 else 1)}


@pytest.mark.parametrize(
    "solver",
    [
        healing,
        shear_at_the_edge,
        settling_in_float32,
        biased_in_float32,
        restarting,
        with_a_corrupt_output,
    ],
)
def test_true_assumptions_are_not_refused(solver):
    assert run(assuming_all({"producer": {"use": solver}}, 1), *QUICK)["status"] == "ended"


def leaking(seed, outputs, offset=0.0, leak=0.0):
    for step in range(outputs):
        wave = np.sin(2 * np.pi * (np.arange(32) / 32 - 0.03 * step))
        yield {"u": (offset + wave + leak * step).astype(np.float32)}


@pytest.mark.parametrize("offset", [0, 300])
def test_a_slow_leak_adds_up_also_across_resumes(offset):
    """The spread is 0.707, so the leak reaches 0.3 % of it in output 11."""
    source = {"producer": {"use": leaking, "outputs": 40, "offset": offset, "leak": 2e-4}}
    settings = assuming_all(source, 1)
    settings["transforms"]["prefetch"] = 1
    assert run(settings, "limits.max_steps=4")["status"] != "failed"
    with pytest.raises(billow.RunFailed, match=r"integral of channel 0") as failure:
        billow.resume("run", "limits.max_steps=null", inline=True)
    assert offset or "by 0.0022 at iteration 11." in str(failure.value)


@pytest.mark.parametrize("every", [3, 7])
@pytest.mark.parametrize("onset", [12, 13, 14])
def test_a_pulse_counts_also_beside_a_held_out_output(every, onset):
    source = {"producer": {"use": simulate, "change": "pulse", "onset": onset}}
    with pytest.raises(billow.RunFailed, match=rf"by 0.05 at iteration {onset + 1}\."):
        run(assuming_all(source, 1), QUICK[0], f"validation.every={every}")


COARSEN = {"use": "transforms.fields:Coarsen", "factor": 2}
CROP = {"use": "transforms.fields:Crop", "region": [[4, 20]]}
PATCH = {"use": "transforms.fields:Patch", "size": 16}


@pytest.mark.parametrize(
    ("stage", "change", "conserved", "complaint"),
    [
        (COARSEN, "", [0], ""),
        (COARSEN, "conserved", [0], "does not keep the integral"),
        (COARSEN, "periodic", [0], "not periodic along x"),
        (CROP, "", [], "not periodic along x"),
        (PATCH, "", [], ""),
        (PATCH, "periodic", [], "not periodic along x"),
    ],
)
def test_a_grid_that_changes_after_the_time_window_is_checked(stage, change, conserved, complaint):
    def drifting(seed):
        for step, output in enumerate(simulate(seed, (64,), change, onset=5)):
            yield {"u": np.roll(output["u"], step * (change != "periodic"))}

    settings = assuming_all({"contact": write("u.bp5", drifting(1))}, 1)
    settings["transforms"]["chain"].append(stage)
    settings["learners"]["model"]["conserved"] = conserved
    with pytest.raises(billow.RunFailed, match=complaint) if complaint else nullcontext():
        run(settings, *QUICK)


def test_a_shock_may_stand_at_the_edge_in_one_member():
    ensemble = {"parameters": {"shift": [*range(8)]}}
    source = {"producer": {"use": burgers}, "ensemble": ensemble}
    assert run(assuming_all(source, 1), *QUICK)["status"] == "ended"


def test_an_end_point_that_repeats_the_first_is_named():
    wave = ({"u": np.sin(np.linspace(0, 2 * np.pi, 65) - 0.1 * step)} for step in range(OUTPUTS))
    settings = assuming_all({"contact": write("wave.bp5", wave)}, 1)
    with pytest.raises(billow.RunFailed, match=r"learners\.model\.repeated=\[1\]"):
        run(settings, *QUICK, "learners.model.conserved=[]")


@pytest.mark.parametrize(
    "inline",
    [pytest.param(True, marks=pytest.mark.medium), pytest.param(False, marks=pytest.mark.slow)],
)
def test_a_heated_grid_fails_and_then_resumes_without_the_constraint(request, inline):
    if not inline:
        request.getfixturevalue("ray_session")
    outputs = simulate(1, (200, 200), "conserved", onset=20)
    settings = assuming_all({"contact": write("heated.bp5", outputs)}, 2)
    settings["replay"]["augment"] = [{"use": "transforms.fields:Patch", "size": 16}]
    with pytest.raises(billow.RunFailed, match=r"resume with learners\.model\.conserved=\[\]"):
        billow.run(settings, out="run", inline=inline)
    with pytest.raises(billow.RunFailed, match="does not keep the integral"):
        billow.resume("run", inline=inline)
    summary = billow.resume("run", "learners.model.conserved=[]", inline=inline).summary
    assert (summary["status"], summary["ledger_closed"]) == ("ended", True)
    assert summary["frames_lost"] == 0


def autumn(path, outputs, onset, members=1):
    t, y, x = np.ogrid[:outputs, :8, :16]
    air = np.sin(np.pi * (x - t) / 8) * np.cos(0.3 * y)
    snow = np.cumsum((t > onset) * (air < 0) * 0.1, axis=0)
    axes = ("member", "time", "y", "x")
    fields = {"air": np.stack([air] * members), "snow": np.stack([0 * snow] * members)}
    fields["snow"][-1] = snow
    data = xr.Dataset({name: (axes, a) for name, a in fields.items()}, {"time": t.ravel()})
    (data.squeeze("member") if members == 1 else data).to_netcdf(path)
    return path


def initialised(capsys, path):
    assert main(["init", "--from", path]) == 0
    return yaml.safe_load(capsys.readouterr().out)


@pytest.mark.medium
@pytest.mark.parametrize(("outputs", "onset", "members"), [(100, 70, 1), (12, 3, 5)])
def test_init_predicts_a_field_that_changes_late_or_in_one_member(capsys, outputs, onset, members):
    settings = initialised(capsys, autumn("all.nc", outputs, onset, members))
    assert '"records": ["air", "snow"]' in json.dumps(settings["transforms"]["chain"])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "attributes", "periodic"),
    [
        ("lat", {}, [False, True]),
        ("j", {"units": "degrees_north"}, [False, True]),
        ("y", {}, True),
    ],
)
@pytest.mark.parametrize("has_poles", [False, True])
def test_a_latitude_is_not_periodic_if_its_ends_are_alike(
    capsys, name, attributes, periodic, has_poles
):
    latitudes = np.linspace(-90, 90, 37) if has_poles else np.arange(-87.5, 90, 5)
    t, y, x = np.ix_(np.arange(12), np.radians(latitudes), np.arange(32) * np.pi / 16)
    u = np.sin(2 * y + 0.7 + 0.2 * t) + np.cos(y) ** 2 * np.sin(x - 0.3 * t + 2 * y)
    places = {name: (name, latitudes, attributes), "time": t.ravel()}
    xr.Dataset({"u": (("time", name, "x"), u)}, places).to_netcdf("globe.nc")
    assert main(["init", "--from", "globe.nc", "--axes", "time,y,x"]) == 0
    model = yaml.safe_load(capsys.readouterr().out)["learners"]["model"]
    assert model["network"]["periodic"] == periodic
    assert ("repeated" in model) == (has_poles and periodic is True)


@pytest.mark.medium
@pytest.mark.parametrize(("leak", "conserved"), [(0, [0]), (1e-5, None)])
def test_init_declares_no_integral_that_the_run_would_refuse(capsys, leak, conserved):
    settings = initialised(capsys, write("leak.bp5", leaking(0, 300, 1, leak)))
    assert settings["learners"]["model"].get("conserved") == conserved


@pytest.mark.medium
def test_a_static_field_that_changes_after_the_sample_is_a_failure(capsys):
    settings = initialised(capsys, autumn("sample.nc", 12, onset=30))
    settings["source"]["contact"] = str(Path(autumn("all.nc", 60, onset=30)))
    with pytest.raises(billow.RunFailed, match="'snow' is declared static, but has changed"):
        run(settings, "limits={}", "learners.cooldown=false", "replay.batches_per_sample=0.1")
