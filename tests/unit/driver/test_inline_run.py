"""Whole runs in one thread: equal seeds, ledger, what is dropped, what is refused."""

import json
from dataclasses import dataclass
from itertools import accumulate

import h5py
import numpy as np
import pytest

import billow
from producers.khi import KelvinHelmholtz
from producers.settings import Start
from workflow.commands.cli.display.final_block import print_summary
from workflow.data.types import Box, Key
from workflow.errors import ConfigError
from workflow.ingest.messages import IterationInfo
from workflow.state.ledger import BoxOutcome
from workflow.training.planners.data_parallel import DataParallelPlanner
from workflow.training.planners.reports import skipped_step


@pytest.mark.medium
def test_two_inline_runs_with_one_seed_are_bit_equal(run_small):
    one, other = (run_small(inline=True, name=name) for name in ("one", "other"))
    assert one.summary["status"] == "ended", one.explain()
    assert one.summary["weights_digest"] == other.summary["weights_digest"]
    losses = [[e["value"] for e in run.events("learner/loss")] for run in (one, other)]
    assert losses[0] == losses[1]
    assert len(losses[0]) > 50


@pytest.mark.medium
def test_another_seed_gives_other_weights(run_small):
    one, other = run_small(inline=True, name="a"), run_small("seed=6", inline=True, name="b")
    assert one.summary["weights_digest"] != other.summary["weights_digest"]


@pytest.mark.medium
def test_a_learner_of_ones_own_that_cannot_stand_in_for_others_need_not(run_small):
    run = run_small("learners.use=tests.support.plugins.faulty_learners:Mortal", inline=True)
    assert run.summary["status"] == "ended", run.explain()
    assert [e["step"] for e in run.events("reduce/update") if e["missing"]] == [3]
    assert run.summary["restarts"] == 1


@pytest.mark.medium
def test_who_is_at_fault_is_named_and_not_in_whose_place_it_was(run_small):
    run = run_small("learners.use=tests.support.plugins.faulty_learners:Broken", inline=True)
    assert run.summary["status"] == "ended", run.explain()
    stood_in = {
        (e["learner"], e["instead_of"]) for e in run.events("learner/loss") if "instead_of" in e
    }
    assert stood_in == {("learner-1", "learner-0")}
    assert set(run.summary["suspects"]) == {"learner-0"}
    assert run.summary["updates_skipped"] == 0


@pytest.mark.medium
def test_who_stands_in_for_a_liar_is_not_suspected_for_its_past(run_small):
    def strike(run):
        if run.training.steps == 40 and "learner-1" in run.learners.members and not struck:
            struck.append(run.executor.kill(run.learners.members["learner-1"].node))

    struck = []
    liar = (
        "learners.count=4",
        "learners.attacks={1: {use: 'learners.attacks:SignFlip'}}",
        "limits.steps_after_end=40",
    )
    run = run_small(*liar, inline=True, on_turn=strike)
    assert struck, run.explain()
    assert [e["instead_of"] for e in run.events("learner/loss") if "instead_of" in e]
    assert set(run.summary["suspects"]) == {"learner-1"}


@pytest.mark.medium
def test_every_box_of_an_inline_run_is_accounted_for(run_small):
    finished = run_small("transforms.plasma_preview=false", inline=True)
    summary, ledger = finished.summary, finished.summary["ledger"]
    assert summary["ledger_closed"], ledger["open"]
    assert ledger["produced"] == 2 * 30
    assert ledger["held_out"] == 2 * 6
    assert ledger["trained"] + ledger["untrained"] + ledger["held_out"] == ledger["produced"]
    assert ledger["drawn"] == summary["training_steps"] * 2 * 4
    assert 0 < ledger["replayed"] <= ledger["drawn"] // 2
    assert summary["suspects"] == {}
    electrons = 2 * 30 * 16 * 32 // 2 * 4  # of both boxes in 30 iterations
    numbers = 2 + 2 + 3 + 3 + 1  # position, its offset, momentum, that before, weighting
    fields = 30 * 16 * 32 * 6
    assert summary["bytes"] == {
        "offered": 4 * (2 * electrons * numbers + fields),
        "read": 4 * electrons * (3 + 3 + 1),
        "kept": 4 * 2 * 30 * 64 * 6,
    }
    assert json.loads((finished.folder / "summary.json").read_text()) == summary


