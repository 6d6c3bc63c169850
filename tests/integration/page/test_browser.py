"""The page of real runs in a real browser: Debian's chromium, driven by playwright."""

import os
import subprocess
import sys
import time
from itertools import combinations
from types import SimpleNamespace

import numpy as np
import pytest

import billow
from tests.integration.research.test_callbacks import pictures, with_callbacks
from tests.support.pages import open_unfolded, page, until, write_run
from tests.support.runs import run_in
from tests.support.sources.studies import study
from tests.support.telemetry import Cluster, delayed
from workflow.monitor.thumbnails import decode_thumbnail, encode_thumbnail
from workflow.state.journal import Journal, read_journal

pytestmark = pytest.mark.slow

MARKUP = "<img src=x onerror=alert(1)>"
RECORD = "<img src=x onerror=alert(1)> LOSES u"
PANELS = ("learning", "physics", "forgetting", "stream", "replay", "learners", "reducer", "events")


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A real run that is over, with an event of an odd name."""
    run = run_in(tmp_path_factory.mktemp("page"), inline=True)
    with Journal(run.folder / "journal" / "odd.jsonl", "odd") as journal:
        journal.write("fault/inject", node=MARKUP)
    return run.folder


def test_every_panel_has_data_and_nothing_leaves_this_machine(finished, tab):
    with page(finished) as url:
        open_unfolded(tab, url)
        for panel in PANELS:
            tab.wait_for_selector(f"#{panel} figure:visible[data-points]:not([data-points='0'])")
        until(lambda: tab.locator(":is(#physics, #phase) figure:visible canvas").count() == 8)
        assert tab.locator("figure[data-points='0']:visible, #fields:visible").count() == 0
        assert MARKUP in tab.inner_text("#notes")
        stage = billow.load_run(finished).summary["bottleneck"]["stage"]
        assert f"{stage}. Shares of time: simulation" in tab.inner_text("#run dl")
        assert "% of the training time" in tab.inner_text("#run")
        assert tab.locator("img").count() == 0
    assert url + "page.js" in tab.asked
    assert [address for address in tab.asked if not address.startswith((url, "data:"))] == []
    assert tab.said == []


def test_a_field_run_shows_its_own_panels(tab, tmp_path):
    field = 300 + np.random.default_rng(0).normal(size=(8, 12))
    with billow.Writer(tmp_path / "u.bp5") as writer:
        for step in range(30):
            writer.write(step, {RECORD: field + step})
    network = {"use": "torch.nn:Conv2d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    config = {
        "name": "fields",
        "seed": 0,
        "source": {"contact": str(tmp_path / "u.bp5")},
        "transforms": {
            "chain": [{"use": "transforms.fields:NextStep", "records": [RECORD], "unroll": 3}]
        },
        "validation": {"keep_best": True, "last": 4},
        "replay": {"batches_per_sample": 20},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.03},
        },
    }
    run = billow.run(config, out=tmp_path / "run", inline=True)
    preview = [e for e in read_journal(run.folder) if e["event"] == "learner/field"][-1]
    truth, prediction, _ = map(decode_thumbnail, preview["images"])
    np.testing.assert_allclose(truth, field + int(preview["label"].split("time ")[1]), atol=0.02)
    np.testing.assert_allclose(prediction, truth, atol=3)
    rollout = [e for e in read_journal(run.folder) if e["event"] == "validation/rollout"][-1]
    assert np.divide(rollout["persistence"][:3], [1, 2, 3]) == pytest.approx(
        rollout["persistence"][0], rel=1e-3
    )
    with page(run.folder) as url:
        tab.goto(url)
        until(lambda: tab.locator("#fields canvas:visible").count() == 3)
        tab.locator("#why", has_text="reading the journal").wait_for(state="detached")
        open_unfolded(tab, url)
        tab.wait_for_selector("#run canvas, #run .constants:not(:empty)")
        tab.wait_for_selector("#physics", state="hidden")
        assert "beats persistence for" in tab.inner_text("#scores")
        tab.locator("#scores .constants", has_text="Learning rate: 0.03").wait_for()
        assert tab.locator("figure:visible", has_text="Learning rate").count() == 0
        assert tab.locator("figure h3").first.inner_text() == "Loss"
        points = 2 * np.isfinite(np.array(rollout["model"], float)).sum()
        tab.locator(f"#rollout figure[data-points='{points}']", has_text="persistence").wait_for()
        assert f"step {run.summary['best']['step']}, validation" in tab.inner_text("#scores dl")
        assert f"{RECORD}: truth" in tab.inner_text("#fields")
        assert tab.locator("img, #reducer:visible").count() == 0
        assert "torch.nn:Conv2d" in tab.inner_text("#config")

        tab.evaluate("sessionStorage.clear()")
        tab.reload()
        first_screen = ["#progress", "#flow", "[data-name$='baseline']", "[data-name$='/truth']"]
        for part in first_screen[2:]:
            tab.locator(f"{part} canvas").first.wait_for()
        boxes = [tab.locator(part).first.bounding_box() for part in first_screen]
        assert sorted(box["y"] for box in boxes) == [box["y"] for box in boxes]
        assert boxes[-1]["y"] + 200 < 768
        assert tab.inner_text("#progress").startswith(f"{run.summary['training_steps']} steps")
        assert tab.locator("#flow li").count() == 5
        truth, last = tab.locator("[data-name='rollout/truth']"), tab.inner_text("#played")
        tab.locator("#horizon").fill("0")
        until(lambda: "horizon 1," in truth.get_attribute("aria-label"))
        tab.click("#play")
        until(lambda: tab.inner_text("#played") == last and tab.inner_text("#play") == "Play")
    assert tab.said == []


def test_studies_show_validation_first_and_the_error_against_a_parameter(tab, tmp_path):
    first, *others = (
        billow.run(
            study(),
            "validation={every: 2, evaluate_every: 5}",
            change,
            out=tmp_path / name,
            inline=True,
        ).folder
        for name, change in [("a", "seed=0"), ("b", "learners.optimizer.lr=0.01"), ("c", "seed=1")]
    )
    with page(first, others=others) as url:
        tab.goto(f"{url}#scores")
        tab.get_by_text("different validation sets").wait_for()
        tab.get_by_text("c: persistence (baseline)").wait_for()
        shown = tab.locator("#learning figure").first.locator(".u-series:not(.u-off) .u-label")
        shown.first.wait_for()
        assert sorted(shown.all_inner_texts()[1:]) == [f"{name}: validation" for name in "abc"]
        assert tab.get_by_text("persistence (baseline)").count() == 2
        tab.goto(f"{url}?run=0#ensemble")
        figure = tab.locator("#ensemble figure", has_text="Error against speed")
        figure.locator("canvas").wait_for()
        assert "4 members" in figure.inner_text()
        assert not tab.said


def test_runs_are_sorted_selected_and_opened(tab, tmp_path):
    first = write_run(tmp_path / MARKUP, [1.0, 0.5], lr=MARKUP)
    others = [write_run(tmp_path / "b", [], lr=10), write_run(tmp_path / "c", [1.0, 0.01], lr=9)]
    names, legend = tab.locator("#runs a"), tab.locator("#learning .u-legend")
    with page(first, others=others) as url:
        tab.goto(url)
        legend.get_by_text(f"{MARKUP}: validation").wait_for()
        tab.wait_for_selector("#learning figure[data-scale=log]")
        tab.locator("#why", has_text="3 ended").wait_for()  # a slow answer leaves rows unread
        for column, order in (
            ("Best validation loss", ["c", MARKUP, "b"]),
            ("Best validation loss", [MARKUP, "c", "b"]),
        ):
            tab.locator("#runs th button", has_text=column).click()
            assert names.all_inner_texts() == order
        tab.locator("#runs th button", has_text="learners.optimizer.lr").click()
        assert [name for name in names.all_inner_texts() if name != MARKUP] == ["c", "b"]
        tab.get_by_label("Draw the curves of c").uncheck()
        tab.wait_for_selector("#learning figure[data-scale=linear]")
        assert "c: validation" not in legend.inner_text()
        assert tab.locator("img, #stream:visible").count() == 0
        tab.get_by_role("link", name="c", exact=True).click()
        legend.get_by_text("0.01", exact=True).wait_for()
        assert tab.inner_text("#name") == "c"
    assert tab.said == []


def test_runs_are_filtered_and_the_newest_with_steps_are_drawn(tab, tmp_path):
    runs = [write_run(tmp_path / f"run{i}", [1.0] * (i < 7), lr=10**-i) for i in range(8)]
    for i, run in enumerate(runs):
        os.utime(run / "config.yaml", (i, i))
    curves = tab.locator("#learning .u-label", has_text="validation")
    with page(runs[0], others=runs[1:]) as url:
        tab.goto(url)
        tab.locator("#why", has_text="8 ended").wait_for()
        for text, rows in {"": "65432107", "lr >= 1e-1": "10", "ended RUN3": "3", "?": ""}.items():
            tab.fill("#filter", text)
            assert tab.locator("#runs a:visible").all_inner_texts() == [f"run{i}" for i in rows]
            wanted = {f"run{i}: validation" for i in rows[:5]}
            until(lambda wanted=wanted: {*curves.all_inner_texts()} == wanted)
        tab.click("#columns summary")
        tab.get_by_label("learners.optimizer.lr").uncheck()
        assert "optimizer" not in tab.inner_text("#runs thead")
    assert tab.said == []


# Keeps the texts of each canvas, and whether they lie inside it.
RECORD_TEXTS = """
const { fillText, clearRect } = CanvasRenderingContext2D.prototype;
Object.assign(CanvasRenderingContext2D.prototype, {
  clearRect(...all) { this.canvas.texts = []; clearRect.apply(this, all); },
  fillText(text, x, y, ...rest) {
    const { actualBoundingBoxLeft: left, actualBoundingBoxRight: right } = this.measureText(text);
    const ends = [x - left, x + right].map((x) => this.getTransform().transformPoint({ x, y }));
    const { width, height } = this.canvas;
    const inside = ends.every((p) => p.x >= 0 && p.x <= width && p.y >= 0 && p.y <= height);
    (this.canvas.texts ??= []).push([text, inside]);
    fillText.call(this, text, x, y, ...rest);
  },
});
"""


def canvas_texts(tab):
    return tab.locator("canvas").evaluate_all("all => all.flatMap((one) => one.texts ?? [])")


def test_problems_come_first_kills_are_marked_and_the_rest_is_folded(tab, tmp_path):
    tab.add_init_script(RECORD_TEXTS)
    write_run(tmp_path, [1.0, 0.5])
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        journal.write("learner/lost", learner="learner-1", step=21)
        journal.write("log/warning", process="driver", why=MARKUP)
        tab.goto(url)
        tab.get_by_role("link", name="1 fault, 1 warning").wait_for()
        assert MARKUP in tab.locator("main > :visible").first.inner_text()
        until(lambda: ["learner-1 lost", True] in canvas_texts(tab))
        assert tab.locator("img, details[open]:visible").count() == 0
        tab.get_by_role("link", name="Events").click()
        until(lambda: "events" in (tab.evaluate("recall('unfolded')") or ()))
        tab.reload()
        tab.wait_for_selector("#notes li")
    assert tab.said == []


@pytest.mark.parametrize("width", [390, 1366])
def test_no_label_is_clipped(tab, tmp_path, width):
    tab.add_init_script(RECORD_TEXTS)
    tab.set_viewport_size({"width": width, "height": 768})
    axis = ("momentum across the flow [m c]", -0.004453, 0.004863)
    image = encode_thumbnail("truth", "w" * 70, "% of all", -1.23e-12 * np.eye(4), x=axis, y=axis)
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        journal.write("learner/picture", step=1, **image)
        journal.write("learner/join", learner="learner-12-stage-3")
        for i in range(2):
            terms = {"W" * 60: -1.2345e-11 - i * 1e-13, "b": -0.004453 + i * 1e-6}
            journal.write("learner/heldout_loss", step=10**9 * i, value=1, terms=terms)
        open_unfolded(tab, url)
        wanted = {"-0.004453", "0.004863", "learner-12-stage-3", "1000000000"}
        until(lambda: wanted <= dict(canvas_texts(tab)).keys() and tab.evaluate("!asking"))
        assert [text for text, inside in canvas_texts(tab) if not inside] == []
        too_wide = "all => all.filter((one) => one.scrollWidth > one.clientWidth + 1).length"
        assert tab.locator("html, figcaption, .u-legend").evaluate_all(too_wide) == 0
    assert tab.said == []


@pytest.mark.parametrize("start", [1.7e9 + 0.25, 1.7e9 + 0.9997])  # uPlot rounds the second one up
def test_a_short_time_axis_names_each_second_once(tab, tmp_path, monkeypatch, start):
    tab.add_init_script(RECORD_TEXTS)
    tab.set_viewport_size({"width": 1366, "height": 768})
    monkeypatch.setattr("workflow.state.journal.time", SimpleNamespace(time=lambda: start))
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        journal.write("learner/join", learner="learner-0")
        journal.write("run/end", value="ended")
        open_unfolded(tab, url)
        until(lambda: tab.evaluate("since >= 2 && !asking"))
        lanes = tab.locator("canvas").evaluate_all("all => all.map((one) => one.texts ?? [])")
        [texts] = [texts for texts in lanes if "learner-0" in dict(texts)]
        second = time.strftime("%H:%M:%S", time.localtime(1.7e9 + 1))
        assert [text for text in texts if ":" in text[0]] == [[second, True]]


def test_incidents_appear_as_text(tab, tmp_path):
    cluster = Cluster()
    (tmp_path / "telemetry").mkdir()
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        journal.heartbeat()
        tab.goto(f"{url}#diagnosis")
        cluster.run(5)
        cluster.result.save(tmp_path)
        tab.locator("#diagnosis").get_by_text("no fault found").wait_for()
        cluster.run(5, delayed("n2"), lambda s: s.update(facts=[("shard-0", "died", MARKUP)]))
        cluster.result.save(tmp_path)
        tab.locator("#diagnosis tr", has_text="n2").get_by_text("delay", exact=True).wait_for()
        assert MARKUP in tab.inner_text("#diagnosis")
    assert tab.said == []


def test_the_legend_follows_the_latest_value(tab, tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        tab.goto(url)
        for step, value in enumerate((0.75, 0.25, 0.125)):
            journal.write("learner/heldout_loss", step=step, value=value)
            tab.locator("#learning .u-legend").get_by_text(str(value)).wait_for()
        tab.locator("#learning .u-over").hover()
        tab.locator("#learning .u-legend").get_by_text("0.25").wait_for()
        journal.write("learner/lr", step=0, value=0.5)
        tab.get_by_role("link", name="Scores and loss terms").click()
        tab.get_by_text("Learning rate: 0.5").wait_for()
        journal.write("learner/lr", step=1, value=0.4)  # no longer constant, so it gets a chart
        tab.locator("figure", has_text="Learning rate").locator("canvas").wait_for()
    assert tab.said == []


@pytest.mark.parametrize("last", [1e-30, 3e38])
def test_extreme_losses_have_an_axis_and_late_steps_all_their_digits(tab, tmp_path, last):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        for step, value in enumerate((1.0, 2.0, last), 123456):
            journal.write("learner/heldout_loss", step=step, value=value)
        tab.goto(url)
        tab.wait_for_selector("#learning figure[data-scale=log] canvas")
        tab.locator("#learning .u-over").hover()
        tab.locator("#learning .u-legend").get_by_text("123457").wait_for()
        labels = tab.evaluate("drawn.get(LOSS).uplot.axes[1]._values")
        assert 3 < len(set(labels)) == len(labels) < 15
        assert all("e" in label for label in labels)
    assert tab.said == []


def test_curves_that_cannot_be_drawn_say_why(tab, tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        journal.heartbeat()
        for step in range(50):
            terms = {"total": -1.0 - step, "odd": float("nan")}
            journal.write("learner/heldout_loss", step=step, value=terms["total"], terms=terms)
        tab.goto(f"{url}#scores")
        tab.select_option("#scale", "log")
        tab.wait_for_selector("#learning canvas")
        tab.get_by_text("No value so far was a finite number.").wait_for()
        assert "No training step was taken yet." not in tab.inner_text("#learning")
    assert tab.said == []


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [1024, 1366, 2560])
def test_nothing_lies_on_anything_else(finished, tab, width, scheme):
    tab.set_viewport_size({"width": width, "height": 768})
    tab.emulate_media(color_scheme=scheme)
    with page(finished) as url:
        open_unfolded(tab, url)
        for panel in PANELS:
            tab.wait_for_selector(f"#{panel} figure:visible[data-points]:not([data-points='0'])")
        boxes = [one.bounding_box() for one in tab.locator("figure, header, h2, dl").all()]
        wide = tab.evaluate("document.documentElement.scrollWidth")
    assert wide <= width
    shown = [box for box in boxes if box and box["height"] > 0]
    assert len(shown) > 20
    for a, b in combinations(shown, 2):
        beside = a["x"] + a["width"] <= b["x"] + 1 or b["x"] + b["width"] <= a["x"] + 1
        above = a["y"] + a["height"] <= b["y"] + 1 or b["y"] + b["height"] <= a["y"] + 1
        assert beside or above, (a, b)


def test_by_keyboard_a_chart_is_zoomed_and_saved(finished, tab):
    with page(finished) as url:
        tab.goto(url)
        chart = tab.locator("#learning figure").first
        chart.locator("canvas").wait_for()
        whole = points(chart)
        chart.focus()
        tab.keyboard.press("+")
        until(lambda: points(chart) < whole)
        tab.keyboard.press("0")
        until(lambda: points(chart) == whole)
        for kind, begins in (("PNG", b"\x89PNG"), ("CSV", b"curve")):
            with tab.expect_download() as saving:
                chart.get_by_role("button", name=kind).click()
            assert saving.value.path().read_bytes().startswith(begins)


@pytest.mark.serial
def test_a_run_is_followed_within_two_seconds_and_lost_within_five_of_its_death(
    tab, tmp_path, small_yaml
):
    (tmp_path / "small.yaml").write_text(small_yaml)
    command = ["run", "small.yaml", "source.producer.last_step=100000"]
    with subprocess.Popen(
        [
            sys.executable,
            "-m",
            "workflow.commands.cli",
            *command,
            "--inline",
            "--page",
            "--out",
            "run",
        ],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.getcwd()},
        stdout=subprocess.PIPE,
        text=True,
    ) as run:
        try:
            assert run.stdout is not None
            tab.goto(next(line for line in run.stdout if line.startswith("page: ")).split()[1])
            tab.wait_for_selector("#learning figure[data-points]:not([data-points='0'])")
            assert tab.inner_text("#state") == "running"
            waited = [seconds_behind(tab, tmp_path / "run") for _ in range(5)]
        finally:
            run.kill()
        run.wait()
        died = time.monotonic()
        until(lambda: tab.inner_text("#state") == "lost")
        assert time.monotonic() - died < 5
        assert str(run.pid) in tab.inner_text("#why")
    assert sorted(waited)[2] < 2, waited


def seconds_behind(tab, folder):
    """How long it takes until the page has every step that is in the journal now."""
    written = {e["step"] for e in read_journal(folder) if e["event"] == "learner/loss"}
    began = time.monotonic()
    until(lambda: points(tab.locator("#learning figure").first) >= len(written))
    return time.monotonic() - began


def points(chart):
    return int(chart.get_attribute("data-points"))


def test_the_figures_and_numbers_of_callbacks_are_shown(tab, tmp_path):
    run = billow.run(with_callbacks(pictures), out=tmp_path / "run", inline=True)
    with page(run.folder) as url:
        tab.goto(f"{url}#callbacks")
        widths = "images => images.map((image) => image.naturalWidth)"
        until(lambda: tab.locator("#callbacks img:visible").evaluate_all(widths) == [100, 6, 5])
        tab.locator("#callbacks").get_by_text("n: 7 (constant)").wait_for()
        assert "../<b>" in tab.inner_text("#callbacks")
    assert tab.said == []


def test_a_sweep_grows_and_its_curves_change_their_axis(tab, tmp_path):
    with page(write_run(tmp_path / "a", [3.0, 2.0]), sweeps=[tmp_path]) as url:
        tab.goto(url)
        tab.locator("#learning canvas").first.wait_for()
        for count, name in enumerate("bc", 1):
            write_run(tmp_path / name, [4.0, count])
            tab.locator("#runs tbody tr").nth(count).wait_for()
        tab.select_option("#axis", "elapsed")
        legend = tab.locator("#learning .u-legend").first
        legend.get_by_text("elapsed").wait_for()
        legend.get_by_text("c: validation").wait_for()
        assert not tab.said
