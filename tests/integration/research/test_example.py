"""The example that combines a physics term, a fixed set, a callback and steering."""

import runpy
import shutil
from pathlib import Path

import pytest

from learners.inference.checkpoint_contents import contents
from learners.inference.loading import assemble
from tests.integration.research import kit

EXAMPLE = Path(__file__).parents[3] / "examples" / "kolmogorov"


@pytest.mark.slow
def test_kolmogorov_flow_trains_and_its_physics_term_is_zero_on_the_truth():
    shutil.copytree(EXAMPLE, ".", dirs_exist_ok=True)
    Path("validation.yaml").write_text(
        Path("validation.yaml").read_text().replace("0.8, 1.5, ", "")
    )
    short = ("source.ensemble.members=2", "limits={}", "learners.model.network.width=8")
    summary = kit.run("train.yaml", *short, "validation.evaluate_every=30")
    assert summary["loss_last"] < summary["loss_first"]
    assert summary["best"]["criterion"] == "spectrum_error"
    assert Path("run/images/spectrum-000030.png").is_file()

    model = assemble(*contents(Path("run"))[1:])
    predicted = model.losses(model.examples)["physics"]
    loss = runpy.run_path("flow.py")["physics_loss"]
    vars(model.network)["billow_loss"] = lambda _, target, context: loss(target, target, context)
    assert model.losses(model.examples)["physics"] < 1e-8 < 1e-3 < predicted
