"""The config of `init` describes the study, and not the accidents of its sample."""

import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import yaml
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import billow
from workflow.commands.cli.app import main
from workflow.commands.suggestion.inventory import take_inventory
from workflow.commands.suggestion.suggest import suggest_config
from workflow.config.ensemble import EnsembleConfig

CELLS = 24
SOLVER = """
import numpy as np
print("a banner")

def simulate({arguments}):
    x = np.arange(24) * 2 * np.pi / 24
    phases = np.random.default_rng(locals().get("seed", 0)).uniform(0, 6, 3)
    for t in range({outputs}):
        print(t)
        {check}
        yield {{"u": sum(np.sin((k + 1) * (x - 0.2 * {speed} * t) + phases[k]) for k in range(3))}}
"""
QUICK = "limits.max_steps=3", "learners.model.network.width=2"


def text_for(folder, *, outputs, first=0, every=1, dt=None, before=0, after=0):
    x = 2 * np.pi * np.arange(-before, CELLS + after) / CELLS
    with billow.Writer(folder / "sample.bp5") as writer:
        for t in range(outputs):
            u = 2 + sum(np.sin(k * (x - 0.2 * t) + k * k) / k for k in (1, 2, 3))
            time = {} if dt is None else {"time": dt * t}
            writer.write(first + every * t, {"u": u}, **time)
    return suggest_config(take_inventory(folder / "sample.bp5"))


def settings_of(text):
    config = yaml.safe_load(text)
    del config["source"]
    return config


@pytest.fixture(scope="module")
def usual(tmp_path_factory):
    return settings_of(text_for(tmp_path_factory.mktemp("usual"), outputs=60))


@pytest.mark.medium
@settings(max_examples=12, deadline=None, derandomize=True, phases=[Phase.generate])
@given(
    outputs=st.integers(8, 70),
    first=st.sampled_from([0, 1, 5000]),
    every=st.sampled_from([1, 10, 250]),
    dt=st.sampled_from([None, 0.1]),
    ends=st.sampled_from([(0, 0), (0, 1), (1, 1), (2, 2), (1, 2)]),
)
def test_length_numbering_and_copies_change_no_other_setting(
    tmp_path_factory, usual, outputs, first, every, dt, ends
):
    sample = {"outputs": outputs, "first": first, "every": every, "dt": dt}
    text = text_for(tmp_path_factory.mktemp("one"), **sample, before=ends[0], after=ends[1])
    config = settings_of(text)
    assert config["learners"]["model"].pop("repeated", [0]) == [sum(ends)]
    assert config["transforms"]["chain"][1].pop("interval_s", None) == dt
    if config["validation"].pop("every", None):
        assert outputs < 25
        assert "`every` suits this short sample" in text
    if outputs < 16 and config != usual:  # too few for a window of validation and two of training
        assert re.search("sample has lowered|sample; 8|outputs of this sample", text)
        config["transforms"], config["replay"] = usual["transforms"], usual["replay"]
    assert config == usual


def test_every_setting_that_is_no_standard_term_has_a_comment(tmp_path):
    text = text_for(tmp_path, outputs=40, after=1)
    standard = {"name", "seed", "use", "batch_size", "count", "loss", "network"}
    for line in text.splitlines():
        if setting := re.fullmatch(r"\s*(\w+): [^#]+", line):
            assert setting[1] in standard
    assert "# unroll: " in text
    assert not re.search("rankTable|snapshot|timeUnitSI|leaves out", text)


@pytest.fixture
def init(capsys, monkeypatch, tmp_path):
    def run(arguments, *, outputs=12, speed="1", check="pass"):
        code = SOLVER.format(arguments=arguments, outputs=outputs, speed=speed, check=check)
        Path("own_solver.py").write_text(code)
        exit_code = main(["init", "--from", "own_solver:simulate"])
        out, err = capsys.readouterr()
        return yaml.safe_load(out) if exit_code == 0 else " ".join(err.split())

    monkeypatch.syspath_prepend(tmp_path)
    yield run
    sys.modules.pop("own_solver", None)


