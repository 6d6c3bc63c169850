"""Tables of states before and after a local step, and the state of one reactor."""

import threading

import numpy as np
import pytest
import torch
import yaml

import billow
from tests.integration.local_physics import kit
from workflow.commands.cli.app import main

pytestmark = pytest.mark.medium


def write_tables(path, seeds):
    with billow.Writer(path) as writer:
        for step, table in enumerate(table for seed in seeds for table in kit.table(seed)):
            writer.write(step, table)


def test_a_table_gives_a_model_of_its_step(capsys):
    config = yaml.safe_load(kit.init(f"{kit.__name__}:table", capsys))
    (stage,) = config["transforms"]["chain"]
    assert (stage["records"], stage["given"]) == (["Y"], ["heat", "pressure"])
    run = billow.run("study.yaml", *kit.SHORT, "limits.steps_after_end=200", out="run", inline=True)
    assert run.summary["rollout"]["beats"]["steps"] == 1
    assert run.summary["cost"] is None
    tables = [*kit.table(99)]
    for suffix in ("safetensors", "onnx"):
        billow.export("run", f"model.{suffix}")
        model = billow.load_model(f"model.{suffix}")
        for table in tables[3::8]:
            later = model(table["before"])["Y"]
            np.testing.assert_allclose(later, table["after"]["Y"], rtol=0.5, atol=0.05)
            np.testing.assert_allclose(later.sum(axis=1), 1, atol=1e-6)
            assert later.min() >= 0
    before = tables[3]["before"]
    one = model({"Y": before["Y"][2], "heat": before["heat"][2], "pressure": 2})
    np.testing.assert_allclose(one["Y"], model(before)["Y"][2], rtol=1e-4)

    write_tables("test.bp5", [99])
    results = billow.evaluate("run", "test.bp5")
    model = billow.load_model("run")
    errors = [(model(one["before"])["Y"] - one["after"]["Y"])[:, 0] for one in tables]
    own = config["transforms"]["normaliser"]["scaling"]["target"][0]
    wanted = np.mean([np.sqrt(np.mean(error**2)) for error in errors]) * 4
    found = results["channels"]["Y/x"]["model"] * (float(own["high"]) - float(own["low"]))
    assert found == pytest.approx(wanted, rel=1e-3)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # of PyTorch's compiler
def test_a_compiled_program_gives_the_step_of_any_number_of_rows(capsys):
    kit.init(f"{kit.__name__}:table", capsys)
    model = billow.load_model(billow.run("study.yaml", *kit.SHORT, out="run", inline=True))
    program = torch.export.load(billow.export("run", "m.pt2", allow_failing=True))
    package = torch._inductor.aoti_compile_and_package(program, package_path="compiled.pt2")
    compiled = torch._inductor.aoti_load_package(package)
    for rows in (1, 2, 50):
        states = np.tile(model.examples["input"][:1], 50)[..., :rows].copy()
        np.testing.assert_allclose(compiled(torch.tensor(states)), model(states), rtol=2e-3)


def test_a_table_that_breaks_a_sum_ends_the_run(capsys):
    kit.init(f"{kit.__name__}:table", capsys)
    with pytest.raises(billow.BillowError, match="do not keep sum 0"):
        billow.run("study.yaml", *kit.SHORT, "source.producer.leak=1", out="run", inline=True)


def test_a_live_table_trains_two_learners_on_ray(capsys):
    write_tables("sample.bp5", [1, 2])
    kit.init("sample.bp5", capsys)
    settings = "source.contact=live.sst", "learners.count=2", "limits.steps_after_end=20"
    threading.Thread(target=write_tables, args=("live.sst", [3, 4]), daemon=True).start()
    summary = billow.run("study.yaml", *settings, out="run").summary
    assert (summary["status"], summary["frames_seen"]) == ("ended", 48)
    assert billow.load_model("run")(next(kit.table(5))["before"])["Y"].shape[1] == 3
    assert main(["infer", "run", "--on", "sample.bp5", "--out", "predicted.bp5"]) == 0


@pytest.mark.parametrize(
    ("after", "message"),
    [
        ({"Y": np.ones((2, 3, 4))}, r"'Y' has shape \(2, 3, 4\)"),
        ({"Y": np.ones(2), "Z": np.ones(3)}, r"one length, got \[2, 3\] rows"),
    ],
)
def test_a_malformed_table_is_refused(after, message):
    with billow.Writer("table.bp5") as writer, pytest.raises(billow.DataError, match=message):
        writer.write(0, {"before": {"Y": np.ones(2)}, "after": after})


def test_numbers_and_vectors_give_a_next_step_model(capsys):
    text = kit.init(f"{kit.__name__}:reactor", capsys)
    config = yaml.safe_load(text)
    assert config["transforms"]["chain"][-1]["records"] == ["T", "Y"]
    assert "t0: sets only the initial state" in text
    run = billow.run("study.yaml", *kit.SHORT, "limits.steps_after_end=40", out="run", inline=True)
    assert run.summary["baselines"]["value"] < run.summary["baselines"]["baselines"]["persistence"]
    billow.export("run", "model.onnx", allow_failing=True)
    start = next(kit.reactor(99))
    for model in map(billow.load_model, ("run", "model.onnx")):
        later, future = model(start), model.rollout(start, 5)
        assert (np.shape(later["T"]), future["T"].shape, future["Y"].shape) == ((), (5,), (5, 3))
        np.testing.assert_allclose(future["Y"][0], later["Y"], rtol=1e-6)
        np.testing.assert_allclose(future["Y"].sum(axis=1), 1, atol=1e-5)
    many = model({"T": np.full(4, 300.0), "Y": np.tile(start["Y"], (4, 1))})
    np.testing.assert_allclose(many["Y"][3], later["Y"], rtol=1e-4)

    with billow.Writer("test.bp5", spacing=()) as writer:
        for step, state in enumerate(kit.reactor(99)):
            writer.write(step, state)
    verdict = billow.evaluate("run", "test.bp5", quantity=f"{kit.__name__}:delay")["verdict"]
    true = {"Y": np.array([one["Y"] for one in kit.reactor(99)]), "time": np.arange(24)}
    assert verdict["quantities"]["delay"]["solver"] == pytest.approx(kit.delay(true), rel=1e-5)


def only_numbers(seed):
    x, v = np.random.default_rng(seed).normal(size=2)
    for _ in range(20):
        yield {"x": x, "v": v}
        x, v = 0.9 * x + 0.3 * v, 0.9 * v - 0.3 * x


def test_numbers_alone_have_no_grid_and_axes_settles_a_vector(capsys):
    assert "CellNet" in kit.init(f"{__name__}:only_numbers", capsys)
    assert "CellNet" not in kit.init(f"{kit.__name__}:reactor", capsys, "--axes", "x")
