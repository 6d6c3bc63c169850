"""`init_from` with the checkpoints of other tools, and resumes that change `unroll`."""

import argparse
import random
import threading
from collections import deque
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import pytorch_lightning as pl
import torch
from neuralop.models import FNO
from torch import nn

import billow
from learners.replica.pretrained import load_pretrained
from learners.supervised import Supervised
from tests.integration.pytorch import kit
from workflow.commands.cli.app import main
from workflow.commands.evaluation.checkpoint_samples import held_out_samples

UNROLL = "transforms.chain.0.unroll"
MORE = "limits.max_steps=999"


def network(out=1):
    return nn.Sequential(kit.conv(out=4), nn.BatchNorm1d(4), kit.conv(4, out))


class Weighted(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))

    def forward(self, output, target):
        return (output - target).square().mean() + (self.weight - 1).square()


class Lit(pl.LightningModule):
    def __init__(self, options, folder):
        super().__init__()
        self.save_hyperparameters()
        self.net = torch.compile(network(), backend="eager")
        self.criterion = Weighted()

    def training_step(self, batch):
        return self.criterion(self.net(batch), batch)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class Payload:
    def __reduce__(self):
        return open, ("ran", "w")


def assert_same(found, expected):
    for name, weight in expected.state_dict().items():
        assert torch.equal(found.state_dict()[name], weight), name


def prefixed(prefix, module):
    return {prefix + name: weight for name, weight in module.state_dict().items()}


@pytest.mark.parametrize(
    "content",
    [
        lambda net: prefixed("module.", net),
        lambda net: {"model": prefixed("module._orig_mod.", net), "best": np.float64(0.1)},
        lambda net: {"net": net.state_dict(), "loss": torch.ones(()), "run": Payload()},
        lambda net: {"model": net.state_dict(), "optimizer": partial(torch.optim.Adam, lr=0.1)},
        lambda net: {
            "model": net.state_dict(),
            "rng": random.Random(),
            "log": deque([1, 2]),
        },
    ],
)
@pytest.mark.parametrize(
    "wrapping", [{}, {"loss": Weighted, "predict_change": True}, {"memory": 2, "input_frames": 8}]
)
def test_prefixes_and_other_objects_do_not_matter(content, wrapping):
    trained = network()
    torch.save(content(trained), "saved.pt")
    built = Supervised(network=network, **wrapping).build()
    load_pretrained(built, "saved.pt")
    found = dict(getattr(built, "network", built).named_parameters())
    assert all(torch.equal(found[name], weight) for name, weight in trained.named_parameters())
    assert not Path("ran").exists()


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore")
def test_a_lightning_checkpoint_loads(caplog):
    model = Lit(argparse.Namespace(lr=0.1), Path("data"))
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = pl.Trainer(max_steps=2, accelerator="cpu", enable_checkpointing=False, **quiet)
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(8, 1, 16), batch_size=4))
    trainer.save_checkpoint("last.ckpt")
    load_pretrained(built := network(), "last.ckpt")
    assert_same(built, model.net._orig_mod)
    assert "outside the network: criterion.weight" in caplog.text


def test_a_neuraloperator_checkpoint_loads():
    sizes = {"n_modes": [4], "in_channels": 1, "out_channels": 1, "hidden_channels": 4}
    trained, built = FNO(**sizes), FNO(**sizes)
    trained.save_checkpoint(".", "fno")
    load_pretrained(built, "fno_state_dict.pt")
    x = torch.randn(2, 1, 16)
    assert torch.equal(built(x), trained(x))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (
            lambda: prefixed("a.", network()) | prefixed("b.", network()),
            "'a.' and 'b.' fit equally",
        ),
        (lambda: {"a": network().state_dict(), "b": network().state_dict()}, "several state dicts"),
        (network, "perhaps a whole module"),
        (lambda: nn.Linear(2, 2).state_dict(), "none of its weights fits"),
        (lambda: prefixed("a.", network()) | {"b": torch.ones(1)}, "Not in the network: b"),
        (lambda: network(2).state_dict(), r"2.bias \(1,\) was \(2,\).*init_strict=false"),
    ],
)
def test_an_ambiguous_or_unfit_file_is_refused(content, message):
    torch.save(content(), "saved.pt")
    with pytest.raises(billow.ConfigError, match=message):
        load_pretrained(network(), "saved.pt")


def test_a_backbone_finds_its_place(caplog):
    backbone = network(4)
    torch.save(prefixed("module.", backbone), "saved.pt")
    built = nn.ModuleDict({"backbone": network(4), "head": kit.conv(4)})
    load_pretrained(built, "saved.pt", strict=False)
    assert_same(built.backbone, backbone)
    assert "Missing from the source: head.weight, head.bias." in caplog.text


