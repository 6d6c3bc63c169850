"""A run's config.yaml with a section `filled_in` of version 1."""

from pathlib import Path

import billow
from workflow.config.loader import read_run_config

FOLDER = Path(__file__).with_name("config-1")


def test_it_has_the_given_and_the_derived_values():
    def values(config):
        learners = config.learners
        return learners.optimizer["lr"], learners.schedule["T_max"], config.validation.every

    assert values(read_run_config(FOLDER)) == (0.03, 3, 12)
    assert values(billow.load_config(FOLDER / "config.yaml")) == ("auto", "auto", 6)
