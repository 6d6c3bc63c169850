"""A `reducer.use` class on several reducers gives the weights that it gives on one."""

from dataclasses import dataclass, replace

import numpy as np
import pytest

import billow
from learners.peers import chunks
from learners.peers.in_process import InProcessTransport
from learners.reducers.reducer import Reducer
from tests.support.runs import SMALL
from workflow.commands.cli.app import main
from workflow.errors import ConfigError

SHORT = ("limits.max_steps=6", "replay.batches_per_sample=8", "learners.count=4")
USE, COUNT = "reducer.use=learners.reducers.reducer:Reducer", "reducer.count=2"
REPLICAS, RING = "reducer.replicas=3", "reducer.averaging=Ring"
SPARSE = "reducer.compression={use: 'learners.reducers.compression:HardThreshold'}"
MOMENTUM = f"reducer.use={__name__}:Momentum"


class Momentum(Reducer):
    """Keeps state for each coordinate."""

    by_column = True
    previous = np.zeros(1, np.float32)

    def reduce(self, step, *gradients):
        metrics, update = super().reduce(step, *gradients)
        self.previous = update.values + 0.5 * self.previous
        return metrics, replace(update, values=self.previous)

    def state(self):
        return {"previous": self.previous}

    def load_state(self, state):
        self.previous = state["previous"]


class Normalising(Reducer):
    """Needs whole gradients, although its base class does not."""

    def reduce(self, step, *gradients):
        metrics, update = super().reduce(step, *gradients)
        return metrics, replace(update, values=update.values / metrics["norm"])


@dataclass
class NanAtTheEnd:
    def __call__(self, values, *, step, rng):
        return np.append(values[:-1], np.float32("nan"))


@pytest.mark.medium
def test_the_documented_class_trains_on_several_reducers(run_small, reference_run):
    expected, sharded = reference_run(*SHORT), run_small(*SHORT, USE, COUNT, inline=True)
    assert sharded.summary["weights_digest"] == expected.summary["weights_digest"]
    ours, theirs = (run.events("reduce/update")[-1] for run in (sharded, expected))
    for key in ("norm", "norms", "cosines"):
        assert ours[key] == pytest.approx(theirs[key], rel=1e-4)


@pytest.mark.medium
def test_chunks_of_voted_gradients_have_their_own_digests(run_small, reference_run):
    voted = ("reducer.redundancy=3", "reducer.use=tests.support.plugins.voted_reducer:VotedReducer")
    sharded = run_small(*SHORT, *voted, COUNT, inline=True)
    assert sharded.summary["weights_digest"] == reference_run(*SHORT).summary["weights_digest"]


@pytest.mark.medium
def test_a_gradient_that_one_chunk_rejects_is_left_out_of_all(run_small):
    attack = f"learners.attacks={{1: {{use: '{__name__}:NanAtTheEnd'}}}}"
    common = (*SHORT, USE, "reducer.rule=trimmed_mean", attack)
    whole = run_small(*common, inline=True, name="whole")
    sharded = run_small(*common, COUNT, REPLICAS, inline=True, name="sharded")
    assert sharded.summary["weights_digest"] == whole.summary["weights_digest"]
    assert set(sharded.summary["suspects"]) == {"learner-1"}
    assert not sharded.summary["updates_skipped"]


@pytest.mark.medium
def test_each_reducer_resumes_with_the_state_of_its_chunk(run_small, tmp_path):
    whole = run_small(*SHORT, MOMENTUM, inline=True, name="whole")
    sharded = run_small(
        *SHORT, MOMENTUM, COUNT, REPLICAS, "learners.checkpoint_every=3", inline=True
    )
    first = min((sharded.folder / "checkpoints").iterdir())
    resumed = billow.resume(first, out=tmp_path / "resumed", inline=True)
    assert first.name == "step-000003"
    assert sharded.summary["weights_digest"] == whole.summary["weights_digest"]
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]


def test_a_class_gets_whole_gradients_where_others_are_sent_in_buckets(
    run_small, reference_run, monkeypatch
):
    expected = reference_run(*SHORT)
    monkeypatch.setattr(chunks, "BUCKET", 1000)
    monkeypatch.setattr(InProcessTransport, "overlaps", True)
    finished = run_small(*SHORT, USE, inline=True)
    assert finished.summary["weights_digest"] == expected.summary["weights_digest"]


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ([f"reducer.use={__name__}:Normalising"], "by_column = True"),
        ([USE, "reducer.rule=geometric_median"], "needs whole gradients"),
        ([USE, RING], "reducer.averaging would"),
        ([USE, SPARSE], "reducer.compression would"),
    ],
)
def test_what_needs_more_than_a_chunk_is_refused(run_small, settings, problem):
    with pytest.raises(ConfigError, match=f"reducer.count is 2.*{problem}"):
        run_small(*SHORT, COUNT, *settings, inline=True)


def test_billow_check_names_reducer_count(tmp_path, capsys):
    (tmp_path / "c.yaml").write_text(SMALL)
    assert main(["check", str(tmp_path / "c.yaml"), COUNT, USE]) == 0
    assert main(["check", str(tmp_path / "c.yaml"), COUNT, f"reducer.use={__name__}:Normalising"])
    assert "reducer.count" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("ray_session")
@pytest.mark.parametrize("settings", [(USE, COUNT), (COUNT, REPLICAS, RING)], ids=["use", "ring"])
def test_a_killed_reducer_and_a_resume_change_no_bit(run_small, reference_run, tmp_path, settings):
    common = ("limits.max_steps=12", "replay.batches_per_sample=8", "learners.checkpoint_every=8")
    expected = reference_run(*common).summary["weights_digest"]
    killed = run_small(*common, *settings, "faults=[{at_step: 4, actor: reducer-1}]", inline=False)
    assert killed.summary["weights_digest"] == expected, killed.explain()
    assert [e["node"] for e in killed.events("reducer/lost")] == ["reducer-1"]
    first = min((killed.folder / "checkpoints").iterdir())
    assert first.name == "step-000008"
    resumed = billow.resume(first, "faults=[]", out=tmp_path / "resumed")
    assert resumed.summary["weights_digest"] == expected