@pytest.mark.medium
def test_a_billow_model_loads_into_other_wrappers_and_in_part(caplog):
    frozen = "learners.optimizer.lr=1e-30"
    kit.run(kit.config(network, loss=Weighted))
    first = kit.load().network.network[0]
    kit.run(kit.config(network, init_from="run"), frozen, out="plain")
    assert_same(kit.load("plain").network[0], first)
    kit.run(kit.config(network, init_from="plain", loss=Weighted), frozen, out="wrapped")
    assert_same(kit.load("wrapped").network.network[0], first)
    assert "init_from" not in caplog.text

    def two_fields(seed):
        yield from ({"u": (output["u"], -output["u"])} for output in kit.wave(seed))

    def wider():
        return nn.Sequential(kit.conv(2, 4), *network(2)[1:])

    settings = kit.config(wider, producer=two_fields, init_from="run", init_strict=False)
    kit.run(settings, frozen, out="part")
    assert torch.equal(kit.load("part").network[0].bias, first.bias)
    assert "Of another shape: 0.weight (4, 2, 3) was (4, 1, 3), 2.bias" in caplog.text
    assert "results are wrong" not in caplog.text


# ---------------------------------------------------------------- a curriculum


def steps_seen(output, target, context):
    """A loss whose terms show the context. `wave` writes an output every 0.5 s."""
    return {
        "total": (output - target).square().mean(),
        "index": output.new_tensor(context.unrolled_step),
        "late": (context.time - 0.5 * context.parameters["number"]).max().double(),
    }


def numbered(seed, start=0.0):
    for number, output in enumerate(kit.wave(seed, outputs=60, start=start)):
        yield output | {"number": number}


@pytest.mark.medium
@pytest.mark.parametrize("start", [0.0, 1.7e9])
def test_the_context_has_the_unrolled_step_and_its_time(start):
    def loss(output, target, context):
        terms = steps_seen(output, target, context)
        return terms | {"late": (terms["late"] - start).abs()}

    producer = {"use": numbered, "start": start}
    kit.run(kit.config(kit.conv, kit.NEXT | {"unroll": 3}, producer=producer, loss=loss))
    terms = kit.events("learner/heldout_loss")[-1]["terms"]
    assert (terms["index"], terms["late"]) == (1, 0)


def held_out_times(folder="run"):
    return {
        sample.time_s for sample in held_out_samples(max(Path(folder, "checkpoints").iterdir()))
    }


@pytest.mark.medium
@pytest.mark.parametrize(
    ("source", "limit"),
    [
        ("generator", None),
        ("generator", 10),
        ("file", None),
        ("ensemble", None),
        pytest.param("ray", None, marks=pytest.mark.slow),
        ("ensemble", 10),
    ],
)
def test_a_resume_trains_on_longer_rollouts(source, limit, request):
    settings = kit.config(producer=numbered, loss=steps_seen)
    settings["validation"] = {"keep_best": True, "evaluate_every": 4}
    if source == "file":
        with billow.Writer("set.bp5") as writer:
            for step, output in enumerate(numbered(0)):
                writer.write(step, {"u": output["u"]}, parameters={"number": step})
        settings["source"] = {"contact": "set.bp5"}
    elif "ensemble" in source:
        settings["source"]["ensemble"] = {"members": 2}
    if not (inline := "ray" not in source):
        request.getfixturevalue("ray_session")
    first = kit.run(settings | {"limits": {"max_steps": limit}}, inline=inline)
    curve = kit.events("learner/heldout_loss")
    validated = held_out_times()

    changes = (f"{UNROLL}=5", "learners.model.noise=0.01", MORE)
    second = billow.resume("run", *changes, inline=inline).summary
    assert (second["status"], second["ledger_closed"]) == ("ended", True)
    assert second["training_steps"] > first["training_steps"] + 20
    losses = kit.events("learner/heldout_loss")
    assert losses[: len(curve) - 1] == curve[:-1]
    assert (losses[0]["terms"]["index"], losses[-1]["terms"]["index"]) == (0, 2)
    if limit is None:
        assert held_out_times() <= validated  # none of them was trained on
    assert main(["evaluate", "run", "--plain"]) == 0
    billow.export("run", "model.safetensors", allow_failing=True)

    extra = billow.resume("run", "limits.steps_after_end=3", inline=inline).summary
    assert extra["training_steps"] == second["training_steps"] + 3
    third = billow.resume("run", f"{UNROLL}=1", inline=inline).summary
    assert (third["status"], third["ledger_closed"]) == ("ended", True)
    assert kit.events("learner/heldout_loss")[-1]["terms"]["index"] == 0


