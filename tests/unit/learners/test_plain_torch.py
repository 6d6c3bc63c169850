"""Ordinary modules, optimizers and schedulers train as in a plain PyTorch loop."""

import json

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file
from torch.nn.functional import cross_entropy, l1_loss, mse_loss

from learners import reducers
from learners.inference import loading
from learners.inference.model_file import FORMAT
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.torch_optim import Scheduled, from_config
from tests.support.plugins.plain_torch import HERE, HiddenSchedule, Net
from tests.unit.learners.test_learner import update
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.arrays.digests import digest_of, digest_of_weights
from workflow.data.types import Batch
from workflow.errors import CheckpointError, ConfigError

KINDS = ["bn", "tied", "complex", "unused", "running", "mask", "spectral", "bfloat16", "pinn"]
SUPERVISED, LR = "learners.supervised:Supervised", "torch.optim.lr_scheduler"


def optimizer(name="AdamW", **arguments):
    return from_config({"use": f"torch.optim:{name}", "lr": 0.02, **arguments}, "optimizer")


def scheduled(name, plugin=None, **arguments):
    call = plugins.Call.of({"use": f"{LR}:{name}", **arguments}, "schedule")
    return Scheduled(optimizer=plugin or optimizer(), schedule=call)


def learner(kind="", plugin=None, gradients_only="", **fields):
    model = plugins.build(
        {"use": SUPERVISED, "network": {"use": f"{HERE}:Net", "kind": kind}, **fields}, "model"
    )
    plugin = plugin or scheduled("ExponentialLR", gamma=0.9)
    return TorchLearner(
        name="a", model=model, optimizer=plugin, seed=1, gradients_only=gradients_only
    )


def tensors(step):
    return torch.randn(2, 8, 4, generator=torch.Generator().manual_seed(step))


def batch(step):
    x, y = tensors(step).numpy()
    return Batch(
        step=step, part=0, arrays={"input": x, "target": y}, sample_keys=(), from_now=0, seed=1
    )


def train(one, steps):
    for step in steps:
        one.step(step, one.backward(batch(step))[1])
    return one


@pytest.mark.parametrize("kind", KINDS)
def test_training_matches_plain_torch(kind):
    torch.manual_seed(1)
    net = Net(kind)
    adam = torch.optim.AdamW(net.parameters(), lr=0.02, fused=kind != "complex")
    schedule = torch.optim.lr_scheduler.ExponentialLR(adam, 0.9)
    for x, y in map(tensors, range(5)):
        adam.zero_grad()
        mse_loss(net(x), y).backward()
        adam.step()
        schedule.step()
    one, (x, y) = train(learner(kind), range(5)), tensors(9)
    wanted = net.eval()(x).detach()
    assert one.predict({"input": x.numpy()})["target"] == pytest.approx(wanted.numpy(), abs=1e-4)
    assert one.evaluate(batch(9).arrays)["total"] == pytest.approx(mse_loss(wanted, y).item(), 1e-4)
    assert one.lr == pytest.approx(0.02 * 0.9**4)
    if kind == "unused":
        assert np.array_equal(one.state()["weights/w"], net.w.detach().numpy())


WARM_UP = [{"use": f"{LR}:LinearLR"}, {"use": f"{LR}:CosineAnnealingLR", "T_max": 9}]
NAMES = ["Adadelta", "Adafactor", "Adagrad", "Adamax", "ASGD", "NAdam", "RAdam", "RMSprop", "Rprop"]
PLUGINS = [
    *map(optimizer, NAMES),
    optimizer("SGD", momentum=0.9),
    HiddenSchedule(),
    scheduled("OneCycleLR", Adam(lr=0.1), max_lr=0.1, total_steps=6),
    scheduled("SequentialLR", schedulers=WARM_UP, milestones=[2]),
]
FUSED = [optimizer(fused=True), optimizer("SGD", momentum=0.9, fused=True)]
STRIDED = ["channels_last", "transposed"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("kind", "plugin"),
    [(k, None) for k in (*KINDS, "lazy")]
    + [("unused", p) for p in PLUGINS]
    + [(k, p) for k in STRIDED for p in (*FUSED, optimizer("Adagrad", fused=True))],
)
def test_restored_and_rolled_back_learners_follow_from_updates_alone(kind, plugin):
    one = train(learner(kind, plugin), [0, 1, 3])
    others = [learner(kind, plugin), train(learner(kind, plugin), range(7))]
    for other in others:
        assert other.load_state(one.state()) == digest_of_weights(one.state())
    for step in range(4, 8):
        values = one.gradient(batch(step))[1].values
        for each in (one, *others):
            each.apply(update(step, values))
    assert {digest_of(other.state()) for other in others} == {digest_of(one.state())}


@pytest.mark.parametrize("kind", ["bn", "running", "lazy"])
def test_the_initial_state_can_be_evaluated_and_restored(kind):
    one, arrays = learner(kind), batch(9).arrays
    state, loss = one.state(), one.evaluate(arrays)
    assert train(one, range(3)).evaluate(arrays, state) == loss
    assert one.load_state(state) == digest_of_weights(state)
    assert one.evaluate(arrays) == loss


