"""A travelling wave, a residual network that learns it, and a plain ADIOS2 reader."""

import adios2
import numpy as np
from torch import nn

import billow
from workflow.commands.cli.app import main

PERIOD = 5
NEXT_STEP = [{"use": "transforms.fields:NextStep", "records": ["u"], "history": 2}]


class Network(nn.Module):
    def __init__(self, inputs=2):
        super().__init__()
        self.first, self.last = nn.Conv2d(inputs, 4, 1), nn.Conv2d(4, 1, 1)
        self.layers = nn.ModuleList(nn.Conv2d(4, 4, 1) for _ in range(4))

    def forward(self, x):
        x = self.first(x)
        for layer in self.layers:
            x = x + 0.2 * layer(x)
        return self.last(x)


def wave(output):
    """Return (y, x) values whose first row is constant."""
    y, x = np.mgrid[:4, :24]
    return (300 + 10 * y * np.sin(0.8 * x - output)).astype(np.float32)


def write(path, fields, period=PERIOD, dt=1.0):
    with billow.Writer(path, dt=dt) as writer:
        for output, arrays in enumerate(fields):
            writer.write(output * period, arrays)
    return path


def waves(count):
    return [{"u": wave(output)} for output in range(count)]


def train(folder, fields, chain, inputs, steps=100):
    network = {"use": f"{__name__}:Network", "inputs": inputs}
    model = {"use": "learners.supervised:Supervised", "network": network}
    config = {
        "name": "wave",
        "source": {"contact": str(write(folder / "seen.bp5", fields)), "tiles": {"x": 3}},
        "transforms": {"count": 1, "chain": chain},
        "learners": {
            "count": 1,
            "model": {"use": "learners.deploy.skipping:StochasticSkipping", "model": model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.02},
            "checkpoint_every": 70,
        },
        "limits": {"steps_after_end": steps},
    }
    billow.run(config, out=folder / "run", inline=True)
    return folder / "run"


def steps_of(path):
    io = (adios := adios2.Adios()).declare_io("test")
    if path.suffix == ".sst":
        io.set_engine("SST")
        io.set_parameters(
            {"DataTransport": "WAN", "NetworkInterface": "lo", "OpenTimeoutSecs": "200"}
        )
    with adios2.Stream(io, str(path).removesuffix(".sst"), "r") as stream:
        while (status := stream.begin_step()) == adios2.StepStatus.OK:
            assert stream.read_attribute("format") == "billow predictions 1"
            step = {name: stream.read(name) for name in stream.available_variables()}
            stream.end_step()
            yield step
        assert status == adios2.StepStatus.EndOfStream
    del adios


def command(model, source, out, *options):
    return [str(word) for word in ("infer", model, "--out", out, "--on", source, *options)]


def infer(model, source, out, *options):
    assert main(command(model, source, out, *options)) == 0
    return list(steps_of(out))
