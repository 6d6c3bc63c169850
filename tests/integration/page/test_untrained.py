"""No picture or score of an untrained model passes for a result."""

import numpy as np
import pytest

import billow
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.monitor.thumbnails import decode_thumbnail
from workflow.state.journal import read_journal

UNTRAINED = (
    "learners.optimizer={use: 'torch.optim:SGD', lr: 1e-30}",
    "learners.schedule=null",
    "learners.count=1",
    "reducer.rule=mean",
    "replay.batches_per_sample=0.1",
    "limits.steps_after_end=1",
)
# The other examples repeat one of these models.
EXAMPLES = ("first-run", "khi-laptop", "khi-inversion", "khi-fields")


@pytest.mark.slow
@pytest.mark.parametrize("name", EXAMPLES)
def test_every_picture_and_score_looks_untrained(tmp_path, name):
    run = billow.run(
        EXAMPLES_FOLDER / f"{name}.yaml", *UNTRAINED, inline=True, out=tmp_path / "run"
    )
    events = [*read_journal(run.folder)]
    scores = {e["metric"]: e for e in events if e["event"] == "validation/baselines"}
    assert scores
    for metric, score in scores.items():
        assert score["value"] > 0.9 * min(score["baselines"].values()), metric

    pictures = {e["name"]: decode_thumbnail(e) for e in events if e["event"] == "learner/picture"}
    assert ("model" in pictures) == (name != "khi-fields")
    for shown in pictures.keys() & {"model", "vortex_model"}:
        truth = pictures[shown.replace("model", "truth")]
        assert np.nansum(abs(pictures[shown] - truth)) > 0.5 * np.nansum(truth), shown

    inversions = [event["shares"] for event in events if event["event"] == "learner/inversion"]
    assert bool(inversions) == (name in ("first-run", "khi-inversion"))
    for shares in inversions:
        assert np.abs(np.subtract(shares["draw 1"][1], shares["truth"][1])).sum() > 50
