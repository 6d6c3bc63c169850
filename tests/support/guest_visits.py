"""Use one public entry point in this process, and print what it changes there.

    python -m tests.support.guest_visits NAME

The last line is JSON, with the changes `during` the use and `after` it. Each visit gets a function
that takes a snapshot.
"""

import json
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np

import billow
from tests.support.process_state import changes, snapshot

SOLVER = """
import billow, numpy as np
with billow.Writer("u.sst") as writer:
    for step in range(12):
        writer.write(step, {"u": np.sin(np.arange(16) / 3 + step / 5)})
"""
READER = """
from workflow import streams
reader = streams.open_reader("sst", "u.sst", name="u")
while reader.state().name in ("RUNNING", "STALLED"):
    if arrival := reader.poll():
        arrival.release()
"""
PLUGINS = """
import numpy as np

def waves():
    for step in range(12):
        yield {"u": np.sin(np.arange(16) / 3 + step / 5)}
"""
NETWORK = {"use": "learners.unet:UNet", "channels": 1, "dimensions": 1, "width": 4, "levels": 1}
CONFIG = {
    "source": {"producer": {"use": "mine:waves"}},
    "transforms": {"count": 1, "chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
    "replay": {"batch_size": 2, "batches_per_sample": 4},
    "learners": {
        "count": 2,
        "model": {"use": "learners.supervised:Supervised", "network": NETWORK},
        "optimizer": {"use": "learners.optimizers:Soap", "lr": 0.01},
    },
}
LIVE = ("source.producer=null", "source.contact=u.sst")


def python(script):
    return subprocess.Popen([sys.executable, "-c", script])


def write(name, look):
    with billow.Writer(name) as writer:
        for step in range(20):
            look()
            writer.write(step, {"u": np.zeros(4)})


def file_writer(look):
    write("u.bp5", look)


def stream_writer(look):
    with python(READER):
        write("u.sst", look)


def train(look, *overrides, **options):
    """Look while the run's loop turns."""
    from workflow.driver.source.departure import Departure

    turn = Departure.turn
    Departure.turn = lambda *arguments: (look(), turn(*arguments))
    return billow.run(CONFIG, *overrides, out="run", **options)


def inline_run(look):
    train(look, "limits.max_steps=3", inline=True)
    billow.resume("run", "limits.max_steps=5", inline=True)


def inline_run_of_a_stream(look):
    with python(SOLVER):
        train(look, *LIVE, inline=True)


def inline_run_of_our_solver(look):
    flow = "{use: 'producers.flow:VortexFlow', grid: [16, 32], last_step: 5}"
    chain = (
        "[{use: 'transforms.subsample:Subsample', species: e, particles: 16},"
        " {use: 'transforms.phase_space:PhaseSpace', species: e, change: never}]"
    )
    model = "{use: 'learners.mixture:CloudMixture', points: 16, features: 3}"
    overrides = f"source.producer={flow}", f"transforms.chain={chain}", f"learners.model={model}"
    train(look, *overrides, inline=True)


def run_on_ray(look):
    with python(SOLVER):
        train(look, *LIVE)


def failing_run(look):
    try:
        train(look, "learners.model.network.channels=3", inline=True)
    except billow.BillowError:
        return
    raise AssertionError("the run should fail")


def dataset(look):
    with billow.dataset(CONFIG, out="run") as batches:
        for _ in batches:
            look()


def trained_model(look):
    python(f"import billow; billow.run({CONFIG}, out='run', inline=True)").wait()
    billow.check(CONFIG)
    billow.evaluate("run")
    for name in (
        "run",
        *(
            billow.export("run", f"m.{kind}", allow_failing=True)
            for kind in ("safetensors", "onnx")
        ),
    ):
        billow.load_model(name).rollout(np.zeros((1, 1, 16), "float32"), 2)


def optimizers(look):
    """Look inside each operation of a step, as another thread could."""
    import torch
    from torch.overrides import TorchFunctionMode

    from learners.optimizers import Adam, Soap

    class Looking(TorchFunctionMode):
        def __torch_function__(self, function, types, arguments=(), options=None):
            with torch.enable_grad():  # this switch belongs to the thread
                look()
            return function(*arguments, **(options or {}))

    weights = torch.nn.Parameter(torch.ones(4, 3))
    for optimizer in (Adam(lr=0.01).build({"weights": weights}), Soap([weights])):
        for _ in range(2):
            weights.square().sum().backward()
            with Looking():
                optimizer.step()


def main(name):
    if "writer" not in name:
        import torch  # noqa: F401
    Path("mine.py").write_text(PLUGINS)
    server = socket.create_server(("127.0.0.2", 0), backlog=64)
    connections = []

    def connect():
        """Two loopback addresses stand in for two hosts."""
        address = server.getsockname()
        connections.append(socket.create_connection(address, source_address=("127.0.0.1", 0)))

    def differences():
        found = changes(before, snapshot(connections))
        return {name: repr(pair) for name, pair in found.items()}

    def look():
        if len(connections) < 3:
            connect()
        during.update(differences())

    before = snapshot()
    during = {}
    globals()[name](look)
    print(json.dumps({"during": during, "after": differences()}))


if __name__ == "__main__":
    main(sys.argv[1])
