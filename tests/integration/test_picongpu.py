"""The steps of docs/particles.md, on both outputs of a real run.

PIConGPU itself is not run: `picongpu_kit` stands in for it where the output is live.
"""

import json
import math
import re
import shutil
import sys
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import yaml

import billow
from tests.support import picongpu_kit as kit
from tests.support.runs import run_in
from tests.support.sources.recordings import read_frames
from workflow.commands.cli.app import main
from workflow.commands.jobs.settings import SlurmSettings
from workflow.commands.suggestion import readers, suggest_inversion
from workflow.commands.suggestion.inventory import SpeciesInfo, take_inventory
from workflow.commands.suggestion.suggest_inversion import suggest_inversion_config
from workflow.config.examples import example_text
from workflow.data import plugins
from workflow.data.types import StreamState
from workflow.driver.launch import load_plan
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.ensemble import joined_feed
from workflow.ingest.ensemble.feeds import Output
from workflow.ingest.ensemble.joined_feed import finished_feed
from workflow.ingest.local.detectors import Detectors
from workflow.ingest.local.offline import Selection, find_generations, read_iterations
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.scheduling.in_flight import PARTIAL
from workflow.monitor.run_warnings import journaling_warnings
from workflow.streams import open_reader
from workflow.streams.openpmd.iteration import open_layout
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings

# By iteration and box: the mean u_x of all electrons, and ln(|A|^2 + 1e-9) toward +x at the
# frequencies 8, 24 and 40. Computed with openPMD-api and NumPy.
EXPECTED = {
    (800, 0): (0.1996371, [-9.90898, -9.88803, -13.05610]),
    (820, 2): (-0.2061037, [-8.54880, -8.72149, -11.76617]),
    (860, 0): (0.2029973, [-9.62094, -9.68813, -13.24134]),
    (900, 2): (-0.1930931, [-15.95751, -13.99497, -13.66756]),
}
SHORT = ("limits.steps_after_end=0", "replay.stall_budget=null", "transforms.chain.0.particles=64")
IMPATIENT = ("source.stream.idle_timeout_s=0.3", "source.stream.lost_timeout_s=1")


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture(scope="module")
def recorded(picongpu):
    return picongpu / "two_streams"


@pytest.fixture(scope="module")
def files(recorded):
    return [recorded / name for name in kit.RECORDINGS]


@pytest.fixture(scope="module")
def sources(files):
    return [take_inventory(file) for file in files]


@pytest.fixture(scope="module")
def config(sources):
    return suggest_inversion_config(*sources)


@pytest.fixture(scope="module")
def chain(config):
    return [
        plugins.build(stage, "chain") for stage in yaml.safe_load(config)["transforms"]["chain"]
    ]


@pytest.fixture(scope="module")
def from_files(config, tmp_path_factory):
    return run_in(tmp_path_factory.mktemp("files"), *SHORT, text=config, inline=True)


@pytest.fixture
def train(run_small, config, tmp_path):
    def run(particles, radiation, *overrides, inline=True, **options):
        paths = f"source.contact={particles}", f"source.secondary_streams.radiation={radiation}"
        with journaling_warnings(tmp_path / "warnings"):  # logs those of the readers' helpers too
            return run_small(*SHORT, *paths, *overrides, text=config, inline=inline, **options)

    return run


def assert_expected(chain, frames):
    chain = chain[1:]  # without Subsample
    samples = {(f.iteration, f.box.index): chains.run(chain, f, seed=1).arrays for f in frames}
    assert len(samples) == 24
    for key, (mean, spectrum) in EXPECTED.items():
        assert samples[key]["particles"][:, 0].mean() == pytest.approx(mean, abs=1e-6)
        np.testing.assert_allclose(samples[key]["spectrum"][[8, 24, 40]], spectrum, atol=1e-5)


def assert_same_training(finished, from_files):
    assert finished.summary["status"] == "ended", finished.explain()
    assert finished.summary["frames_dropped"] == 0, finished.explain()
    assert finished.summary["weights_digest"] == from_files.summary["weights_digest"]


# ---------------------------------------------------------------- the generated config


@pytest.mark.medium
def test_the_samples_have_the_values_of_the_files(chain, files):
    assert_expected(chain, read_frames(files, chain))