@pytest.mark.medium
def test_a_resume_with_noise_keeps_replay():
    kit.run(kit.config(), "limits.max_steps=5")
    quiet = billow.resume("run", MORE, out="quiet", inline=True).summary
    noisy = billow.resume("run", MORE, "learners.model.noise=0.1", inline=True).summary
    assert (noisy["training_steps"], noisy["samples"]) == (
        quiet["training_steps"],
        quiet["samples"],
    )
    assert noisy["weights_digest"] != quiet["weights_digest"]
    with pytest.raises(billow.ConfigError, match="stride is 2, but the checkpoint has 1"):
        billow.resume("run", "transforms.chain.0.stride=2", inline=True)


@pytest.mark.slow
def test_a_live_stream_continues_with_longer_rollouts():
    def simulate(first_step=0):
        with billow.Writer("live.sst") as writer:
            for step, output in enumerate(numbered(0), first_step):
                writer.write(step, {"u": output["u"]}, parameters={"number": step})

    solver = threading.Thread(target=simulate, daemon=True)
    solver.start()
    settings = kit.config(loss=steps_seen) | {"source": {"contact": "live.sst"}}
    first = kit.run(settings, "limits.steps_after_end=0")
    solver.join()
    solver = threading.Thread(target=simulate, args=(60,), daemon=True)
    solver.start()
    second = billow.resume("run", f"{UNROLL}=2", MORE, inline=True).summary
    solver.join()
    assert (second["status"], second["ledger_closed"]) == ("ended", True)
    assert second["samples"] > first["samples"]
    assert kit.events("learner/heldout_loss")[-1]["terms"]["index"] == 0.5


@pytest.mark.parametrize("content", [b"", b"some text here", b"PK\x03\x04", b"12345678{"])
def test_any_unreadable_file_gets_the_remedy(content):
    Path("saved.pt").write_bytes(content)
    with pytest.raises(billow.ConfigError, match="Save only the weights"):
        load_pretrained(network(), "saved.pt")


def two_waves(seed):
    for first, second in zip(kit.wave(seed), kit.wave(seed + 1), strict=True):
        yield first | {"v": second["u"]}


def lazy_network(out):
    return nn.Sequential(nn.LazyConv1d(4, 1), kit.conv(4, 4), kit.conv(4, out))


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"predict_change": True, "memory": 2}])
@pytest.mark.parametrize(("before", "after"), [("u", "uv"), ("uv", "u")])
def test_a_model_gains_or_loses_a_variable(before, after, options, caplog):
    def settings(records, **more):
        stage = kit.NEXT | {"records": [*records], "history": 4}
        built = {"use": lazy_network, "out": len(records)}
        return kit.config(built, stage, producer=two_waves, **options, **more)

    kit.run(settings(before), out="source")
    tuned = settings(after, init_from="source", init_strict=False)
    kit.run(tuned, "learners.optimizer.lr=1e-30", "learners.count=2", "limits.max_steps=2")
    billow.resume("run", MORE, inline=True)
    assert_same(kit.load().network[1], kit.load("source").network[1])
    assert kit.load()(np.full((1, 4 * len(after), 16), 300.0)).shape == (1, len(after), 16)
    assert "Of another shape" in caplog.text


@pytest.mark.medium
def test_foreign_weights_bring_their_normalisation(caplog):
    torch.save((trained := kit.conv()).state_dict(), "saved.pt")
    x = next(kit.wave(5))["u"][None, None].astype(np.float32)
    expected = trained((torch.tensor(x) - 280) / 25).detach() * 25 + 280
    frozen = "learners.optimizer.lr=1e-30"
    fixed = "transforms.normaliser.fixed={target: {mean: [280], std: [25]}}"
    assert not kit.run(kit.config(init_from="saved.pt"), frozen, fixed)["warnings"]
    kit.run(kit.config(init_from="run"), frozen, out="next")
    exported = billow.export("run", "model.safetensors", allow_failing=True)
    for found in (kit.load()(x), kit.load("next")(x), kit.load(exported)(x)):
        np.testing.assert_allclose(found, expected, atol=1e-3)

    kit.run(kit.config(init_from="saved.pt", predict_change=True), out="other")
    assert "transforms.normaliser.fixed" in caplog.text
    assert "with predict_change" in caplog.text


@pytest.mark.parametrize(
    ("fixed", "cause"),
    [
        ("target: {mean: [1], std: [0]}", "positive std"),
        ("target: {mean: [1]}", "'mean' and 'std'"),
        ("u: {mean: [1], std: [1]}", "must name arrays"),
        ("target: {mean: [1, 2], std: [1, 1]}", "has 2 values"),
        ("input: {mean: [1], std: [1]}", "have the scale of 'target'"),
    ],
)
def test_a_wrong_normalisation_is_refused(fixed, cause):
    with pytest.raises(billow.BillowError, match=cause):
        kit.run(kit.config(), f"transforms.normaliser.fixed={{{fixed}}}")
