"""`billow infer` with field models, read back by plain ADIOS2."""

import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch

import billow
from learners.deploy.safetensors_file import export
from tests.integration.inference.cases import (
    NEXT_STEP,
    PERIOD,
    Network,
    command,
    infer,
    steps_of,
    train,
    wave,
    waves,
    write,
)
from transforms.fields import Channels
from workflow.commands.cli.app import main
from workflow.commands.inference.pool import ActorPool
from workflow.commands.inference.run import Summary
from workflow.commands.inference.source import IterationQueue, Source
from workflow.data.arrays import stored
from workflow.ingest.local.offline import Iteration
from workflow.state.checkpoint import list_checkpoints
from workflow.system.processes import python_environment

RELEASED = Path(__file__).parents[2] / "released" / "predictions-format-1" / "wave.bp5"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train(tmp_path_factory.mktemp("wave"), waves(20), NEXT_STEP, 2)


@pytest.fixture(scope="module")
def source(run):
    return run.parent / "seen.bp5"


@pytest.fixture(scope="module")
def expected(run, source):
    return infer(run, source, run.parent / "expected.bp5")


@pytest.fixture(scope="module")
def exported(run):
    export(run, run.parent / "wave.safetensors")
    return run.parent / "wave.safetensors"


def boxes(*outputs):
    return np.stack(np.split(np.stack([wave(output) for output in outputs]), 3, axis=2))