@pytest.mark.medium
def test_the_order_of_the_sources_does_not_matter(config, files, capsys):
    assert main(["init", "--from", str(files[1]), "--from", str(files[0])]) == 0
    assert capsys.readouterr().out == config


@pytest.mark.medium
def test_many_ranks_take_turns_with_their_own_spectra(sources, tmp_path, monkeypatch):
    def pairs(name):
        config = yaml.safe_load(suggest_inversion_config(*sources))
        config["transforms"]["normaliser"] = None
        with billow.dataset(config, *SHORT, out=tmp_path / name) as data:
            batches = [zip(one["particles"], one["spectrum"], strict=True) for one in data]
        return {(float(a.sum()), float(b.sum())) for batch in batches for a, b in batch}

    of_all = pairs("all")
    monkeypatch.setattr(readers, "MANY_RANKS", 2)
    monkeypatch.setattr(readers, "BOXES", 2)
    of_turns = pairs("turns")
    assert of_turns < of_all
    assert len(of_turns) == len(of_all) // 2


@pytest.mark.medium
def test_the_model_is_that_of_the_example(config):
    example = yaml.safe_load(example_text("khi-3d"))["learners"]["model"]
    model = yaml.safe_load(config)["learners"]["model"]
    del example["contrast"], example["code_noise"]  # chosen for two detectors
    assert model == {**example, "spectra": {"spectrum": 64}, "spectrum_noise": 0.1}
    assert "Mirror" not in config


@pytest.mark.medium
def test_opposite_detectors_are_used_below_the_cutoff_and_swapped_by_the_mirror(
    sources, files, run_small, monkeypatch
):
    """The recording observes along +x and +y, so it is described as something else here."""
    detectors = Detectors(np.geomspace(0.1, 200, 64), "omega_pe", [(-1, 0, 0), (1, 0, 4e-8)])
    monkeypatch.setattr(suggest_inversion, "recorded_detectors", lambda *_: detectors)
    text = suggest_inversion_config(*sources)
    ahead, behind = load_plan(yaml.safe_load(text)).chain[2:]
    (mirror,) = yaml.safe_load(text)["replay"]["augment"]
    assert detectors.omega[ahead.end_frequency - 1] < 8 < detectors.omega[ahead.end_frequency]
    assert (ahead.direction, behind.direction) == (1, 0)
    assert (mirror["columns"], mirror["swap"]) == ([0, 3], {ahead.name: behind.name})
    spectrum = chains.run([behind], next(read_frames(files, [behind])), seed=1).arrays["opposite"]
    assert spectrum.shape == (37,)
    np.testing.assert_allclose(spectrum[[8, 24]], EXPECTED[800, 0][1][:2], atol=1e-5)
    finished = run_small(*SHORT, text=text, inline=True)
    assert finished.summary["status"] == "ended", finished.explain()


@pytest.mark.medium
@pytest.mark.parametrize("configured", [True, False])
def test_spectra_do_not_depend_on_the_unit_in_which_they_are_stored(chain, files, configured):
    chain = [replace(chain[2], unit_si=chain[2].unit_si if configured else None)]
    frame = next(iter(read_frames(files, chain)))
    training = Pipeline(chain, seed=1)
    expected = training.sample(frame).arrays["spectrum"]
    paths = [path for path in frame.arrays if path.startswith("Amplitude_distributed")]
    other = replace(
        frame,
        arrays={**frame.arrays, **{path: frame.arrays[path] / 10 for path in paths}},
        units={
            **frame.units,
            **{path: replace(frame.units[path], si=100 * frame.units[path].si) for path in paths},
        },
    )
    later = training if configured else Pipeline(chain, seed=1, contract=training.contract)
    np.testing.assert_allclose(later.sample(other).arrays["spectrum"], expected, atol=1e-5)


@pytest.mark.medium
def test_the_comments_and_the_manual_give_the_same_settings(config):
    options = "\n".join(re.findall(r"^#   (--.*)", config, re.M))
    assert f"```text\n{options}\n```" in (kit.ROOT / "docs/particles.md").read_text()
    settings = json.loads(re.search(r'\{"iteration.*\}{4}', config, re.S)[0].replace("#", ""))
    assert settings == kit.manual_settings()


