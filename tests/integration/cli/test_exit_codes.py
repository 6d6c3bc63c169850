"""Exit code 0 means that a model was trained and saved."""

import errno
import json
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

import billow
from learners.learner import TorchLearner
from producers.recording import Recording
from tests.support.sources.foreign_series import config_for, write_series
from workflow.commands.cli.app import main


@pytest.fixture(scope="module")
def series(tmp_path_factory):
    return write_series(tmp_path_factory.mktemp("series") / "s.bp5", range(9))


@pytest.fixture
def command(tmp_path, series, capsys):
    """Run inline, and return the exit code and the screen."""

    def run(*overrides, out="run"):
        config = tmp_path / "config.yaml"
        config.write_text(json.dumps(config_for(series)))
        code = main(["run", str(config), *overrides, "--inline", "--out", str(tmp_path / out)])
        return code, capsys.readouterr().out

    return run


@dataclass(frozen=True, kw_only=True)
class DropBelow:
    iteration: int

    def needs(self):
        return ()

    def makes(self):
        return {}

    def apply(self, frame, rng):
        if frame.iteration >= self.iteration:
            return frame
        return billow.Dropped(key=frame.key, by="DropBelow", reason="too early")


@pytest.mark.medium
@pytest.mark.parametrize(("below", "expected"), [(2, 0), (9, 3)])
def test_drop_reasons_are_shown_and_dropping_all_fails(command, series, caplog, below, expected):
    chain = config_for(series)["transforms"]["chain"]
    chain.append({"use": f"{__name__}:DropBelow", "iteration": below})
    code, screen = command(f"transforms.chain={json.dumps(chain)}")
    assert code == expected
    assert f"{2 * below} by DropBelow: too early" in screen
    assert ("No training step was taken" in screen) == bool(expected)
    assert "DropBelow dropped frames of iteration 0: too early" in caplog.text


def test_a_replay_shard_that_never_fills_fails_the_run(command):
    code, screen = command("learners.count=12", "replay.batches_per_sample=24")
    assert code == 3
    assert "Each of the 12 replay shards needs 1 samples to start, and one has 0" in screen


@pytest.mark.medium
@pytest.mark.parametrize(
    ("full", "cause"),
    [
        (["checkpoint.json"], "The final weights were not saved"),
        (["summary.json"], "summary.json could not be written"),
        (["checkpoint.json", "summary.json"], "The final weights were not saved"),
    ],
)
def test_a_full_disk_fails_the_run(command, monkeypatch, tmp_path, full, cause):
    write_text = Path.write_text

    def failing(path, *arguments, **options):
        if any(name in path.name for name in full):
            raise OSError(errno.ENOSPC, "No space left on device")
        return write_text(path, *arguments, **options)

    monkeypatch.setattr(Path, "write_text", failing)
    code, screen = command()
    assert code == 3
    assert cause in screen
    assert "No space left on device" in screen
    assert not list(tmp_path.glob("run/checkpoints/.step-*"))


class Diverging(TorchLearner):
    """The weights of learner-0 are corrupted at step 3."""

    def apply(self, update):
        result = super().apply(update)
        if (self.name, update.step) != ("learner-0", 3):
            return result
        state = {n: a * 2 if n.startswith("weights/") else a for n, a in self.state().items()}
        return {**result, "digest": self.load_state(state)}


@pytest.mark.medium
def test_a_diverged_learner_is_healed_without_changing_the_result(command, tmp_path):
    assert command("learners.count=3", out="clean")[0] == 0
    code, screen = command("learners.count=3", f"learners.use={__name__}:Diverging")
    assert code == 0
    assert "learner/diverged learner-0 at step 3" in screen
    clean, healed = (billow.load_run(tmp_path / name).summary for name in ("clean", "run"))
    assert healed["weights_digest"] == clean["weights_digest"]
    assert (healed["weights_agree"], healed["learners_alive"]) == (True, 3)


@pytest.mark.medium
def test_divergence_without_a_majority_stops_the_run(command, tmp_path):
    code, screen = command(f"learners.use={__name__}:Diverging")
    assert code == 3
    assert "diverged at step 3 and no majority agrees" in screen
    assert billow.load_run(tmp_path / "run").summary["training_steps"] == 4


@dataclass(frozen=True, kw_only=True)
class Compiling(Recording):
    def iterations(self, seed, *, hosting):
        time.sleep(1.5)
        yield from super().iterations(seed, hosting=hosting)


@pytest.mark.medium
def test_an_inline_producer_may_compile_for_longer_than_the_open_timeout(command, series):
    producer = {"use": f"{__name__}:Compiling", "path": str(series)}
    source = {"producer": producer, "stream": {"open_timeout_s": 1}}
    code, screen = command(f"source={json.dumps(source)}")
    assert code == 0, screen
