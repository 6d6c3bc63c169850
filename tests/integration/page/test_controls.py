"""In a browser, the controls of the page and of its saved file do what they say."""

import csv
import io
import shutil
import threading

import numpy as np
import pytest
import yaml

import billow
from tests.support.pages import open_unfolded, page, until, write_run
from workflow.commands.cli.app import main
from workflow.monitor.page import server_main
from workflow.monitor.page.server import listen
from workflow.monitor.thumbnails import decode_thumbnail
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.state.journal import Journal, read_journal

pytestmark = pytest.mark.slow

RECORD = "</script><!--<img src=x onerror=alert(1)>"
LOSSES = {"a": 0.5, "b": 0.01, "lr=3": 0.04}  # the last one, by run


@pytest.fixture(scope="module")
def losing(tmp_path_factory):
    """A model that has hardly learned to predict a field, which changes slowly."""
    folder = tmp_path_factory.mktemp("losing")
    x, y = np.meshgrid(np.arange(12), np.arange(8))
    with billow.Writer(folder / "u.bp5") as writer:
        for step in range(30):
            writer.write(step, {RECORD: np.sin(x / 2 + step / 20) * np.cos(y / 2)})
    network = {"use": "torch.nn:Conv2d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    step = {"use": "transforms.fields:NextStep", "records": [RECORD], "unroll": 3}
    config = {
        "source": {"contact": str(folder / "u.bp5")},
        "transforms": {"chain": [step]},
        "replay": {"batches_per_sample": 10},
        "learners": {
            "count": 1,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:SGD", "lr": 1e-4},
        },
    }
    return billow.run(config, out=folder / "run", inline=True)


def figure(tab, name):
    return tab.locator(f"figure[data-name='{name}']")


def download(tab, name, kind):
    with tab.expect_download() as saving:
        figure(tab, name).get_by_role("button", name=kind).click()
    return saving.value.path().read_bytes()


def downloaded_rows(tab, name):
    return [*csv.reader(io.StringIO(download(tab, name, "CSV").decode()))][1:]


def settle(tab):
    """Wait for a whole poll with the present settings. One under way may have older ones."""
    until(lambda: tab.evaluate("since > 0 && !asking && turn().then(() => true)"))


def on_display(tab):
    """Return the texts of the page, and what its charts say of their data."""
    parts = "#state, #progress, #verdict, #alerts, #flow, dl, #ledger, .table, .u-legend"
    charts = tab.locator("figure:visible").evaluate_all("all => all.map((one) => one.ariaLabel)")
    return tab.locator(parts).all_inner_texts(), charts


@pytest.mark.parametrize("width", [390, 1366])
def test_the_saved_file_is_the_page_and_needs_no_server(losing, tab, tmp_path, width):
    file = tmp_path / "report.html"
    assert main(["report", str(losing.folder), "--out", str(file)]) == 0
    tab.set_viewport_size({"width": width, "height": 768})

    def use(url):
        open_unfolded(tab, url)
        tab.locator("#why", has_text="reading the journal").wait_for(state="detached")
        figure(tab, "reducer/norms").locator("canvas").wait_for(state="attached")
        until(lambda: tab.locator("#fields canvas:visible").count() == 3)
        for control, choice in [("#mean", "10"), ("#axis", "samples"), ("#axis", "elapsed")]:
            tab.select_option(control, choice)
            settle(tab)
            yield on_display(tab)
        tab.locator("#horizon").fill("0")
        tab.locator("[data-name='rollout/truth'][aria-label*='horizon 1,']").wait_for()
        settle(tab)
        yield on_display(tab)

    with page(losing.folder) as url:
        live = [*use(url)]
        tab.goto("about:blank")
    tab.asked.clear()
    assert [*use(file.as_uri())] == live
    assert tab.asked == [file.as_uri()]
    assert tab.get_attribute("#verdict", "class") == "bad"
    assert "saved on" in tab.inner_text("#why")
    assert f"{RECORD}: truth" in tab.inner_text("#fields")
    assert tab.locator("img, figure button:text-is('CSV')").count() == 0
    assert tab.evaluate("document.documentElement.scrollWidth") == width
    assert tab.locator("#ledger h3").bounding_box()["height"] < 60
    assert download(tab, "fields/" + RECORD + " truth", "PNG").startswith(b"\x89PNG")
    tab.evaluate("scrollTo(0, 0)")
    tab.screenshot(path=tmp_path / "saved.png", full_page=True)
    assert tab.said == []


def test_a_download_is_the_frame_on_display_and_pictures_are_level(losing, tab):
    film = [e for e in read_journal(losing.folder) if e["event"] == "learner/rollout_film"][-1]
    frame = film["frames"][1]
    assert frame is not film["frames"][-1]
    tab.set_viewport_size({"width": 1200, "height": 768})
    with page(losing.folder) as url:
        tab.goto(url)
        tab.locator("#horizon").fill("1")
        tab.locator(f"#rollout [aria-label*='horizon {frame['steps']},']").nth(1).wait_for()
        rows = np.array(downloaded_rows(tab, "rollout/truth"), float)
        truth, prediction = (figure(tab, f"rollout/{name}") for name in ("truth", "prediction"))
        captions = [one.locator("figcaption > div").bounding_box() for one in (truth, prediction)]
        pictures = [one.locator("canvas").bounding_box() for one in (truth, prediction)]
        legend = figure(tab, "rollout/error").locator(".u-legend").inner_text()
    assert set(rows[:, 0]) == {frame["steps"]}
    np.testing.assert_allclose(rows[:, 3], decode_thumbnail(frame["images"][0]).ravel(), atol=1e-5)
    assert captions[0]["height"] > captions[1]["height"]
    assert pictures[0]["y"] == pictures[1]["y"]
    assert "".join(legend.split()) == "modelpersistence"


def test_a_download_has_the_range_the_smoothing_and_the_curves_on_display(tab, tmp_path):
    losses = np.random.default_rng(0).random(401)
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal, page(tmp_path) as url:
        for step, loss in enumerate(losses):
            journal.write("learner/loss", step=step, value=loss)
            journal.write("reduce/update", step=step)
            if step % 10 == 0:
                journal.write("learner/heldout_loss", step=step, value=loss)
        tab.goto(url)
        tab.locator("#learning figure[data-points='442']").wait_for()
        tab.select_option("#mean", "10")
        figure(tab, "learning/total").press("+")
        settle(tab)
        both = downloaded_rows(tab, "learning/total")
        tab.locator("#learning .u-label", has_text="validation").click()
        training = downloaded_rows(tab, "learning/total")
    assert [float(x) for _, x, _ in training] == [*range(100, 301)]
    means = [losses[step - 9 : step + 1].mean() for step in range(100, 301)]
    assert [float(y) for _, _, y in training] == pytest.approx(means)
    assert [float(y) for name, _, y in both if name == "held out"] == [*losses[100:301:10]]


@pytest.fixture
def three_runs(tmp_path):
    runs = [write_run(tmp_path / name, [1.0, loss]) for name, loss in LOSSES.items()]
    for run, steps in zip(runs, (7, 100, 100), strict=True):
        config = {"source": {"ensemble": {"members": 6}}, "learners": {"count": steps}}
        config["name"] = "heat"
        (run / "config.yaml").write_text(yaml.safe_dump(config))
        verdict = RolloutVerdict(tried=1, steps_in_range=steps, leaves_range=steps < 100)
        with Journal(run / "journal" / "run.jsonl", "run") as journal:
            journal.write("validation/rollout", step=20, verdict=verdict.to_stored())
    with page(runs[0], others=runs[1:]) as url:
        yield url


def test_the_filter_searches_what_is_shown_or_named(three_runs, tab):
    tab.goto(three_runs)
    tab.locator("#why", has_text="3 ended").wait_for()
    for text, names in {
        "members=6": [*LOSSES],
        "source.ensemble.members != 6": [],
        "HEAT": [],
        "name!=b": ["a", "lr=3"],
        "count==7": ["a"],
        "100": ["b", "lr=3"],
        "loss<0.05": ["b", "lr=3"],
        "last_validation_loss>=0.04 count=100": ["lr=3"],
        "diverges": ["a"],
        "steps_in_range<10": ["a"],
        "lr=3": ["lr=3"],
    }.items():
        tab.fill("#filter", text)
        assert sorted(tab.locator("#runs a:visible").all_inner_texts()) == names, text
        assert tab.inner_text("#matches") == f"{len(names)} of 3 runs"
    for text, fault in {
        "membres=6": 'no column or config key is named "membres"',
        "count<abc": '"abc" is not a number',
        "state>3": '"state" is not a number',
        "count=>7": '"=>" is none of = != < <= > >=',
        "count<": '"count<" lacks a value',
    }.items():
        tab.fill("#filter", text)
        assert tab.inner_text("#matches") == f"0 of 3 runs; {fault}"
    assert tab.said == []


def test_the_rows_on_display_are_downloaded_in_their_order(three_runs, tab):
    tab.goto(three_runs)
    tab.locator("#why", has_text="3 ended").wait_for()
    tab.locator("#runs th button", has_text="Best validation loss").click()
    tab.fill("#filter", "count=100")
    with tab.expect_download() as saving:
        tab.click("#download")
    rows = [*csv.DictReader(io.StringIO(saving.value.path().read_text()))]
    shown = [(row["run"], row["best validation"], row["learners.count"]) for row in rows]
    assert shown == [("b", "0.01", "100"), ("lr=3", "0.04", "100")]


def test_a_hidden_curve_stays_hidden_on_another_axis(tab, tmp_path):
    with page(write_run(tmp_path, [1.0, 0.5, 0.2])) as url:
        tab.goto(url)
        tab.locator("#learning .u-label", has_text="validation").click()
        tab.select_option("#axis", "elapsed")
        tab.locator("#learning .u-label", has_text="elapsed").wait_for()
        assert tab.locator("#learning .u-off .u-label").all_inner_texts() == ["validation"]


def test_the_page_of_a_run_follows_the_next_one_in_its_deleted_folder(tab, tmp_path, monkeypatch):
    monkeypatch.setattr(server_main, "VIEWER_TIMEOUT_S", 5.0)
    folder = write_run(tmp_path / "run", [1.0])
    listening, token, url = listen()
    serving = threading.Thread(target=server_main.serve, args=(listening, folder, -1, token))
    serving.start()
    tab.goto(url)
    tab.locator("#progress", has_text="10 steps").wait_for()
    shutil.rmtree(folder)
    tab.wait_for_timeout(2500)  # the server looks for its folder once a second
    write_run(folder, [1.0, 0.5])
    tab.locator("#progress", has_text="20 steps").wait_for()
    tab.goto("about:blank")
    shutil.rmtree(folder)
    serving.join(30)
    assert not serving.is_alive()


def test_the_table_is_as_it_was_left(three_runs, tab):
    tab.goto(three_runs)
    tab.locator("#why", has_text="3 ended").wait_for()
    tab.locator("#runs th button", has_text="Best validation loss").click()
    tab.get_by_label("Draw the curves of b").uncheck()
    tab.fill("#filter", "loss<0.05")
    for come_back in (tab.go_back, tab.get_by_role("link", name="All runs").click):
        tab.get_by_role("link", name="b", exact=True).click()
        tab.locator("#name:text-is('b')").wait_for()
        come_back()
        tab.locator("#why", has_text="3 ended").wait_for()
        assert tab.locator("#runs a:visible").all_inner_texts() == ["b", "lr=3"]
        assert not tab.get_by_label("Draw the curves of b").is_checked()
    assert tab.said == []