@pytest.mark.medium
def test_the_radiating_species_is_chosen_over_more_numerous_ions(sources, config):
    particles, radiation = sources
    ions = replace(particles.species["e_all"], counts=[10**6])
    particles = replace(particles, species={"i_all": ions, **particles.species})
    assert suggest_inversion_config(particles, radiation) == config
    renamed = replace(radiation, path=radiation.path.with_name("light.bp5"))
    with pytest.raises(ConfigError, match="--species from: i_all, e_all"):
        suggest_inversion_config(particles, renamed)
    assert "--i_radiation.dump 20" in suggest_inversion_config(particles, renamed, "i_all")


@pytest.mark.medium
def test_particles_without_their_previous_momentum_train(sources, run_small):
    particles, radiation = sources
    units = {k: v for k, v in particles.species["e_all"].units.items() if "Prev1" not in k}
    particles = replace(particles, species={"e_all": SpeciesInfo([512], units)})
    text = suggest_inversion_config(particles, radiation)
    assert "change: never" in text
    finished = run_small(*SHORT, text=text, inline=True)
    assert finished.summary["status"] == "ended", finished.explain()


def test_sources_that_do_not_belong_together_are_refused(sources):
    particles, radiation = sources
    summed = replace(radiation, meshes={"Amplitude": radiation.meshes["Amplitude"]})
    for first, second, cause in [
        (particles, particles, "no radiation record"),
        (radiation, radiation, "Both .* have radiation"),
        (particles, summed, "e_radiation.distributedAmplitude 1"),
        (replace(particles, species={}), radiation, "has no particles"),
        (replace(particles, boxes=[2] * 6), radiation, "4 rank.* 2 box"),
        (replace(particles, iterations=[*range(6)]), radiation, "no iteration in common"),
        (replace(particles, times_s=[1.0] * 6), radiation, "Iteration 800 is at 1 s"),
    ]:
        for pair in ((first, second), (second, first)):
            with pytest.raises(ConfigError, match=cause):
                suggest_inversion_config(*pair)


@pytest.mark.parametrize(("count", "cause"), [(1, "has only radiation"), (3, "given 3 times")])
def test_radiation_needs_exactly_one_other_source(files, capsys, count, cause):
    assert main(["init", *["--from", str(files[1])] * count]) == 2
    assert cause in capsys.readouterr().err


@pytest.mark.slow
def test_the_run_gives_the_figures_and_predictions(from_files, files, tmp_path):
    run = from_files.folder
    model = tmp_path / "inversion.safetensors"
    for command in [
        ["evaluate", run, "--plot", "--draws", 2, "--on", *files, "--out", tmp_path / "figures"],
        ["export", run, "--out", model, "--allow-failing"],
        ["infer", model, "--on", *files, "--out", tmp_path / "predictions.bp5"],
    ]:
        assert main([*map(str, command)]) == 0
    promised = re.findall(r"`(\w+\.png)`", (kit.ROOT / "docs/particles.md").read_text())
    assert set(promised) <= {file.name for file in (tmp_path / "figures").iterdir()}


# ---------------------------------------------------------------- a running simulation


@pytest.mark.medium
@pytest.mark.parametrize(
    ("particles", "radiation", "pause_s", "inline"),
    [
        ("p.sst", "r_%T.h5", 0.0, True),
        slow("p.sst", "r_%T.bp5", 0.15, True),
        slow("p.sst", "r.bp5", 0.0, True),
        slow("p.bp5", "r.sst", 0.0, True),
        slow("p.sst", "r.sst", 0.0, False),
    ],
)
def test_live_output_trains_like_its_files(
    train, from_files, recorded, tmp_path, request, caplog, particles, radiation, pause_s, inline
):
    if not inline:
        request.getfixturevalue("ray_session")
    paths = tmp_path / particles, tmp_path / radiation
    follow = f"source.follow={json.dumps(not particles.endswith('.sst'))}"
    with kit.running(recorded, *paths, pause_s=pause_s):
        assert_same_training(train(*paths, follow, inline=inline), from_files)
    assert not re.search("group-based|MarshalMethod|is older", caplog.text)