@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_generator_gives_a_parameter_study_that_runs_unedited(init, inline):
    config = init("seed, speed=2.0, drag: float = -4, dt=0.1, cells=24, bias=0.0", speed="speed")
    ranges = {"speed": {"min": 1.5, "max": 2.5}, "drag": {"min": -5, "max": -3}}
    assert config["source"]["ensemble"]["parameters"] == ranges
    assert config["learners"]["model"]["network"]["extra_channels"] == 2
    if inline:
        billow.run(config, *QUICK, out="run", inline=True)
    else:  # with a Ray of its own, as the session's has started in another folder
        Path("study.yaml").write_text(yaml.safe_dump(config))
        words = "run", "study.yaml", *QUICK, "--out", "run"
        subprocess.run([sys.executable, "-m", "billow", *words], check=True)
    run = billow.load_run("run")
    assert run.summary["training_steps"] == 3
    model, state = billow.load_model(run), np.sin(np.arange(24, dtype="f4"))[None, None]
    slow, fast = (model.rollout(state, 1, parameters={"speed": s, "drag": -4}) for s in (1.5, 2.5))
    assert not np.array_equal(slow, fast)


@pytest.mark.parametrize(
    ("arguments", "options", "ensemble"),
    [
        ("", {"outputs": 10**9}, None),
        ("seed", {}, {"members": 24}),
        ("seed, c", {"speed": "c"}, {"c": {"min": 0.75, "max": 1.25}}),
        ("c", {"check": "assert c < 0.5"}, {"c": {"min": 0.075, "max": 0.125}}),
        ("c=1.0", {"speed": "(1 if c < 1.1 else np.nan)"}, {"c": {"min": 0.95, "max": 1.05}}),
        ("c=1.0", {"check": "assert c == 1"}, None),
    ],
    ids=["endless", "only a seed", "no default", "a smaller guess", "unstable", "rigid"],
)
@pytest.mark.medium
def test_other_generators_give_a_config_that_runs(init, arguments, options, ensemble):
    config = init(arguments, **options)
    found = config["source"].get("ensemble")
    assert (found and found.get("parameters", found)) == ensemble
    assert billow.run(config, *QUICK, out="run", inline=True).summary["training_steps"] == 3


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ("cells: int", {}, "give the argument 'cells' of 'own_solver:simulate' a default"),
        ("c=1.0", {"check": "1 / 0"}, "'own_solver:simulate' failed: .*ZeroDivisionError"),
        ("c=1.0", {"outputs": 1}, "own_solver:simulate"),
    ],
)
def test_a_generator_that_cannot_be_tried_is_refused(init, arguments, options, message):
    assert re.search(message, init(arguments, **options))


@pytest.mark.medium
def test_only_the_config_is_printed_whatever_the_solver_is_written_in():
    calls = (
        "import atexit, ctypes, os",
        "ctypes.CDLL(None).puts(b'from C')",
        "os.system('echo from a program')",
        "atexit.register(print, 'at the end')",
    )
    code = SOLVER.format(arguments="", outputs=12, speed="1", check="; ".join(calls))
    Path("own_solver.py").write_text(code)
    command = sys.executable, "-m", "billow", "init", "--from", "own_solver:simulate"
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert yaml.safe_load(result.stdout)["source"]["producer"]["use"] == "own_solver:simulate"
    for text in ("from C", "from a program", "at the end"):
        assert text in result.stderr
        assert text not in result.stdout


@pytest.mark.parametrize("setting", ["period=10", "interval_s=0.5"])
def test_another_interval_is_named_by_the_check_and_by_the_run(init, setting):
    config, override = init("seed"), f"transforms.chain.1.{setting}"
    cause = f"NextStep has {setting.replace('=', ': ')}, but the outputs are 1 s or 1 iteration"
    with pytest.raises(billow.ConfigError, match=f"No output .* training sample.*{cause}"):
        billow.check(config, override)
    with pytest.raises(billow.RunFailed, match=cause):
        billow.run(config, override, "source.ensemble.members=3", out="run", inline=True)