@contextmanager
def started(*arguments):
    process = subprocess.Popen(
        [sys.executable, "-m", "billow", *map(str, arguments)], env=python_environment()
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def wait_until(condition):
    deadline = time.monotonic() + 200
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def before_iteration(monkeypatch, action):
    process = ActorPool.process

    def patched(pool, frames, skip_every):
        action(pool, frames[0].iteration // PERIOD)
        return process(pool, frames, skip_every)

    monkeypatch.setattr(ActorPool, "process", patched)


@pytest.mark.medium
def test_predictions_equal_the_models_and_forecast_the_wave(expected, exported):
    model = billow.load_model(exported, trust="tests")
    assert [step["iteration"] for step in expected] == list(range(0, 20 * PERIOD, PERIOD))
    assert not any(step["dropped"] or step["skipped_blocks"] for step in expected)
    assert np.isnan(expected[1]["anomaly"]).all()
    for i, step in enumerate(expected[1:], 1):
        direct = model.predict({"input": boxes(i - 1, i)})["target"]
        np.testing.assert_allclose(step["forecast/target"], direct, rtol=1e-5)
        np.testing.assert_allclose(step["forecast/target"], boxes(i + 1), atol=8)
        assert step["forecast_iteration"].tolist() == [(i + 1) * PERIOD] * 3
        assert step["box_offset"].tolist() == [[0, 0], [8, 0], [16, 0]]
        if i > 1:
            np.testing.assert_equal(step["prediction/target"], expected[i - 1]["forecast/target"])


@pytest.mark.medium
def test_the_released_layout_is_kept(expected):
    for old, new in zip(list(steps_of(RELEASED)), expected[:3], strict=True):
        for name, array in old.items():
            assert (new[name].shape, new[name].dtype) == (array.shape, array.dtype)


@pytest.mark.medium
def test_a_box_that_breaks_the_dynamics_scores_highest(exported, tmp_path, capsys, monkeypatch):
    full_report = Summary.text  # which has the traffic that actors would get
    monkeypatch.setattr(Summary, "text", lambda summary, **_: full_report(summary))
    fields = waves(6)
    fields[5]["u"][:, 8:16] = wave(8)[:, 8:16]  # ordinary values at the wrong time
    steps = infer(
        exported, write(tmp_path / "in.bp5", fields), tmp_path / "out.bp", "--trust=tests"
    )
    scores = np.sort([step["anomaly"] for step in steps[2:]], axis=None)
    assert steps[5]["anomaly"][1] == scores[-1] > 4 * scores[-2]
    report = capsys.readouterr().out
    assert "(iteration 25, box 1)" in report
    constant_row, mask, window = 8 * 4, 32 // 8, 2 * 32 * 4
    assert f"{15 * (constant_row - mask)} by sending only changes, {12 * window:,} by" in report


@pytest.mark.medium
def test_a_box_with_nan_is_an_anomaly(run, tmp_path):
    fields = waves(3)
    fields[2]["u"][2, 20] = np.nan
    last = infer(run, write(tmp_path / "in.bp5", fields), tmp_path / "out.bp5")[-1]
    assert np.isposinf(last["anomaly"]).tolist() == [False, False, True]
    assert np.isnan(last["prediction/target"][2]).all()


@pytest.mark.medium
def test_a_forecast_that_is_not_finite_is_an_anomaly(run, tmp_path, monkeypatch):
    monkeypatch.setattr(Network, "forward", lambda _, x: x[:, :1] * np.nan)
    source = write(tmp_path / "in.bp5", waves(2))
    last = infer(run, source, tmp_path / "out.bp5", "--allow-changed-code")[-1]
    assert np.isnan(last["error"]).all()
    assert np.isposinf(last["anomaly"]).all()


@pytest.mark.medium
def test_outputs_of_another_shape_than_the_target(run, tmp_path, monkeypatch, capsys):
    source = write(tmp_path / "in.bp5", waves(2))
    monkeypatch.setattr(Network, "forward", lambda _, x: torch.ones_like(x))
    last = infer(run, source, tmp_path / "out.bp5", "--allow-changed-code")[-1]
    assert np.array_equal(last["forecast/target_normalised"], np.ones((3, 2, 4, 8)))
    monkeypatch.setattr(Network, "forward", lambda _, x: x.squeeze())
    assert main(command(run, source, tmp_path / "squeezed.bp5", "--allow-changed-code")) != 0
    assert "squeeze()" in capsys.readouterr().err


@pytest.mark.slow
def test_the_target_is_not_needed_and_boxes_may_differ_in_size(tmp_path):
    chain = [
        {"use": "transforms.fields:Channels", "records": [record], "name": name}
        for record, name in (("u", "input"), ("v", "target"))
    ]
    run = train(tmp_path, [{"u": wave(i), "v": -1e6 * wave(i)} for i in range(8)], chain, 1)
    u = wave(30)[:, :23]
    u[:, 15:] += 100
    (step,) = infer(run, write(tmp_path / "in.bp5", [{"u": u}]), tmp_path / "out.bp5")
    np.testing.assert_allclose(step["prediction/target"][0, 0, :, :7], -1e6 * u[:, :7], rtol=0.03)
    assert np.isnan(step["prediction/target"][0, 0, :, 7]).all()
    assert np.isnan(step["error"]).all()
    assert step["anomaly"].argmax() == 2


@pytest.mark.slow
def test_there_is_no_forecast_from_unknown_forcing(tmp_path):
    fields = [{"u": wave(i), "f": wave(2 * i)} for i in range(8)]
    run = train(tmp_path, fields, [{**NEXT_STEP[0], "given": ["f"]}], 3, steps=2)
    last = infer(run, tmp_path / "seen.bp5", tmp_path / "out.bp5")[-1]
    assert [name for name in last if name.endswith("target")] == ["prediction/target"]


def timed(path, times, period=PERIOD):
    with billow.Writer(path) as writer:
        for output, time_s in times.items():
            writer.write(output * period, {"u": wave(output)}, time=float(time_s))
    return path


def test_there_is_no_forecast_for_an_unknown_time(tmp_path):
    time = {"use": "transforms.fields:Parameters", "time": True, "append_to": "input"}
    run = train(tmp_path, waves(8), [NEXT_STEP[0] | {"tolerance": None}, time], 3, steps=2)
    source = timed(tmp_path / "adaptive.bp5", {i: i**2 for i in range(5)})
    last = infer(run, source, tmp_path / "out.bp5")[-1]
    assert [name for name in last if name.endswith("target")] == ["prediction/target"]


def test_a_forecast_names_the_iteration_that_is_one_model_step_later(tmp_path):
    run = train(tmp_path, waves(8), [NEXT_STEP[0] | {"history": 1}], 1, steps=2)
    times = {0: 0, 1: 5, 2: 10, 5: 25, 6: 30, 7: 50}  # a gap, and then a larger time step
    steps = infer(run, timed(tmp_path / "in.bp5", times, period=10), tmp_path / "out.bp5")
    named = [step.get("forecast_iteration", [None])[0] for step in steps[1:]]
    assert named == [20, 30, 60, 70, None]


@pytest.mark.medium
def test_bad_input_is_refused(run, source, exported, tmp_path, capsys):
    out = tmp_path / "out.bp5"
    for arguments, words in [
        ((run, source, source), "already exists"),
        ((run, source, tmp_path / "out.h5"), "name one stream"),
        ((run, tmp_path / "none.bp5", out), "no such recording"),
        ((tmp_path, source, out), "no usable checkpoint"),
        ((exported, source, out), "add --trust tests"),
        ((exported, source, out, "--follow"), "needs a run folder"),
        ((run, source, out, "--on", source), "takes one simulation"),
        ((run, source, out, "--skip-every=1"), "0 or at least 2"),
        ((run, write(tmp_path / "w.bp5", [{"w": wave(0)}]), out), "need u; the source contains w"),
        ((run, write(tmp_path / "fast.bp5", waves(6), period=2), out), "5 iterations in a step"),
    ]:
        assert main(command(*arguments)) == 2
        assert words in capsys.readouterr().err
        assert not out.exists()


@pytest.mark.slow
def test_new_weights_are_followed(run, source, expected, tmp_path, monkeypatch):
    live = shutil.copytree(run, tmp_path / "live")
    newest = list_checkpoints(live)[0]
    hidden = newest.rename(tmp_path / "hidden")
    before_iteration(monkeypatch, lambda pool, output: output == 4 and hidden.rename(newest))
    steps = infer(live, source, tmp_path / "out.bp5", "--follow")
    assert steps[4]["weights_step"] < steps[5]["weights_step"]
    assert not np.array_equal(steps[4]["prediction/target"], expected[4]["prediction/target"])
    np.testing.assert_equal(steps[5:], expected[5:])


@pytest.mark.slow
def test_ray_equals_inline_and_replaces_a_dead_actor(
    run, source, expected, tmp_path, monkeypatch, ray_session
):
    def kill(pool, output):
        if output == 10:
            process = psutil.Process(pool._result(pool._executor.about(pool.actors[1])).pid)
            process.kill()

    before_iteration(monkeypatch, kill)
    steps = infer(run, source, tmp_path / "out.bp5", "--actors=2")
    np.testing.assert_equal(steps[:10] + steps[12:], expected[:10] + expected[12:])
    assert np.isnan(steps[11]["anomaly"]).tolist() == [False, True, False]


@pytest.mark.slow
def test_streams_equal_files(run, source, expected, tmp_path):
    live, out = tmp_path / "in.sst", tmp_path / "out.sst"
    with (
        started("replay", source, "--stream", live, "--every=0"),
        started(*command(run, live, out, "--lossless")) as process,
    ):
        np.testing.assert_equal(list(steps_of(out)), expected)
        assert process.wait(200) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "skipped"), [([], 0), (["--skip-every=2"], 2)])