@pytest.mark.slow
def test_finished_radiation_waits_for_live_particles(train, from_files, files, tmp_path, caplog):
    paths = tmp_path / "p.sst", tmp_path / "unused.bp5"
    with kit.running(files[0].parent, *paths, pause_s=0.05, encoding="group_based"):
        radiation = f"{{contact: {files[1]}, window: 1}}"
        assert_same_training(train(paths[0], radiation), from_files)
    assert "'radiation' is older than the live stream" in caplog.text
    assert "simulation: the stream is group-based" in caplog.text


@pytest.mark.slow
def test_finished_particles_wait_for_live_radiation(train, from_files, files, tmp_path, caplog):
    paths = tmp_path / "unused.bp5", tmp_path / "r.sst"
    with kit.running(files[0].parent, *paths, pause_s=0.05, encoding="group_based"):
        assert_same_training(train(files[0], paths[1]), from_files)
    assert "radiation: the stream is group-based" in caplog.text


@pytest.mark.slow
def test_a_damaged_file_is_skipped_and_the_last_may_follow_the_stream(train, recorded, tmp_path):
    with kit.running(recorded, tmp_path / "unused.bp5", tmp_path / "r_%T.h5") as writer:
        assert writer.wait(60) == 0
    (tmp_path / "r_820.h5").write_bytes(b"")
    last = (tmp_path / "r_900.h5").rename(tmp_path / "last")

    def write_last(run):
        if run.ingest.status.over() and last.exists():
            shutil.move(last, tmp_path / "r_900.h5")

    with kit.running(recorded, tmp_path / "p.sst", tmp_path / "unused.bp5"):
        finished = train(tmp_path / "p.sst", tmp_path / "r_%T.h5", on_turn=write_last)
    assert [event["step"] for event in finished.events("frame/dropped")] == [820]


@pytest.mark.slow
def test_inference_follows_radiation_files_to_the_last(chain, recorded, tmp_path):
    (paths,) = find_generations([tmp_path / "p.sst", tmp_path / "r_%T.h5"], live=True)
    frames = []
    with kit.running(recorded, *paths, pause_s=0.1):
        for iteration in read_iterations(paths, Selection(chain), name="live", wait_s=60):
            frames += iteration.frames if iteration else []
            time.sleep(0.001)
    assert_expected(chain, frames)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("written", "readers", "cause"),
    [
        (("p.sst", "r.bp5"), (2, 1), r"p\.sst.*RendezvousReaderCount must not exceed this run's 1"),
        (("p.bp5", "r.sst"), (1, 2), r"'radiation' is connected.*r\.sst.*RendezvousReaderCount"),
        (("p.sst", "elsewhere.bp5"), (1, 1), r"'radiation' has no complete output.*r\.bp5"),
    ],
)
def test_a_stream_that_sends_nothing_is_named(
    train, files, tmp_path, caplog, written, readers, cause
):
    if written[0] == "p.sst":
        paths = tmp_path / "p.sst", tmp_path / "r.bp5"
    else:
        paths = files[0], tmp_path / "r.sst"
    with kit.running(files[0].parent, *(tmp_path / name for name in written), readers=readers):
        summary = train(*paths, *IMPATIENT).summary
    assert summary["status"] == "failed"
    assert re.search(cause, summary["reason"])
    assert re.search(cause, caplog.text)


@pytest.mark.medium
def test_a_growing_group_based_file_is_named(train, recorded, tmp_path, caplog):
    paths = tmp_path / "p.sst", tmp_path / "r.bp5"
    with kit.running(recorded, *paths, encoding="group_based", last=840):
        train(*paths, "limits.max_steps=1")
    assert "radiation: the file is group-based" in caplog.text


# ---------------------------------------------------------------- restarts


