"""Runs, exports and dry runs of a plain module, optimizer, scheduler and transform function."""

import json

import pytest
import yaml

from learners.deploy import safetensors_file
from learners.inference import loading
from tests.support.plugins.plain_torch import CONFIG
from tests.support.runs import run_in
from workflow.commands.cli.app import main
from workflow.errors import DataError

KIND = "learners.model.network.kind"


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["bn", "running", "lazy", "complex"])
def test_resuming_is_exact_and_the_export_has_the_reported_loss(kind, tmp_path):
    whole = run_in(tmp_path, f"{KIND}={kind}", text=CONFIG, inline=True)
    half = run_in(
        tmp_path, f"{KIND}={kind}", "limits.max_steps=11", text=CONFIG, inline=True, name="half"
    )
    assert (
        main(["run", "--resume", str(half.folder), "--inline", "--plain", "limits.max_steps=999"])
        == 0
    )
    summary = json.loads((half.folder / "summary.json").read_text())
    assert summary["weights_digest"] == whole.summary["weights_digest"]

    safetensors_file.export(half.folder, tmp_path / "model.safetensors")
    model = loading.load(tmp_path / "model.safetensors", trust=("tests",))
    held = whole.run.validator.state()
    arrays = {name: held[f"data/{name}"] for name in ("input", "target")}
    assert model.losses(arrays)["total"] == pytest.approx(summary["loss_last"], rel=1e-5)
    with pytest.raises(DataError, match="'input' is missing"):
        model.predict({})


@pytest.mark.medium
@pytest.mark.parametrize(
    "setting",
    [
        "learners.count=3 replay.micro_batches=2 reducer.redundancy=3",
        "reducer.count=2 reducer.sends=weights",
    ],
)
def test_votes_and_a_sharded_optimizer_give_the_same_loss(setting, tmp_path):
    common = [f"{KIND}=tied", "learners.schedule=null"] if "sends" in setting else []
    plain = run_in(tmp_path, *common, text=CONFIG, inline=True)
    other = run_in(tmp_path, *common, *setting.split(), text=CONFIG, inline=True, name="other")
    assert other.summary["loss_last"] == pytest.approx(plain.summary["loss_last"], rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bn", "lazy"])
def test_a_killed_learner_changes_no_bit(kind, ray_session, tmp_path):
    one = [f"{KIND}={kind}", "limits.steps_after_end=100"]
    faults = "faults=[{at_step: 10, actor: learner-0}]"
    calm = run_in(tmp_path, *one, text=CONFIG, inline=True)
    killed = run_in(tmp_path, *one, faults, text=CONFIG, inline=False, name="killed")
    assert killed.summary["restarts"], killed.explain()
    assert killed.summary["weights_digest"] == calm.summary["weights_digest"]


@pytest.mark.parametrize(
    ("override", "code", "says"),
    [
        (f"{KIND}=pinn", 0, "dry run passed"),
        (f"{KIND}=shape", 2, "h = self.a(x[:, :1])"),
        (f"{KIND}=numpy", 2, "two different gradients"),
        ("replay.batch_size=1", 2, "more than 1 value per channel"),
        ("transforms.chain.0.size=5", 2, ".reshape(size)"),
    ],
)
def test_check_quotes_the_failing_line(override, code, says, tmp_path, capsys):
    (tmp_path / "plain.yaml").write_text(CONFIG)
    assert main(["check", str(tmp_path / "plain.yaml"), override]) == code
    assert says in "".join(capsys.readouterr())


def test_check_tries_the_model_of_a_live_source_on_random_values(tmp_path, capsys):
    config = yaml.safe_load(CONFIG) | {"source": {"contact": str(tmp_path / "live.sst")}}
    config["transforms"]["chain"][0] |= {"records": ["u"], "outputs": {"input": [4], "target": [4]}}
    (file := tmp_path / "live.yaml").write_text(yaml.safe_dump(config))
    assert main(["check", str(file)]) == 0
    assert "random values" in capsys.readouterr().out
    assert main(["check", str(file), f"{KIND}=shape"]) == 2
