"""The commented, runnable config that `billow init` prints."""

from workflow.config.examples import example_text

TEMPLATE = example_text("first-run")
