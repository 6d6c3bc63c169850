"""`billow inspect` and `billow init --from` on output written by openPMD-api."""

import pytest

import billow
from tests.support.sources.foreign_series import RECORDS, write_series
from workflow.commands.cli.app import main
from workflow.config.examples import EXAMPLES_FOLDER


@pytest.fixture
def command(capsys):
    def run(*arguments):
        code = main([*map(str, arguments)])
        printed = capsys.readouterr()
        return code, printed.err if code else printed.out

    return run


def test_inspect_lists_iterations_boxes_species_and_units(command, tmp_path):
    code, text = command("inspect", write_series(tmp_path / "s.bp5", [10, 30, 20]))
    assert code == 0
    assert {" ".join(line.split()) for line in text.splitlines()} >= {
        "outputs 3 (10 to 30)",
        "boxes 2 per output",
        "species e: 80 particles",
        "momentum/x,y,z m kg s^-1",
        "mass kg",
    }


def test_inspect_names_the_code_and_its_meshes(command, picongpu):
    _, text = command("inspect", next(picongpu.glob("khi2d_range_varbased.bp5")))
    assert "code        PIConGPU 0.8" in text
    assert "cartesian; axes y, x" in text


@pytest.mark.medium
@pytest.mark.parametrize(
    ("records", "iterations", "transform"),
    [(RECORDS, 8, "PhaseSpace"), (RECORDS, 2, "PhaseSpace"), (("momentum",), 8, "Columns")],
)
def test_the_generated_config_learns(command, tmp_path, records, iterations, transform):
    series = write_series(tmp_path / "my $run: #1.bp5", range(iterations), records=records)
    _, text = command("init", "--from", series)
    assert transform in text
    (tmp_path / "mine.yaml").write_text(text)
    short = "replay.batches_per_sample=2"
    run = billow.run(tmp_path / "mine.yaml", short, out=tmp_path / "run", inline=True)
    assert run.summary["frames_dropped"] == 0
    assert run.summary["loss_last"] < run.summary["loss_first"]
    assert command("evaluate", run.folder, "--on", series, "--plain")[0] == 0


def test_unusable_sources_are_refused_with_the_cause(command, tmp_path):
    recording = EXAMPLES_FOLDER / "data/picongpu_khi2d_growth.bp5"
    for arguments, cause in [
        (["inspect", tmp_path / "absent.bp5"], "There is no series"),
        (["inspect", tmp_path / "live.sst"], "is a live stream"),
        (["init", "--from", recording, "--species", "e"], "Choose from: e_all"),
    ]:
        code, text = command(*arguments)
        assert (code, cause in text) == (2, True), text


@pytest.mark.medium
@pytest.mark.parametrize("assignment", ["SameHostFirst", "RoundRobin"])
def test_the_weights_do_not_depend_on_the_number_of_transforms(run_light, assignment):
    common = (
        "source.producer.ranks=4",
        "limits.max_steps=12",
        f"transforms.assignment={assignment}",
    )
    runs = [
        run_light(*common, f"transforms.count={n}", inline=True, name=str(n)) for n in (1, 3, 6)
    ]
    assert len({run.summary["weights_digest"] for run in runs}) == 1
