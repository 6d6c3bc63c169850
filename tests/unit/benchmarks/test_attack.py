"""The attackers of `billow bench attack` work on the true momenta."""

import numpy as np

from benchmarks.aggregation.attack import Attacked


def test_an_attack_on_what_learners_send_equals_that_on_their_momenta():
    rule = Attacked(name="median", momentum=0.8, attack="sign flip x10")
    momenta = residuals = before = 0
    for gradients in 1 + np.random.default_rng(0).standard_normal((6, 9, 40), np.float32):
        momenta = 0.8 * momenta + 0.2 * gradients
        now = np.median([*momenta[:7], *-10 * momenta[:2]], axis=0)
        sent = gradients + 0.8 * residuals
        update = rule(sent)
        np.testing.assert_allclose(update, (now - 0.8 * before) / 0.2, atol=1e-5)
        residuals, before = sent - update, now