def two_waves():
    for step in range(6):
        yield {"a": np.sin(np.arange(16.0) + step), "input": np.cos(np.arange(16.0) + step)}


def final_blocks_of_a_sweep(source, chain, folder, capsys):
    """Return what each of two runs in one process prints at its end."""
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    config = {
        "source": source,
        "transforms": {"chain": chain},
        "replay": {"batch_size": 2},
        "learners": {
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:SGD", "lr": 0.01},
        },
    }
    blocks = []
    for name in ("first", "second"):
        run = billow.run(config, out=folder / name, inline=True)
        capsys.readouterr()
        print_summary(run.summary, run.folder)
        blocks.append(capsys.readouterr().out)
    return blocks


def test_a_run_warns_of_a_hidden_record_that_only_the_first_output_reveals(tmp_path, capsys):
    source = {"producer": {"use": f"{__name__}:two_waves"}}
    chain = [
        {"use": "transforms.fields:Channels", "records": ["a"], "name": "input"},
        {"use": "transforms.fields:Channels", "records": ["input"]},
    ]
    blocks = final_blocks_of_a_sweep(source, chain, tmp_path, capsys)
    assert [block.count("not the stream's record 'input'") for block in blocks] == [1, 1]


def test_every_run_of_a_process_warns_of_a_skipped_file(tmp_path, capsys):
    for step, arrays in enumerate(two_waves()):
        with h5py.File(tmp_path / f"out_{step}.h5", "w") as file:
            file["a"] = arrays["a"]
    (tmp_path / "out_6.h5").write_bytes(b"")
    source = {"contact": str(tmp_path / "out_*.h5"), "layout": {"fields": {"a": {"axes": ["x"]}}}}
    chain = [{"use": "transforms.fields:NextStep", "records": ["a"]}]
    blocks = final_blocks_of_a_sweep(source, chain, tmp_path, capsys)
    assert [block.count("skipped") for block in blocks] == [1, 1]


def test_short_boxes_are_dropped_counted_and_never_fatal_below_the_limit(run_small, capsys):
    finished = run_small("transforms.chain.0.particles=2000", inline=True)
    summary = finished.summary
    assert summary["status"] == "failed"  # all of them: that is past limits.max_dropped
    assert "limits.max_dropped" in summary["reason"]
    assert "short box" in summary["reason"]
    assert "2000" in summary["reason"]
    assert summary["ledger_closed"], summary["ledger"]["open"]
    assert summary["ledger"]["dropped"] >= 20
    print_summary(summary, finished.folder)
    assert capsys.readouterr().out.count("short box") == 1


@pytest.mark.medium
def test_steps_after_the_end_train_from_replay(run_small):
    plain = run_small(inline=True, name="plain")
    more = run_small("limits.steps_after_end=15", inline=True, name="more")
    assert more.summary["training_steps"] == plain.summary["training_steps"] + 15


@pytest.mark.medium
def test_neither_preparing_far_ahead_nor_a_spill_changes_a_batch_that_losses_chose(run_small):
    by_loss = (
        "replay.reservoir=5",
        "replay.keep=Everyone",
        "replay.draw=ByLoss",
        "replay.evict=ByLoss",
    )
    near = run_small(*by_loss, "replay.prefetch=1", inline=True, name="near")
    spilled = "replay.memory_mb=0.005"  # 3 of 9 samples
    far = run_small(*by_loss, "replay.prefetch=7", spilled, inline=True, name="far")
    assert near.summary["status"] == "ended", near.explain()
    assert not (far.folder / "replay").exists()  # any more
    assert near.summary["weights_digest"] == far.summary["weights_digest"]
    losses = [[e["value"] for e in run.events("learner/loss")] for run in (near, far)]
    assert losses[0] == losses[1]