@pytest.mark.parametrize("rule", ["median", "trimmed_mean"])
def test_statistics_are_aggregated_robustly_and_not_clipped(rule):
    one = learner("bn", optimizer(clip_norm=1e-6))
    honest = one.gradient(batch(0))[1].values
    one.apply(update(0, getattr(reducers, rule)(np.stack([honest, honest, honest - 100]))))
    wanted = train(learner("bn"), [0]).state()
    for name in ("running_var", "num_batches_tracked"):
        assert np.array_equal(one.state()[f"weights/norm.{name}"], wanted[f"weights/norm.{name}"])


@pytest.mark.parametrize(
    "loss",
    [
        "torch.nn.functional:l1_loss",
        {"use": "torch.nn:L1Loss"},
        {"use": f"{HERE}:power_loss", "power": 1},
    ],
)
def test_a_named_loss_of_pretrained_weights(loss, tmp_path):
    net, (x, y) = Net("bn").eval(), tensors(0)
    torch.save(net.state_dict(), file := str(tmp_path / "net.pt"))
    got = learner("bn", loss=loss, init_from=file).evaluate(batch(0).arrays)
    assert got["total"] == pytest.approx(l1_loss(net(x), y).item())


def collating(kind, loss, **fields):
    return learner(kind, collate=f"{HERE}:concatenated", loss={"use": loss}, **fields)


def test_integer_labels_are_classified_but_not_broadcast(tmp_path):
    net, x, labels = Net(), tensors(0)[0], torch.arange(8) % 4
    torch.save(net.state_dict(), file := str(tmp_path / "net.pt"))
    arrays = ragged.join([{"input": x.numpy(), "target": labels.numpy()}])
    got = collating("", "torch.nn:CrossEntropyLoss", init_from=file).evaluate(arrays)
    assert got["total"] == pytest.approx(cross_entropy(net(x), labels).item())
    with pytest.raises(ConfigError, match=r"returned shape \(8, 1\)"):
        collating("narrow", "torch.nn:L1Loss").evaluate(arrays)


@pytest.mark.parametrize(
    ("loss", "target"),
    [
        ("torch.nn:MSELoss", np.empty((0, 4), np.float32)),
        (f"{HERE}:power_loss", np.empty((0, 4), np.float32)),
        ("torch.nn:CrossEntropyLoss", np.empty(0, np.int64)),
    ],
)
def test_empty_samples_have_no_loss_and_no_gradient(loss, target):
    one = collating("", loss)
    arrays = ragged.join([{"input": np.empty((0, 4), np.float32), "target": target}])
    terms, flat = one.backward(
        Batch(step=0, part=0, arrays=arrays, sample_keys=(), from_now=0, seed=1)
    )
    assert terms == one.evaluate(arrays) == {"total": 0}
    assert not flat.any()


def test_autocast_changes_only_the_precision():
    full, half = (learner(autocast=a).backward(batch(0))[1] for a in (None, "bfloat16"))
    assert 0 < (full - half).norm() < 0.05 * full.norm()


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: optimizer("LBFGS"), "several times per step"),
        (lambda: optimizer(weight_decai=1), "Did you mean 'weight_decay'"),
        (lambda: learner("", scheduled("ReduceLROnPlateau")), "validation loss"),
        (lambda: learner("", scheduled("StepLR")), "learners.schedule: .*step_size"),
        (lambda: learner("narrow"), r"returned shape \(8, 1\)"),
        (lambda: learner(init_from="missing.pt"), "init_from: cannot load"),
        (lambda: learner("bn", None, "reducer.compression"), "running statistics"),
        (lambda: learner("running", None, "reducer.compression"), "'scale'"),
        (lambda: learner("unused", None, "reducer.compression"), "unused parameter 'w'"),
        (lambda: learner("", HiddenSchedule(), "reducer.sends"), "schedulers"),
        (lambda: learner("", optimizer("Adafactor"), "reducer.sends"), "Adafactor"),
        (lambda: learner("integer", optimizer(), "reducer.sends"), "int64 weights"),
    ],
)
def test_what_cannot_work_is_refused(make, says):
    with pytest.raises(ConfigError, match=says):
        train(make(), [0])


@pytest.mark.parametrize(
    "network",
    [
        "os:getcwd",
        {"use": "learners.deploy.safetensors_file:export"},
        {"use": "learners.inference.surrogate:Path"},
        {"use": f"{HERE}:dataclass"},
        {"use": "torch.nn:Linear", "in_features": [{"use": "torch:load"}]},
    ],
)
def test_an_export_cannot_name_arbitrary_callables(network, tmp_path):
    about = json.dumps({"model": {"use": SUPERVISED, "network": network}, "normaliser": None})
    save_file({"a": np.ones(1)}, tmp_path / "x", metadata={"format": FORMAT, "about": about})
    with pytest.raises(CheckpointError, match="trusted package"):
        loading.load(tmp_path / "x", trust=("tests",))