def test_blocks_are_skipped_only_on_request_and_before_iterations_are_dropped(
    run, source, exported, tmp_path, monkeypatch, flags, skipped
):
    take = IterationQueue.take

    def slowly(queue):
        wait_until(lambda: queue._ended or (len(queue._waiting) == 4 and not queue._may_drop))
        return take(queue)

    monkeypatch.setattr(IterationQueue, "take", slowly)
    with started("replay", source, "--stream", tmp_path / "in.sst", "--every=0"):
        steps = infer(run, tmp_path / "in.sst", tmp_path / "out.bp5", "--queue=4", *flags)
    assert [s["skipped_blocks"] for s in steps] == [0, skipped, skipped]
    assert [s["dropped"] for s in steps] == [0, 0, 17]
    assert steps[2]["dropped_iterations"].tolist() == list(range(2 * PERIOD, 19 * PERIOD, PERIOD))
    model = billow.load_model(exported, trust="tests")
    if skipped:
        model.network.layers = model.network.layers[::2]
    direct = model.predict({"input": boxes(17, 18)})["target"]
    np.testing.assert_allclose(steps[2]["prediction/target"], direct, rtol=1e-5)


@pytest.mark.medium
def test_ctrl_c_closes_a_file(run, source, expected, tmp_path, monkeypatch):
    before_iteration(
        monkeypatch, lambda _, output: output == 4 and signal.raise_signal(signal.SIGINT)
    )
    assert main(command(run, source, tmp_path / "out.bp5")) == 130
    np.testing.assert_equal(list(steps_of(tmp_path / "out.bp5")), expected[:5])