@pytest.mark.medium
def test_a_pace_that_follows_the_queue_is_written_down(run_small):
    """24 iterations are trained on, each with a sample for each part: 1 to 3 steps for each."""
    finished = run_small("replay.batches_per_sample={min: 1, max: 3}", inline=True)
    assert finished.summary["status"] == "ended", finished.explain()
    pace = finished.events("replay/pace")
    assert [event["iteration"] for event in pace] == list(range(10, 70, 2))
    assert [event["step"] for event in pace] == list(accumulate(event["value"] for event in pace))
    assert 24 < finished.summary["training_steps"] <= 3 * 24
    assert finished.summary["training_steps"] >= pace[-1]["step"]


@pytest.mark.medium
def test_one_learner_alone_learns_the_same_way(run_small):
    finished = run_small("learners.count=1", inline=True)
    assert finished.summary["status"] == "ended"
    assert finished.summary["learners_alive"] == 1


@pytest.mark.medium
def test_a_liar_under_the_median_is_named_and_kept_out(run_small):
    finished = run_small(
        "learners.count=5",
        "reducer.rule=median",
        "reducer.quorum=3",
        "learners.attacks={3: {use: 'learners.attacks:SignFlip'}}",
        "replay.batches_per_sample=6",
        "source.producer.last_step=100",
        inline=True,
    )
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert summary["loss_last"] < summary["loss_first"]
    assert set(summary["suspects"]) == {"learner-3"}


@pytest.mark.medium
def test_a_learner_that_sends_nan_is_named_and_the_others_stay_equal(run_small):
    finished = run_small(
        "learners.count=3",
        "learners.attacks={1: {use: 'learners.attacks:NotANumber'}}",
        inline=True,
    )
    summary = finished.summary
    assert summary["status"] == "ended", finished.explain()
    assert "non-finite" in summary["suspects"]["learner-1"]
    assert summary["weights_agree"]
    assert summary["loss_last"] < summary["loss_first"]


@dataclass(frozen=True, kw_only=True)
class FailsAfter:
    """The small plasma, whose code fails after some iterations."""

    good: int

    def _plasma(self):
        return KelvinHelmholtz(
            grid=(16, 32),
            particles_per_cell=4,
            start=Start.RANDOM,
            ranks=2,
            first_step=10,
            last_step=68,
            period=2,
            momentum_prev=True,
        )

    def offers(self):
        return self._plasma().offers()

    def series(self):
        return self._plasma().series()

    def boxes(self):
        return 2

    def iterations(self, seed, *, hosting):
        for i, frames in enumerate(self._plasma().iterations(seed, hosting=hosting)):
            if i == self.good:
                raise RuntimeError("the plasma blew up")
            yield frames


@pytest.mark.medium
@pytest.mark.parametrize("good", [0, 12])
def test_a_producer_whose_code_fails_is_lost_and_never_an_end(run_small, good):
    producer = f"{{use: '{__name__}:FailsAfter', good: {good}}}"
    finished = run_small(f"source.producer={producer}", inline=True)
    summary = finished.summary
    assert summary["status"] == "failed"
    assert "the plasma blew up" in summary["reason"]
    assert summary["stream_state"] == "producer_lost"
    assert summary["frames_seen"] == 2 * good
    assert summary["ledger_closed"], summary["ledger"]["open"]


@pytest.mark.parametrize(
    ("overrides", "says"),
    [
        (["source.producer.momentum_prev=false"], "needs the record 'e/momentumPrev1'"),
        (["source.producer.use=producers.khi:Nothing"], "has no 'Nothing'"),
        (["source.producer.rankz=2"], r"no such field\. Did you mean 'ranks'"),
        (["source.producer.ranks=many"], "source.producer.ranks"),
        (["learners.model.features=3"], "needs 'particles' of shape"),
        (["replay.draw=Oldest"], r"replay\.draw: .* has no method 'draws'"),
        (["replay.draw=ByLoss", "replay.prefetch=8"], r"greater than replay\.prefetch \(8\)"),
        (["source.producer.last_step=10"], "would take no training step"),
        (["replay.batches_per_sample=0.01"], "would take no training step"),
        (["replay.batches_per_sample={min: 3, max: 2}"], r"min \(3\) must not exceed max"),
        (["reducer.rule=medium"], r"has no 'medium'\. Did you mean 'median'"),
        (["reducer.rule=wisest"], r"has no 'wisest'\. Known: bulyan, centred_clipping, geom"),
        (["reducer.rule={use: 'learners.reducers:Krum'}"], "Krum needs max_byzantine"),
        (["learners.optimizer.parts={nobody: 2.0}"], "nobody"),
        (["reducer.rule=krum", "learners.count=2"], "from 2 gradients per step: Krum.*than 2"),
        (["learners.attacks={0: {use: 'learners.collusion:Mimic'}}"], "cannot see each other"),
        (
            ["transforms.normaliser={use: 'transforms.subsample:Subsample', particles: 3}"],
            "does not implement Normaliser",
        ),
    ],
)
def test_what_does_not_fit_together_is_refused_before_anything_starts(
    run_small, tmp_path, overrides, says
):
    with pytest.raises(ConfigError, match=says):
        run_small(*overrides, inline=True)
    assert not (tmp_path / "run").exists()