@pytest.mark.medium
@pytest.mark.parametrize("radiation", ["r.bp5", slow("r_%T.bp5")])
def test_a_restart_costs_only_its_first_spectrum(train, recorded, tmp_path, caplog, radiation):
    paths = tmp_path / "p.sst", tmp_path / radiation
    with ExitStack() as simulations:
        first = simulations.enter_context(kit.running(recorded, *paths, last=840))

        def restart(run):
            if run.ingest.in_flight.outcomes.samples >= 8 and not first.stdin.closed:
                first.stdin.close()
                first.wait()
                simulations.enter_context(kit.running(recorded, *paths, pause_s=0.1, first=840))

        finished = train(*paths, "source.on_lost=wait", on_turn=restart)
    assert finished.summary["status"] == "ended", finished.explain()
    dropped = [e for e in finished.events("frame/dropped") if e["stream"].endswith("#2")]
    assert [(e["step"], e["value"], e["why"]) for e in dropped] == [(840, 4, PARTIAL)]
    later = [e["step"] for e in finished.events("stream/iteration") if e["stream"].endswith("#2")]
    assert later == [840, 860, 880, 900]
    assert finished.summary["ledger_closed"]
    assert PARTIAL in caplog.text


@pytest.mark.medium
def test_radiation_of_an_earlier_simulation_is_not_joined(train, from_files, recorded, tmp_path):
    paths = tmp_path / "p.sst", tmp_path / "r.bp5"
    with kit.running(recorded, tmp_path / "earlier.bp5", paths[1], first=880) as earlier:
        assert earlier.wait(60) == 0
    with kit.running(recorded, *paths, pause_s=0.3):
        assert_same_training(train(*paths), from_files)


@pytest.mark.medium
@pytest.mark.parametrize("opens_meanwhile", [False, True])
def test_a_followed_file_that_is_written_anew_is_read_again(recorded, tmp_path, opens_meanwhile):
    paths = tmp_path / "unused.bp5", tmp_path / "r.bp5"
    numbers = []

    def read_until(number):
        until = time.monotonic() + 60
        while number not in numbers and time.monotonic() < until:
            if (arrival := reader.poll()) is not None:
                numbers.append(arrival.iteration)
                arrival.release()
            time.sleep(0.01)

    with kit.running(recorded, *paths, last=840):
        reader = open_reader("bp5", paths[1], name="radiation", deadline_s=60, idle_s=60)
        read_until(840)
    (paths[1] / "md.0").write_bytes(b"")  # a writer empties it before the index
    if opens_meanwhile:
        reader.close()
        reader = open_reader("bp5", paths[1], name="radiation", deadline_s=60, idle_s=60)
    for _ in range(20):
        assert reader.poll() is None
        time.sleep(0.02)
    with closing(reader), kit.running(recorded, *paths, first=820):
        read_until(900)
    assert numbers == [800, 820, 840, 820, 840, 860, 880, 900]


# ---------------------------------------------------------------- several simulations


@pytest.fixture
def train_members(run_small, config):
    def run(source, *overrides, inline=True, name="run"):
        settings = yaml.safe_load(config) | {"source": source}
        text = yaml.safe_dump(settings)
        return run_small(*SHORT, *overrides, text=text, inline=inline, name=name)

    return run


@pytest.fixture(scope="module")
def pairs(files, tmp_path_factory):
    folders = [tmp_path_factory.mktemp("simulation") for _ in range(2)]
    return [
        [str(shutil.copytree(file, folder / file.name)) for file in files] for folder in folders
    ]


def member_command(recorded, *paths, **changes):
    return [sys.executable, kit.__file__, json.dumps([str(recorded), paths, 0.0, changes])]


@pytest.mark.medium
def test_finished_simulations_are_members_and_one_is_held_out(train_members, pairs, chain):
    finished = train_members({"ensemble": {"files": pairs}})
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert (summary["frames_dropped"], summary["held_out_samples"]) == (0, 24)
    assert sorted(member["held_out"] for member in summary["ensemble"]["members"]) == [False, True]

    with closing(finished_feed([*map(Path, pairs[0])], name="member", layout=None)) as feed:
        frames = []
        while feed.state() is StreamState.RUNNING:
            if (output := feed.poll()) is not None:
                arrival = open_layout(output.content, "member", StreamWarnings("member"))
                frames += Selection(chain).copy(arrival).frames
    assert_expected(chain, frames)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("particles", "radiation", "inline"),
    [
        ("p.sst", "r.bp5", True),
        slow("p.sst", "r_%T.h5", True),
        slow("p.bp5", "r.bp5", True),
        slow("p.sst", "r.sst", False),
    ],
)
def test_members_with_secondary_streams_train_like_their_files(
    train_members, pairs, recorded, request, particles, radiation, inline
):
    if not inline:
        request.getfixturevalue("ray_session")
    expected = train_members({"ensemble": {"files": pairs}}, name="files")
    command = member_command(recorded, particles, radiation)
    ensemble = {"command": command, "members": 2, "output": particles, "retries": 0}
    source = {"ensemble": ensemble, "secondary_streams": {"radiation": radiation}}
    assert_same_training(train_members(source, inline=inline), expected)