@pytest.mark.slow
def test_ctrl_c_ends_the_wait_for_a_reader(run, source, tmp_path):
    out = tmp_path / "out.sst"
    with started(*command(run, source, out)) as process:
        wait_until(out.exists)
        process.send_signal(signal.SIGINT)
        assert process.wait(200) == 130
    assert not out.exists()


@pytest.mark.slow
def test_a_simulation_reads_its_forecasts_until_ctrl_c(run, expected, tmp_path):
    live, out = tmp_path / "in.sst", tmp_path / "out.sst"
    with started(*command(run, live, out, "--wait=200")) as process, billow.Writer(live) as writer:
        steps = steps_of(out)
        for output, fields in enumerate(waves(4)):
            writer.write(output * PERIOD, fields)
            np.testing.assert_equal(next(steps), expected[output])
        process.send_signal(signal.SIGINT)
        assert list(steps) == []
        assert process.wait(200) == 130


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "option"), [("a.onnx", "--format=onnx"), ("a.safetensors", "--skip-blocks=2")]
)
def test_other_exports_run(run, source, tmp_path, name, option):
    assert (
        main(
            [
                "export",
                str(run),
                "--out",
                str(tmp_path / name),
                option,
                "--inline",
                "--allow-failing",
            ]
        )
        == 0
    )
    last = infer(tmp_path / name, source, tmp_path / "out.bp5", "--trust=tests")[-1]
    direct = billow.load_model(tmp_path / name, trust="tests").predict({"input": boxes(18, 19)[:1]})
    np.testing.assert_allclose(last["forecast/target"][:1], direct["target"], rtol=1e-5)


@pytest.mark.slow
def test_an_onnx_export_needs_neither_the_network_nor_trust(run, source, tmp_path, monkeypatch):
    assert main(["export", str(run), "--out", str(tmp_path / "a.onnx"), "--allow-failing"]) == 0
    expected = infer(run, source, tmp_path / "torch.bp5")[-1]
    monkeypatch.delattr("tests.integration.inference.cases.Network")
    found = infer(tmp_path / "a.onnx", source, tmp_path / "onnx.bp5")[-1]
    assert found.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, rtol=1e-3, err_msg=name)


@pytest.mark.medium
def test_a_source_with_half_the_time_step(run, tmp_path):
    source = write(tmp_path / "in.bp5", waves(3), 2 * PERIOD, dt=0.5)
    assert infer(run, source, tmp_path / "out.bp5")[-1]["forecast_iteration"][0] == 6 * PERIOD
    source = write(tmp_path / "close.bp5", waves(6), PERIOD, dt=0.5)
    assert infer(run, source, tmp_path / "close-out.bp5")[-1]["forecast_iteration"][0] == 6 * PERIOD