@pytest.mark.parametrize("cell", ["", "n/a", "\N{MINUS SIGN}0.3", "nan"])
def test_a_bad_cell_of_a_design_is_named(init, cell):
    config = init("speed=1.0", speed="float(speed)")
    members = [{"speed": value} for value in ("0.1", "0.2", cell, "0.4")]
    config["source"]["ensemble"] = {"members": members}
    with pytest.raises(billow.ConfigError, match=re.escape(f"member 2 has speed: {cell!r}")):
        billow.check(config)


def test_a_comma_in_a_design_is_named(init, caplog):
    config = init("speed=1.0", speed="float(str(speed).replace(',', '')) / 1000")
    config["source"]["ensemble"] = {"members": [{"speed": v} for v in ("900", "950", "1,200")]}
    with pytest.raises(billow.ConfigError, match="'1,200' has a comma"):
        billow.check(config)
    config["source"]["ensemble"] = {"members": [{"speed": v} for v in ("1,100", "1,200")]}
    chain = config["transforms"]["chain"]
    chain[:] = [stage for stage in chain if not stage["use"].endswith("Parameters")]
    billow.check(config, "learners.model.network.extra_channels=0")
    assert "'1,100' has a comma" in caplog.text


@pytest.mark.parametrize("header", [" speed", "speed ", "\N{BYTE ORDER MARK}speed"])
def test_the_header_of_a_design_may_be_padded(header):
    ensemble = EnsembleConfig(members=[{header: "0.1"}, {header: "0.2"}])
    assert ensemble.members == [{"speed": "0.1"}, {"speed": "0.2"}]


@pytest.mark.parametrize(
    ("member", "cause"),
    [
        ({"speed [m/s]": "1"}, "must consist of letters"),
        ({"speed": None}, "must be a finite number or text"),
        ({"speed": "1", " speed": "2"}, "names a parameter twice"),
    ],
)
def test_any_other_mistake_in_a_member_is_named(member, cause):
    with pytest.raises(ValueError, match=cause) as error:
        EnsembleConfig(members=[member])
    assert "valid integer" not in str(error.value)


@pytest.mark.parametrize(("wanted", "is_possible"), [(40, True), (90, True), (2, False)])
@pytest.mark.medium
def test_a_resume_takes_another_number_of_steps_after_the_end(tmp_path, wanted, is_possible):
    config = yaml.safe_load(text_for(tmp_path, outputs=12))
    model = config["learners"]["model"]
    model["network"] = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1}
    model["network"]["kernel_size"] = 1
    config["replay"]["batches_per_sample"] = 1
    ending = f"limits.steps_after_end={wanted}"
    new = billow.run(config, ending, out="new", inline=True).summary
    billow.run(config, "limits.steps_after_end=70", "limits.max_steps=20", out="run", inline=True)
    resumed = billow.resume("run", ending, "limits.max_steps=null", inline=True).summary
    assert resumed["status"] == "ended"
    assert resumed["training_steps"] == (new["training_steps"] if is_possible else 20)
    assert any("already drawn" in line for line in resumed["warnings"]) != is_possible


def test_a_histogram_in_phase_space_gets_a_config_that_runs(tmp_path):
    io = pytest.importorskip("openpmd_api")
    u, x = np.ogrid[-1:1:12j, 0:6:16j]
    series = io.Series("hist/openpmd_%T.h5", io.Access.create)
    for step in range(14):
        values = np.exp(-20 * (u - 0.5 * np.sin(x - 0.3 * step)) ** 2)
        mesh = series.iterations[step].meshes["data"]
        mesh.axis_labels, mesh.grid_spacing = ["ux", "x"], [0.2, 0.4]
        mesh.reset_dataset(io.Dataset(values.dtype, values.shape))
        mesh.store_chunk(values)
        series.iterations[step].close()
    series.close()
    config = yaml.safe_load(suggest_config(take_inventory(tmp_path / "hist")))
    run = billow.run(config, *QUICK, "source.follow=false", out="run", inline=True)
    assert billow.load_model(run)(values[None, None]).shape == (1, 1, 12, 16)
