"""Field previews, baselines, ensemble progress and the config, from events to chart data."""

import json
import math

import numpy as np
import pytest

from workflow.commands.cli.app import main
from workflow.monitor.page.charts import to_csv
from workflow.monitor.page.reader import CHARTS_FORMAT
from workflow.monitor.page.state import PageState
from workflow.monitor.previews.field_previews import PANELS, field_previews
from workflow.monitor.snapshot_folder import Snapshot, SnapshotFolder
from workflow.monitor.thumbnails import decode_thumbnail
from workflow.state.journal import encode
from workflow.state.journal_reader import JournalTail


@pytest.fixture
def page(tmp_path):
    return PageState(tmp_path)


def feed(page, kind, **fields):
    page.take(json.loads(encode({"t": 1.0, "source": "run", "event": kind, "step": 5, **fields})))


def preview(page, truth, prediction, name="u"):
    for event in field_previews(truth[None], prediction[None], records=[name]):
        feed(page, "learner/field", window="heat/3", **event)


def drawn(page, name):
    return page.charts[name].drawn(-math.inf, math.inf, width=2, mean=1)


def words(page, label):
    rows = page.news(0, 1.0)["words"].values()
    return next(text for panel in rows for name, text, _ in panel if name == label)


@pytest.mark.parametrize("offset", [0, 300])
def test_truth_prediction_and_error_share_a_scale(page, offset):
    truth = np.linspace(-2, 2, 24).reshape(4, 6)
    preview(page, offset + truth, offset + 0.9 * truth)
    images = [drawn(page, f"fields/u {panel}")["picture"] for panel in PANELS]
    expected = [[offset - 2, offset + 2]] * 2 + [[-2, 2]]
    np.testing.assert_allclose([image["scale"] for image in images], expected)
    np.testing.assert_allclose(decode_thumbnail(images[2]), -0.1 * truth, atol=1e-3)
    assert images[2]["what"] == f"RMS {0.1 * truth.std():.3g}"


def test_a_volume_shows_its_middle_planes(page):
    u = np.random.default_rng(0).random((4, 6, 8))
    preview(page, u, u)
    for plane, values, axes in (
        ("z=2", u[2], "xy"),
        ("y=3", u[:, 3], "xz"),
        ("x=4", u[..., 4], "yz"),
    ):
        image = drawn(page, f"fields/u at {plane} truth")["picture"]
        np.testing.assert_allclose(decode_thumbnail(image), values, atol=1 / 255)
        assert image["x"][0][0] + image["y"][0][0] == axes


def test_a_line_shows_curves_and_survives_the_cache(page, tmp_path):
    preview(page, np.array([1.0, 2, 3]), np.array([1.5, np.nan, 2]), name="=u")
    snapshots = SnapshotFolder(tmp_path, CHARTS_FORMAT)
    snapshots.save(Snapshot(page.overview, page), JournalTail(tmp_path))
    error = drawn(snapshots.load(JournalTail(tmp_path)).charts, "fields/=u error")
    assert (error["curves"][0]["x"], error["curves"][0]["y"]) == ([0, 2], [0.5, -1])
    assert "NOT FINITE" in error["caption"]
    assert ",=u" not in to_csv(drawn(page, "fields/=u error"))


@pytest.mark.parametrize("shape", [(20, 10**4), (8, 384, 384), (3, 40, 96, 96), (1,)])
def test_a_preview_has_a_bounded_size(shape):
    field = np.random.default_rng(0).random(shape)
    assert 0 < sum(len(encode(e)) for e in field_previews(field, -field, records=["E"])) < 230_000


@pytest.mark.parametrize(
    ("value", "verdict"),
    [
        (
            0.1,
            ". The model wins against: mean, nearest. Its error is 0.50 times that of the "
            "best baseline, nearest",
        ),
        (0.2, ". The model ties with nearest"),
        (math.nan, ". The model LOSES to: mean, nearest"),
    ],
)
def test_the_model_is_compared_with_baselines(page, value, verdict):
    baselines = {"mean": 0.5, "nearest": 0.2}
    feed(page, "validation/baselines", metric="W1", value=value, baselines=baselines, floor=0.01)
    assert (
        words(page, "baselines")
        == f"W1: model {value}, mean 0.5, nearest 0.2, sampling floor 0.01{verdict}"
    )
    curves = drawn(page, "learning/baselines W1")["curves"]
    np.testing.assert_equal([curve["latest"] for curve in curves], [value, 0.5, 0.2, 0.01])


def test_each_member_is_counted_in_its_latest_state(page):
    for member, state in ((0, "running"), (0, "retrying"), (1, "failed"), (0, "done")):
        about = {"attempt": 2, "parameters": {"alpha": 0.25}, "held_out": True, "total": 5}
        feed(page, "ensemble/member", member=member, state=state, **about)
    assert words(page, "ensemble") == "1 of 5 members done, 1 failed"
    ensemble = page.news(0, 1.0)["ensemble"]
    assert dict(ensemble["parts"])["not started"] == 3
    assert ensemble["members"] == [["1", "failed", "2", "validation", "alpha=0.25"]]


def test_the_latest_value_survives_downsampling(page):
    for step, value in enumerate([1.0, 9.0] * 20 + [4.0]):
        feed(page, "learner/lr", step=step, value=value)
    assert drawn(page, "learning/learning rate")["curves"][0]["latest"] == 4.0


def test_text_and_legend_agree_when_a_learner_computes_two_batches(page):
    for part, value in enumerate((1.0, 3.0)):
        feed(page, "learner/loss", learner="learner-0", part=part, value=value)
    feed(page, "reduce/update")
    assert words(page, "loss") == "2 -> 2"
    assert drawn(page, "learning/total")["curves"][0]["latest"] == 2


def test_the_config_is_sent_once_and_never_through_a_link(page, tmp_path):
    config = tmp_path / "config.yaml"
    config.write_text("seed: 1\n")
    assert [page.news(since, 1.0)["config"] for since in (0, 7)] == ["seed: 1\n", None]
    config.symlink_to(config.rename(tmp_path / "private"))
    assert page.news(0, 1.0)["config"] == ""


def test_watch_refuses_once_with_page(tmp_path, capsys):
    (tmp_path / "journal").mkdir()
    assert main(["watch", str(tmp_path), "--page", "--once"]) == 2
    assert "--once prints" in capsys.readouterr().err