@pytest.mark.slow
def test_a_model_of_patches_runs_on_whole_boxes_or_names_patch(tmp_path, capsys, monkeypatch):
    run = train(
        tmp_path, waves(8), [*NEXT_STEP, {"use": "transforms.fields:Patch", "size": 4}], 2, 2
    )
    source, model = tmp_path / "seen.bp5", tmp_path / "a.onnx"
    whole = infer(run, source, tmp_path / "whole.bp5")[-1]["forecast/target"]
    assert whole.shape == (3, 1, 4, 8)
    assert main(["export", str(run), "--out", str(model), "--allow-failing"]) == 0
    from_onnx = infer(model, source, tmp_path / "onnx.bp5")
    np.testing.assert_allclose(from_onnx[-1]["forecast/target"], whole, rtol=1e-4, atol=1e-4)
    convolve = torch.nn.Conv2d.forward  # as in a network with a position embedding:
    monkeypatch.setattr(torch.nn.Conv2d, "forward", lambda *a: convolve(*a) + torch.zeros(4, 4))
    assert main(command(run, source, tmp_path / "fixed.bp5")) == 2
    assert "trained with Patch" in capsys.readouterr().err


@pytest.mark.medium
def test_a_burst_after_a_sparse_secondary_stream_is_no_back_pressure(run, source, tmp_path):
    sparse = write(tmp_path / "sparse.bp5", [{"w": wave(0)}] * 2, 19 * PERIOD)
    chain = [Channels(records=("u", "w"))]
    queue = IterationQueue(Source([source, sparse], chain, {}, 60).read(), size=4, lossless=False)
    for output in range(20):
        wait_until(lambda: queue._ended or len(queue._waiting) == 4)
        work = queue.take()
        assert (work.iteration.number, work.behind) == (output * PERIOD, False)
    queue.close()


def with_gap(output):
    u = wave(output)
    u[1, ::5] = np.nan
    return {"u": u}


GIVEN = [NEXT_STEP[0] | {"given": ["k"]}]
TIME = {"use": "transforms.fields:Parameters", "time": True, "append_to": "input"}
SHARING = {
    "window": (lambda i: {"u": wave(i)}, NEXT_STEP, 2),
    "float64": (lambda i: {"u": 1e9 + wave(i).astype(np.float64)}, NEXT_STEP, 2),
    "masked": (with_gap, NEXT_STEP, 2),
    "static": (lambda i: {"u": wave(i), **({} if i else {"k": wave(9)})}, GIVEN, 3),
    "appended": (lambda i: {"u": wave(i)}, [*NEXT_STEP, TIME], 3),
    "coarsened": (
        lambda i: {"u": wave(i)},
        [*NEXT_STEP, {"use": "transforms.fields:Coarsen", "factor": 2}],
        2,
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("case", SHARING)
def test_windows_that_share_large_frames_give_the_results_of_copies(tmp_path, monkeypatch, case):
    output, chain, inputs = SHARING[case]
    run = train(tmp_path, [output(i) for i in range(12)], chain, inputs, steps=1)
    copied = infer(run, tmp_path / "seen.bp5", tmp_path / "copied.bp5")
    calls, predict = [], Network.forward
    monkeypatch.setattr(Network, "forward", lambda *given: calls.append(1) or predict(*given))
    monkeypatch.setattr(stored, "LARGE_BYTES", 1)
    shared = infer(run, tmp_path / "seen.bp5", tmp_path / "shared.bp5")
    assert len(calls) == 2 + 3 * 11  # the self-check; a prediction reuses the forecast before it
    assert np.isfinite(shared[-1]["novelty"]).all()
    for ours, theirs in zip(shared, copied, strict=True):
        for score in ("novelty", "anomaly"):
            np.testing.assert_allclose(ours.pop(score), theirs.pop(score), rtol=1e-5)
        np.testing.assert_equal(ours, theirs)


def test_a_burst_counts_as_one_output_of_the_queue():
    def bursts():
        for number in range(96):
            yield Iteration(
                number=number, time_s=0.0, boxes=[], frames=[], has_followers=number % 32 < 31
            )

    queue = IterationQueue(bursts(), size=8, lossless=False)
    wait_until(lambda: queue._ended)
    works = [queue.take() for _ in range(96)]
    assert not any(work.behind or work.dropped for work in works)
