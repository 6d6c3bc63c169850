"""Callbacks see the weights of their step, and their results reach every display."""

import base64
import io
import math
from pathlib import Path

import numpy as np
import pytest
import torch
from matplotlib.figure import Figure
from matplotlib.image import imread

import billow
from tests.integration.research import kit
from tests.integration.research.kit import ALPHA, NEXT, config, events, run, write_set
from workflow.commands.cli.app import main
from workflow.monitor.loggers import processes
from workflow.monitor.page.reader import read_page
from workflow.state.checkpoint import checkpoint_path, inference_weights, read_checkpoint
from workflow.state.images import find_image


class Watcher:
    def __init__(self, stop_at=0):
        self.calls, self.stop_at = 0, stop_at

    def on_validation(self, model, samples, step):
        self.calls += 1
        found = {
            "error": np.abs(model.predict(samples)["target"] - samples["target"]).mean(),
            "bias": model.network.bias.sum(),
            "calls": self.calls,
            "from ten": abs(step - 10),
            "stop": step == self.stop_at and "enough",
        }
        torch.nn.init.normal_(model.network.bias)  # must reach neither training nor validation
        samples["target"][:] = 0
        return found


def pictures(model, samples, step):
    figure = Figure(figsize=(1, 1))
    figure.add_subplot().plot([0, step])
    return {"../<b>": figure, "field": samples["target"][0, 0], "rgb": torch.ones(3, 2, 5), "n": 7}


def broken(model, samples, step):
    if step == 5:
        raise SystemExit("gave up")
    return {"curve": [1, 2, 3], "fine": 1}


def with_callbacks(*callbacks, settings=None, **validation):
    settings = (settings or config()) | {"callbacks": list(callbacks)}
    settings["validation"] |= validation
    settings["learners"] |= {"checkpoint_every": 5, "keep_checkpoints": 9, "ema": 0.5}
    return settings


def numbers(name):
    return {event["step"]: event["terms"][name] for event in events("callback/numbers")}


def check_weights():
    for step, bias in numbers("bias").items():
        state = read_checkpoint(checkpoint_path(Path("run"), step))[0]
        assert bias == inference_weights(state)["weights/bias"].item()


@pytest.mark.medium
def test_a_callback_sees_its_step_in_physical_units_and_changes_nothing():
    frames = write_set()[:, None]
    settings = with_callbacks(Watcher, settings=config(NEXT), data="set.bp5")
    settings["limits"] = {"steps_after_end": 1}
    summary, plain = run(settings), run(settings, "callbacks=[]", out="plain")
    assert numbers("calls") == {5: 1, 10: 2, 15: 3, 20: 4, 21: 5}
    check_weights()
    error = np.abs(kit.exported().predict({"input": frames[:-1]})["target"] - frames[1:]).mean()
    assert numbers("error")[21] == pytest.approx(error, rel=1e-4)
    assert [summary[k] == plain[k] for k in ("weights_digest", "loss_last")] == [True, True]


@pytest.mark.medium
@pytest.mark.parametrize("data", [[], ["set.bp5"]])
def test_a_number_decides_on_the_best_checkpoint_across_a_resume(data):
    write_set()
    settings = with_callbacks(Watcher, criterion="from ten", patience=2, data=data)
    assert run(settings, "limits.max_steps=7")["best"]["step"] == 7
    summary = billow.resume("run", "limits={steps_after_end: 50}", inline=True).summary
    best = {"step": 10, "loss": 0, "compared": 20, "stale": 2, "criterion": "from ten"}
    assert (summary["best"], summary["training_steps"]) == (best, 20)


def test_failures_are_reported_and_a_callback_stops_the_run(caplog):
    summary = run(with_callbacks(broken, {"use": Watcher, "stop_at": 10}, criterion="eror"))
    assert (summary["status"], summary["training_steps"]) == ("stopped", 10)
    assert summary["reason"].endswith("Watcher: enough")
    first, second = (event["why"] for event in events("callback/failed"))
    assert 'raise SystemExit("gave up")' in first
    assert "'curve'" in second
    assert events("callback/numbers")[-1]["terms"]["fine"] == 1
    assert caplog.text.count("training goes on") == 1
    assert "Did you mean 'error'" in caplog.text
    with pytest.raises(billow.ConfigError, match="has no method on_validation"):
        run(with_callbacks(kit.OwnModel), out="other")


@pytest.mark.medium
def test_images_reach_the_page_and_only_from_the_run_folder():
    run(with_callbacks(pictures))
    charts = read_page(Path("run")).charts

    def shown(name, until=math.inf):
        return charts[f"callbacks/{name}"].drawn(0, until, width=100, mean=1)

    for name, shape in {"../<b>": (100, 100), "field": (4, 6), "rgb": (2, 5)}.items():
        png = base64.b64decode(shown(f"figure {name}")["png"])
        assert imread(io.BytesIO(png)).shape[:2] == shape
    assert shown("figure field", until=12)["caption"] == "step 10"
    assert shown("number n")["curves"][0]["y"] == [7, 7, 7]
    Path("run/images/link.png").symlink_to("../config.yaml")
    assert [find_image(Path("run"), f) for f in ("link.png", "../config.yaml", 3)] == [None] * 3


@pytest.mark.slow
def test_numbers_and_images_reach_the_trackers(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "FINISH_S", 200)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    from mlflow import MlflowClient
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    uri = f"sqlite:///{tmp_path}/mlflow.db"
    loggers = [
        {"use": "billow.loggers:MLflow", "uri": uri},
        {"use": "billow.loggers:WandB", "offline": True},
        {"use": "billow.loggers:TensorBoard"},
    ]
    settings = billow.load_config(with_callbacks(pictures) | {"loggers": loggers})
    Path("my.yaml").write_text(settings.model_dump_json(exclude_unset=True))
    assert main(["run", "my.yaml", "--inline", "--plain", "--out", "run"]) == 0
    assert not Path("run/journal/loggers.jsonl").exists()
    client = MlflowClient(uri)
    (tracked,) = client.search_runs([client.get_experiment_by_name("billow").experiment_id])
    assert tracked.data.metrics["callbacks/n"] == 7
    assert len(client.list_artifacts(tracked.info.run_id, "callbacks/field")) == 3
    assert len(list(Path("wandb").glob("offline-*/files/media/images/callbacks/field*"))) == 3
    board = EventAccumulator("run/tensorboard").Reload()
    image = board.Images("callbacks/field")[0].encoded_image_string
    assert image == Path("run/images/field-000005.png").read_bytes()


@pytest.mark.slow
def test_on_ray_with_large_frames_a_context_and_a_resume(ray_session):
    shape = [128, 300]
    write_set(shape=shape)
    settings = config({**NEXT, "unroll": 2}, ALPHA, loss=kit.physics, producer={"shape": shape})
    watcher = {"use": Watcher, "stop_at": 20}
    settings = with_callbacks(watcher, settings=settings, data="set.bp5", criterion="error")
    settings["source"]["ensemble"]["concurrency"] = 1
    settings["limits"] = {"steps_after_end": 50}
    whole = run(settings, "learners.count=2", out="whole")
    run(settings, "learners.count=2", "limits.max_steps=8", inline=False)
    resumed = billow.resume("run", "limits.max_steps=null").summary
    assert (events("callback/failed"), resumed["training_steps"]) == ([], 20)
    assert [resumed[k] == whole[k] for k in ("weights_digest", "best")] == [True, True]
    check_weights()
