"""The page's progress, verdict, pipeline, error ratio and played rollout."""

import json
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from transforms.spectrum import LogSpectrum
from workflow.monitor.page.state import PageState
from workflow.monitor.previews.field_previews import field_previews
from workflow.monitor.previews.inversion_preview import SpectrumUnits, inversion_preview
from workflow.monitor.previews.rollout_film import EVENT, MAX_FRAMES, RolloutFilm
from workflow.monitor.thumbnails import decode_thumbnail
from workflow.scoring.rollout_verdict import HorizonErrors, RolloutVerdict

FIXTURES = Path(__file__).parents[2] / "released"


class Run:
    def __init__(self, folder):
        self.page, self.t = PageState(folder), 1000.0
        self.write("run/start")

    def write(self, event, **fields):
        self.page.take({"t": self.t, "source": "run", "event": event, **fields})

    def score(self, step, value):
        self.write("reduce/update", step=step - 1)
        baselines = {"persistence": 0.5, "mean": 1.0}
        self.write("validation/baselines", step=step, metric="e", value=value, baselines=baselines)

    def news(self, *, over=False):
        self.write("run/heartbeat")
        if over:
            self.write("run/end", value="ended")
            (self.page.folder / "summary.json").write_text('{"status": "ended"}')
        status = self.page._view.state(self.t)
        shown = status if over else replace(status, state="running", over=False)
        return self.page.news(0, self.t, lambda folder, _: shown)

    def chart(self, name, to=math.inf):
        return self.page.charts[name].drawn(-math.inf, to, width=800, mean=1)


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


@pytest.mark.parametrize(
    ("scores", "over", "tone", "words"),
    [
        ({50: 2.0}, False, "learning", "Still learning: the model's error is 4.00 times"),
        ({50: 0.5}, False, "learning", "Still learning"),
        ({50: 2.0}, True, "bad", "error is 4.00 times that of the best baseline, persistence."),
        ({2000: 4.0, 4000: 2.0}, False, "learning", "Still learning"),
        ({2000: 2.0, 4000: 2.0}, False, "bad", "The model's error is 4.00 times"),
        ({50: 0.1}, False, "good", "error is 0.20 times"),
        ({50: 0.5}, True, "", "error is 1.00 times"),
        ({50: math.nan}, False, "bad", "not finite"),
    ],
)
def test_a_poor_model_is_red_only_when_it_no_longer_learns(run, scores, over, tone, words):
    for step, value in scores.items():
        run.score(step, value)
    news = run.news(over=over)
    assert (news["headline"]["tone"], news["headline"]["steps"]) == (tone, max(scores))
    assert words in news["headline"]["verdict"]
    assert ("baselines" in news["alerts"]) == ("LOSES" in str(news["words"])) == (tone == "bad")


@pytest.mark.parametrize(
    ("errors", "words"),
    [
        ([0.1], "rollouts beat it for the 1 step compared."),
        ([0.1, 0.2, 0.3], "rollouts beat it for the 3 steps compared."),
        ([0.1, 0.2, 0.5], "rollouts beat it for 2 steps."),
        ([0.1, 0.9, 0.9], "rollouts lose to persistence at step 2."),
    ],
)
def test_the_verdict_tells_the_end_of_a_comparison_from_that_of_the_lead(run, errors, words):
    horizons = [HorizonErrors(steps, error, 0.5, 1.0) for steps, error in enumerate(errors, 1)]
    run.score(50, 0.1)
    run.write("validation/rollout", step=50, verdict=RolloutVerdict.of_errors(horizons).to_stored())
    assert run.news(over=True)["headline"]["verdict"].endswith(words)


def test_the_ratio_shows_learning_that_a_harder_validation_set_hides(run):
    for step, baseline in enumerate((0.05, 0.1, 0.2)):
        baselines = {"persistence": baseline, "mean": 1.0}
        run.write("validation/baselines", step=step, metric="e", value=0.05, baselines=baselines)
    assert run.chart("learning/over baseline")["curves"][0]["y"] == [1, 0.5, 0.25]


