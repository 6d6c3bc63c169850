"""The classifiers and the walk on the recorded table of real faults."""

import numpy as np
import pytest

from benchmarks.diagnosis.diagnosis import DOUBLE, answers, metrics, n_sigma, on_graph
from workflow.commands.drill.table import load_table, train
from workflow.errors import ConfigError
from workflow.monitor.diagnosis.forest import Forest, grow
from workflow.monitor.diagnosis.graph import walk
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.models import load_classifier, save_classifier
from workflow.monitor.diagnosis.rocknet_training import train_rocknet


@pytest.fixture(scope="module")
def table():
    return {one.name: one for one in load_table() if one.name != DOUBLE}


@pytest.fixture(scope="module")
def few(table):
    windows = table["votes"].windows[:80]
    return windows, [table["votes"].labels(window) for window in windows]


@pytest.mark.slow
def test_an_unseen_workload_is_diagnosed(table):
    faults = [fault for one in table.values() for fault in one.faults]
    assert len(faults) >= 300
    assert {fault["type"] for fault in faults} == set(CLASSES[1:])
    unseen = table["ring"]
    forest = train([one for one in table.values() if one is not unseen])
    found, baseline = (metrics([*answers(m, unseen)]) for m in (on_graph(forest), n_sigma(unseen)))
    assert found["AC@1"] >= max(0.95, baseline["AC@1"])
    assert found["type macro-F1"] >= 0.9


@pytest.mark.medium
def test_saved_trees_predict_what_scikit_learn_does(few, tmp_path):
    rows = np.vstack([window.pair_features() for window in few[0]])
    labels = np.concatenate([label[w.pairs[:, 0]] for w, label in zip(*few, strict=True)])
    fitted = grow(rows[::2], labels[::2], seed=1)
    save_classifier(Forest.from_sklearn(fitted), tmp_path / "model")
    ours = load_classifier(tmp_path / "model").predict(rows)
    assert len(fitted.classes_) > 3
    np.testing.assert_allclose(ours[:, fitted.classes_], fitted.predict_proba(rows), atol=0.005)


@pytest.mark.slow
def test_rocknet_does_not_depend_on_the_number_of_agents(few, tmp_path):
    alone, split = (train_rocknet(*few, agents=agents) for agents in (1, 3))
    np.testing.assert_allclose(split.weights, alone.weights, atol=1e-8)
    shard, series = alone.shards(5)[0], few[0][-1].series()
    assert len(shard.kernels) == len(alone.kernels) / 5
    assert shard.logits(shard.features(series)).shape == (len(series), len(CLASSES))
    save_classifier(alone, tmp_path / "model")
    loaded = load_classifier(tmp_path / "model")
    guesses = np.concatenate([loaded.states(window).argmax(axis=1) for window in few[0]])
    labels = np.concatenate([label[w.pairs[:, 0]] for w, label in zip(*few, strict=True)])
    assert np.mean((guesses == labels)[labels > 0]) > 0.8


def test_the_walk_follows_a_chain_of_blame_to_its_end():
    pairs = np.array([(1, 0), (0, 1), (2, 1), (1, 2), (3, 2), (2, 3)])
    blame = np.array([0.9, 0, 0.9, 0, 0.8, 0])
    visits = walk(pairs, np.stack([1 - blame, blame], axis=1), 5)
    assert visits.sum() == pytest.approx(1)
    assert np.argsort(visits).tolist() == [4, 0, 1, 2, 3]


def test_other_files_are_refused_as_classifiers(tmp_path):
    np.savez(tmp_path / "pickled.npz", about=np.array([{"format": 1}], object))
    np.savez(tmp_path / "newer.npz", about='{"format": 2}')
    (tmp_path / "text.npz").write_text("text")
    for name in ("pickled", "newer", "text", "absent"):
        with pytest.raises(ConfigError, match="Cannot load the classifier"):
            load_classifier(tmp_path / f"{name}.npz")
