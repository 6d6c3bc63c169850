"""The default state classifier: extremely randomised trees over ordered pairs of nodes.

scikit-learn grows the trees. They are kept as plain arrays, so using them needs only NumPy.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.window import Window
from workflow.system.install import install_command

TREES, MAX_DEPTH = 50, 40


def grow(samples: Array, labels: Array, *, seed: int) -> Any:
    """Return a fitted scikit-learn classifier. Rows with a negative label are ignored."""
    try:
        from sklearn.ensemble import ExtraTreesClassifier
    except ImportError as e:
        raise ConfigError(f"Training needs scikit-learn: {install_command('diagnosis')}") from e
    trees = ExtraTreesClassifier(
        TREES, max_depth=MAX_DEPTH, min_samples_leaf=2, max_features=0.4, random_state=seed
    )
    return trees.fit(np.asfortranarray(samples[labels >= 0]), labels[labels >= 0])


@dataclass(frozen=True, kw_only=True)
class Forest:
    """All trees' nodes in one list. Both `children` of a leaf are the leaf itself."""

    roots: Array  # (trees,)
    features: Array  # (nodes,)
    thresholds: Array  # (nodes,)
    children: Array  # (nodes, 2)
    shares: Array  # (nodes, CLASSES) of 255

    @classmethod
    def fit(cls, windows: Sequence[Window], labels: Sequence[Array], *, seed: int = 0) -> Forest:
        """Train on windows, given the index into CLASSES of each node, or -1 to ignore it."""
        samples, classes, rng = [], [], np.random.default_rng(seed)
        for window, label in zip(windows, labels, strict=True):
            own = window.pairs[:, 0]
            affected = window.profiles[:, 1:].max(axis=1) >= 1.25
            chance = np.where(label > 0, 0.6, np.where(affected, 0.1, 0.02))  # most rows are alike
            kept = rng.random(len(own)) < chance[own]
            samples.append(window.pair_features()[kept])
            classes.append(label[own][kept])
        return cls.from_sklearn(grow(np.vstack(samples), np.concatenate(classes), seed=seed))

    @classmethod
    def from_sklearn(cls, fitted: Any) -> Forest:
        trees = [estimator.tree_ for estimator in fitted.estimators_]
        sizes = [tree.node_count for tree in trees]
        roots = np.cumsum([0, *sizes[:-1]])
        children = np.vstack([np.stack([t.children_left, t.children_right], 1) for t in trees])
        leaves = children[:, 0] < 0
        children += np.repeat(roots, sizes)[:, None]
        children[leaves] = np.flatnonzero(leaves)[:, None]
        shares = np.zeros((len(children), len(CLASSES)), np.uint8)
        shares[:, fitted.classes_] = np.round(255 * np.vstack([t.value[:, 0] for t in trees]))
        return cls(
            roots=roots,
            features=np.concatenate([t.feature for t in trees]).clip(0).astype(np.int16),
            thresholds=np.concatenate([t.threshold for t in trees]).astype(np.float32),
            children=children.astype(np.int32),
            shares=shares * leaves[:, None],
        )

    def predict(self, samples: Array) -> Array:
        """Return the probabilities (rows, CLASSES)."""
        at, index = np.tile(self.roots, (len(samples), 1)), np.arange(len(samples))[:, None]
        for _ in range(MAX_DEPTH):
            right = samples[index, self.features[at]] > self.thresholds[at]
            at = self.children[at, right.view(np.int8)]
        sums = self.shares[at].sum(axis=1, dtype=np.float64)
        return np.asarray(sums / sums.sum(axis=1, keepdims=True))

    def states(self, window: Window) -> Array:
        return self.predict(window.pair_features())
