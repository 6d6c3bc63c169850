"""Train a model that is split into pipeline stages. See docs/pipeline-stages.md."""
