"""Describe a trained model in a few lines."""

from __future__ import annotations

from collections.abc import Mapping

from learners.inference.trained import TrainedModel
from workflow.data.plugins import shorten
from workflow.scoring.model_verdict import Verdict

WIDTH = 100  # of a line


def describe_model(trained: TrainedModel, ranges: Mapping[str, tuple[float, float]]) -> str:
    """Use only the header, so that an ONNX graph needs none of the model's code."""
    about = trained.about
    spec = about.get("model", {})
    network = spec.get("network", spec)
    use = network.get("use", "a model") if isinstance(network, Mapping) else network
    weights = f"{about['parameters']:,} weights, " if "parameters" in about else ""
    lines = [f"{type(trained).__name__} of {use}: {weights}step {about.get('step', 0)}"]
    for name, declared in about.get("arrays", {}).items():
        examples = trained.examples.get(name)
        shape = declared.get("row") if examples is None else examples.shape[1:]
        sizes = ", ".join(str(size or "any") for size in ["samples", *(shape or ["..."])])
        labels = [one.label for one in trained.contract.channels([name]) if one.label != name]
        lines.append(f"  {name} ({sizes}){': ' * bool(labels)}{', '.join(labels)}")
    if ranges:
        spans = (f"{name} {low:.3g} to {high:.3g}" for name, (low, high) in ranges.items())
        lines.append(f"  parameters: {', '.join(spans)}")
    verdict = (f"  {sentence}" for sentence in Verdict.of_header(about).sentences())
    return "\n".join([*(shorten(line, WIDTH) for line in lines), *verdict])