def test_the_pipeline_has_each_parts_rate_and_its_troubles(run):
    (run.page.folder / "config.yaml").write_text("reducer: {rule: median}")
    for i in range(3):
        run.write("learner/join", learner=f"learner-{i}")
    for second in range(30):
        run.t += 1
        pace = 1 if second < 15 else 2
        for _ in range(pace):
            run.write("stream/iteration", value=4)
            run.write("sample/insert", value=4)
        for step in range(5):
            reason = "quorum" * (step == 0)
            run.write("reduce/update", step=5 * second + step, heard=["a", "b"], reason=reason)
        run.write("run/heartbeat")
    run.write("run/bottleneck", value="batches")
    run.write("learner/lost", learner="learner-0")
    run.write("reduce/update", step=150, suspects={"learner-2": "it opposes"}, heard=[], reason="x")
    parts = run.page._flow.parts(run.page.overview.tally, "median", over=False)
    rates = ["2 outputs/s", "8 samples/s", "10 batches/s", "5 steps/s", "4 updates/s"]
    assert [part["rate"] for part in parts] == rates
    parts = run.news(over=True)["flow"]
    assert parts[0]["rate"] == "1.5 outputs/s"
    assert [part["name"] for part in parts if part["bottleneck"]] == ["Replay"]
    assert parts[3]["members"] == [["learner-0", "lost"], ["learner-2", "suspected"]]
    assert (parts[3]["detail"], parts[4]["detail"]) == ("2 at the end", "median")
    run.write("learner/join", learner="learner-0")
    assert run.news(over=True)["flow"][3]["members"] == [["learner-2", "suspected"]]


def film_of(grid, steps=range(1, 50), **options):
    film, field = RolloutFilm("u", **options), np.random.default_rng(0).random((2, *grid))
    for step in steps:
        film.add(step, field + step, field - step)
    return field[0], film.fields("member 3")


def test_a_slice_of_a_region_is_played_and_says_where_it_lies(run):
    field, event = film_of((10, 12, 14), corner=(100, 200, 300))
    run.write(EVENT, step=7, **json.loads(json.dumps(event)))
    truth, prediction = (run.chart(f"rollout/{name}", 5) for name in ("truth", "prediction"))
    assert (truth["title"], truth["frames"]) == ("u at z=105: truth", [*range(1, MAX_FRAMES + 1)])
    assert truth["picture"]["x"] == ["x [cells]", 300, 314]
    assert truth["picture"]["scale"] == prediction["picture"]["scale"]
    np.testing.assert_allclose(decode_thumbnail(truth["picture"]), field[5] + 5, atol=0.01)
    np.testing.assert_allclose(decode_thumbnail(prediction["picture"]), field[5] - 5, atol=0.01)
    preview, *_ = field_previews(field[None], field[None], records=["u"], corner=(100, 200, 300))
    assert preview["name"] == "u at z=105"


def test_a_film_is_of_one_rollout_and_of_bounded_size(run):
    field, event = film_of((40,), steps=[1, 2, 9, 1, 2, 12])
    run.write(EVENT, step=7, **event)
    chart = run.chart("rollout/prediction", 8)
    assert chart["frames"] == [1, 2, 9]
    np.testing.assert_allclose(chart["curves"][0]["y"], field + 2, atol=0.01)
    assert len(json.dumps(film_of((700, 900))[1])) < 250_000


@pytest.mark.parametrize("frames", [None, [1], [{"steps": 1}], [{"steps": 1, "images": [{}, 2]}]])
def test_a_damaged_film_is_ignored(run, frames):
    run.write(EVENT, step=1, frames=frames)
    assert "rollout/prediction" not in run.page.charts


def test_spectra_have_physical_units(run):
    stage = LogSpectrum(frequencies=2, scale=10, unit_si=1e-30)
    spectrum = np.log(10 * np.array([3.0, 0.5]) + stage.floor)
    units = SpectrumUnits([1e14, 2e14], {"spectrum": stage.intensity}, "J s")
    cloud = np.arange(4.0)
    event = inversion_preview(
        {"spectrum": spectrum}, cloud, cloud[None], column="u", label="", units=units
    )
    run.write("learner/inversion", step=1, **event)
    chart = run.chart("inversion/spectra")
    assert (chart["x"], chart["unit"]) == ("angular frequency [rad/s]", "J s")
    assert (chart["curves"][0]["x"], chart["curves"][0]["y"]) == ([1e14, 2e14], [3e-30, 5e-31])


def test_stored_events_of_these_versions_are_shown(run):
    for line in (FIXTURES / "page-events" / "events.jsonl").read_text().splitlines():
        run.page.take(json.loads(line))
    assert run.chart("rollout/truth")["frames"] == [1, 2]
    assert run.chart("inversion/spectra")["unit"] == "J s"
