"""Designs and replay receive the members' losses, from learners and from a user's own loop."""

import os
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch

import billow
from tests.integration.research.kit import ALPHA, NEXT, config, run, write_set
from workflow.commands.evaluation.checkpoint_samples import replay_samples
from workflow.config.ensemble import ParameterRange
from workflow.ingest.ensemble.adaptive import Adaptive
from workflow.ingest.ensemble.member_losses import Observation, member_losses
from workflow.ingest.ensemble.space import ParameterSpace
from workflow.ingest.ensemble.steering import MemberLoss
from workflow.state.checkpoint import list_checkpoints

UNIT = ParameterRange(min=0, max=1)


@pytest.mark.parametrize(("decay", "offset"), [(0.998, 0), (1, -10)])
def test_the_members_losses_are_recovered_from_batch_means(decay, offset):
    rng = np.random.default_rng(0)
    true = rng.lognormal(size=40)
    batches = enumerate(rng.integers(40, size=(640, 8)))
    observed = [Observation(b, true[b].mean() * decay**i + offset) for i, b in batches]
    found = np.array([*member_losses(observed).values()]) - offset
    np.testing.assert_allclose(found, true * decay**620, rtol=0.05, atol=0.04)


def test_the_adaptive_design_crowds_the_difficult_region_and_keeps_the_rest():
    space, rng, members = ParameterSpace({"a": UNIT, "b": UNIT}), np.random.default_rng(0), []
    for index in range(80):
        parameters = Adaptive().propose(members, space, rng) or space.parameters(rng.random(2))
        point = np.array(space.point(parameters))
        loss = 5 if point.min() > 0.5 else 1
        members.append(MemberLoss(index=index, parameters=parameters, point=point, loss=loss))
    quarters = Counter(tuple(member.point > 0.5) for member in members)
    assert quarters[True, True] > 40
    assert min(quarters.values()) >= 4


def test_points_and_parameters_correspond():
    axes = {"n": ParameterRange(min=1, max=9, integer=True, log=True), "kind": ["a", "b"]}
    space = ParameterSpace(axes | {"x": ParameterRange(min=0.1, max=7, log=True)})
    for point in np.random.default_rng(0).uniform(-0.2, 1.2, (50, 3)):
        parameters = space.parameters(point)
        assert space.parameters(space.point(parameters)) == pytest.approx(parameters)


def alpha_as_loss(output, target, context):
    return context.parameters["alpha"].mean() + 0 * output.sum()


class Echo:
    """Starts each member at the loss of the first."""

    def propose(self, members, space, rng):
        if members and members[0].loss is not None:
            return {"alpha": np.float32(members[0].loss)}
        return None


def outside(members, space, rng):
    return {"alpha": 2}


def steered(design):
    write_set()
    settings = config(members=7, loss=alpha_as_loss)
    settings["source"]["ensemble"] |= {"design": design, "concurrency": 2}
    settings["validation"] = {"data": "set.bp5"}
    return settings


def check_echo(summary):
    first, second, *_, last = (m["parameters"]["alpha"] for m in summary["ensemble"]["members"])
    assert last == pytest.approx(first, rel=0.02)
    assert second != pytest.approx(first, rel=0.02)


@pytest.mark.medium
def test_a_plug_in_gets_the_losses_also_after_a_resume():
    run(steered(Echo), "limits.max_steps=15")
    check_echo(billow.resume("run", "limits={}", inline=True).summary)
    with pytest.raises(billow.RunFailed, match=r"'alpha' must be a number from 0\.05 to 0\.3"):
        run(steered(outside), out="other")


@pytest.mark.slow
def test_a_plug_in_gets_the_losses_on_ray(ray_session):
    check_echo(run(steered(Echo), "replay.batches_per_sample=8", inline=False))


@pytest.mark.slow
def test_a_plug_in_gets_the_losses_of_an_own_loop():
    with billow.dataset(steered(Echo)) as data:
        for batch in data:
            data.report_losses(batch, batch.denormalise("input")[:, 1])
    check_echo(data.summary)


@pytest.mark.slow
def test_replay_follows_the_losses_of_an_own_loop_across_a_resume():
    write_set(outputs=30)
    settings = config(NEXT) | {"source": {"contact": "set.bp5"}, "limits": {"steps_after_end": 80}}
    settings["replay"] |= {"recent": 1, "replay_fraction": 1, "draw": "ByLoss"}

    def train(data, stop=None):
        for batch in data:
            iterations = [key.iteration for key in batch.sample_keys]
            data.report_losses(batch, torch.tensor(iterations) == 7)
            yield from iterations
            if batch.step == stop:
                with pytest.raises(billow.DataError, match="one loss for each"):
                    data.report_losses(batch, torch.tensor(1.0))
                return

    with billow.dataset(settings) as data:
        early = list(train(data, stop=30))
        state = data.state_dict()
        late = list(train(data))
    (favourite, count), (_, second) = Counter(late).most_common(2)
    assert (len(early), favourite) == (124, 7)
    assert count > 1.5 * second
    with billow.dataset(settings) as data:
        iter(data)
        data.load_state_dict(state)
        assert list(train(data)) == late


def in_own_folder(alpha, seed):
    os.mkdir(str(seed))
    os.chdir(str(seed))
    os.environ["MEMBER_SEED"] = str(seed)
    np.save("u.npy", np.arange(24.0).reshape(4, 6) + 10 * alpha)
    for _ in range(4):
        np.save("u.npy", np.load("u.npy") + 1 + int(os.environ["MEMBER_SEED"]) - seed)
        yield {"u": np.load("u.npy")}


def replayed():
    return [sample.arrays for sample in replay_samples(list_checkpoints(Path("run"))[0])]


def test_each_member_keeps_its_working_directory_and_environment(tmp_path):
    run(config(NEXT, producer={"use": in_own_folder}))
    assert (Path.cwd(), os.environ.get("MEMBER_SEED")) == (tmp_path, None)
    np.testing.assert_allclose([a["target"] - a["input"] for a in replayed()], 1, rtol=1e-5)


@pytest.mark.parametrize(("highest", "dtype"), [(0.3, np.float32), (0.05 + 1e-10, np.float64)])
def test_appended_parameters_widen_the_input_only_if_they_must(highest, dtype):
    settings = config(NEXT, {**ALPHA, "time": True}, producer={"dt": 0.1})
    run(settings, f"source.ensemble.parameters.alpha.max={highest}")
    assert {arrays["input"].dtype.type for arrays in replayed()} == {dtype}
    assert len({arrays["input"][1, 0, 0] for arrays in replayed()}) == 2