def test_boxes_that_were_dealt_when_the_run_was_stopped_are_counted_unread(run_small):
    """Of a simulation that is not ours there is no other word of them."""
    box, key = Box(index=0, offset=(0, 0), extent=(1, 1)), Key("khi", 10**6, 0)

    def deal(run):
        in_flight = run.ingest.in_flight
        if run.training.steps == 2 and in_flight.is_new(key.iteration):
            info = IterationInfo(
                number=key.iteration, time_s=0, boxes=[box], records=(), size_bytes=0
            )
            in_flight.assign(info, {"transform-0": None})

    stopped = run_small("limits.max_steps=2", inline=True, on_turn=deal)
    assert stopped.run.ledger.entries[key].fates[0][0] is BoxOutcome.UNREAD
    assert stopped.summary["ledger_closed"], stopped.explain()


@pytest.mark.medium
@pytest.mark.parametrize("count", [1, 2])
def test_nobody_can_offer_in_the_name_of_another(run_small, count):
    rule = ("learners.count=3", "reducer.rule=median", f"reducer.count={count}")
    renamed = "learners.use=tests.support.plugins.faulty_learners:Renamed"
    run = run_small(*rule, renamed, "limits.max_steps=5", inline=True)
    assert run.summary["suspects"] == {}, run.explain()
    used = [event["used"] for event in run.events("reduce/update")]
    assert [sorted(names) for names in used] == [["learner-0", "learner-1", "learner-2"]] * 5


def test_a_rule_gets_an_offer_of_each_learner_however_few_parts_there_are(run_small):
    five = ("learners.count=5", "replay.micro_batches=2", "reducer.rule=trimmed_mean")
    run = run_small(*five, "limits.max_steps=3", inline=True)
    assert run.summary["updates_skipped"] == 0, run.explain()


@pytest.mark.medium
def test_spectra_travel_with_the_particles_into_samples_and_normalisation(run_small, small_yaml):
    text = small_yaml.replace(
        "    momentum_prev: true\n",
        "    momentum_prev: true\n    radiation: {frequencies: 16}\n",
    ).replace(
        "  normaliser:\n",
        '    - {use: "transforms.spectrum:LogSpectrum", frequencies: 16}\n  normaliser:\n',
    )
    finished = run_small("source.producer.last_step=30", text=text, inline=True)
    assert finished.summary["status"] == "ended", finished.explain()
    assert finished.summary["ledger_closed"]
    moments = finished.run.feed.moments
    assert moments["spectrum/mean"].shape == (16,)
    assert moments["spectrum/m2"].max() > 0
    held_out, *_ = finished.run.validator.windows.arrays(moments, max_samples=100).values()
    assert held_out["spectrum"].shape == (len(held_out["particles"]), 16)
    assert np.isfinite(held_out["spectrum"]).all()


def test_a_skipped_last_step_is_not_followed_by_another(run_small, monkeypatch):
    plan = DataParallelPlanner.plan

    def skip_the_last(planner, steps, step_s):
        return skipped_step(4, 1) if steps[0].step == 4 else plan(planner, steps, step_s)

    monkeypatch.setattr(DataParallelPlanner, "plan", skip_the_last)
    summary = run_small("limits.max_steps=5", inline=True).summary
    assert (summary["status"], summary["training_steps"]) == ("stopped", 5)