@pytest.mark.medium
def test_outputs_without_radiation_are_skipped(train_members, recorded, tmp_path, caplog):
    with kit.running(recorded, tmp_path / "unused.bp5", tmp_path / "r.bp5", first=860) as writer:
        assert writer.wait(60) == 0
    files = [[str(recorded / kit.RECORDINGS[0]), str(tmp_path / "r.bp5")]]
    summary = train_members({"ensemble": {"files": files}}).summary
    assert (summary["status"], summary["frames_seen"]) == ("ended", 12)
    assert "r.bp5 lacks are skipped" in caplog.text


@pytest.mark.medium
def test_a_member_without_its_radiation_fails(train_members, recorded):
    command = member_command(recorded, "p.bp5", "elsewhere.bp5")
    ensemble = {"command": command, "members": 1, "output": "p.bp5", "retries": 0}
    source = {"ensemble": ensemble, "secondary_streams": {"radiation": "r.bp5"}}
    summary = train_members(source).summary
    assert summary["status"] == "failed"
    assert re.search(r"it wrote nothing to .*members/0-1/r\.bp5", summary["reason"])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("ensemble", "radiation", "cause"),
    [
        ({"files": [["a.bp5", "b.bp5"]]}, None, "no finished series at 'a.bp5'"),
        ({"files": ["a.bp5", "a.bp5"]}, None, "lists a simulation twice"),
        ({"files": ["a.bp5"], "members": [{"a": 1}, {"a": 2}]}, None, "parameters of all 1"),
        ({"files": ["a.bp5"]}, "r.bp5", "in 'ensemble.files'"),
        ({"command": "true", "members": 2}, "r.bp5", "name the main one"),
        ({"command": "true", "members": 2, "output": "p.sst"}, "/r.bp5", "inside the member's"),
        ({"command": "true", "members": 2, "output": "p.bp5"}, "r.sst", "must be live too"),
    ],
)
def test_unusable_members_are_refused(config, ensemble, radiation, cause):
    source = {"ensemble": ensemble, "secondary_streams": {"r": radiation} if radiation else {}}
    with pytest.raises(ConfigError, match=cause):
        load_plan(yaml.safe_load(config) | {"source": source})


class Scripted:
    """A feed whose outputs are those that a test has appended."""

    def __init__(self):
        self.numbers = []
        self.empty_at = 0.0

    def poll(self):
        if not self.numbers:
            self.empty_at = time.monotonic()
            return None
        number = self.numbers.pop(0)
        return Output.of(Layout(iteration=number, hosts=(), boxes=1))

    def state(self):
        return StreamState.RUNNING


@pytest.mark.parametrize("periods", [(1, 8), (8, 1), (2, 3)])
def test_streams_with_other_periods_do_not_block_a_member(monkeypatch, periods):
    feeds = Scripted(), Scripted()
    monkeypatch.setattr(joined_feed, "GRACE_S", 0.0)
    monkeypatch.setattr(joined_feed.Secondary, "open", lambda _: feeds[1])
    secondary = joined_feed.Secondary(path=Path("r.sst"), follows=True, options={"name": "m"})
    joined = joined_feed.JoinedFeed(lambda: feeds[0], [secondary])
    found = []
    for step in range(25):
        for feed, period in zip(feeds, periods, strict=True):
            feed.numbers += [step] * (step % period == 0)
            found += [output.iteration for _ in range(20) if (output := joined.poll())]
            assert not feed.numbers  # the simulation waits until its output is taken
    assert found == [*range(0, 25, math.lcm(*periods))]


@pytest.mark.medium
def test_finished_members_need_no_simulation_nodes(config, pairs):
    plan = load_plan(yaml.safe_load(config) | {"source": {"ensemble": {"files": pairs}}})
    assert SlurmSettings(nodes=2).writer_nodes(plan.config) == 0
