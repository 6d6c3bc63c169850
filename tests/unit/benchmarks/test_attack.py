"""`billow bench attack` on a task that any machine has: which of two clouds a point is from."""

import numpy as np
import pytest

from benchmarks.aggregation.attack import ATTACKS, HONEST, RULES, save, trained
from benchmarks.aggregation.attack_tasks import Classifier, Task
from learners.optimizers import Adam

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def task():
    rng = np.random.default_rng(3)
    label = rng.integers(0, 2, 300)
    point = rng.normal(size=(300, 4)) + 2.0 * label[:, None]
    return Task(
        name="clouds",
        score="wrong",
        model=Classifier(pixels=4, hidden=8, digits=2),
        optimizer=Adam(lr=0.02),
        rows=8,
        steps=40,
        arrays={"image": point.astype("f4"), "digit": np.eye(2, dtype="f4")[label]},
    )


def test_two_of_nine_ruin_the_mean_and_not_the_median(task):
    attack = ATTACKS["sign flip x10"]
    clean = trained(task, RULES["mean"](1), None, 0)
    assert clean < 0.1
    assert trained(task, RULES["mean"](2), attack, 2) > 0.5
    assert trained(task, RULES["median"](2), attack, 2) < clean + 0.05


def test_the_page_has_every_rule_beside_every_attack(task, tmp_path):
    pytest.importorskip("matplotlib")
    names = [(0, HONEST), *((2, attack) for attack in ATTACKS)]
    scores = {(n, attack, rule): 0.1 * (n + 1) for n, attack in names for rule in RULES}
    save([(task, scores)], tmp_path)
    page = (tmp_path / "attacks.md").read_text()
    assert all(f"| {name} |" in page for name in [*ATTACKS, HONEST])
    assert (tmp_path / "attacks.png").stat().st_size > 10_000
