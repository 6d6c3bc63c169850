"""Arrays of PyTorch, JAX and a stand-in for CuPy, in a Writer, a generator and a model call."""

import subprocess
import sys

import adios2
import numpy as np
import pytest
import torch

import billow
from tests.integration.pytorch import kit
from workflow.system.processes import python_environment

U = np.arange(16, dtype=np.float32)  # exact in bfloat16


class OnDevice:
    """Like an array of CuPy, it gives its values only through DLPack, and only if asked to copy."""

    def __init__(self, values):
        self._values = np.asarray(values)
        self.shape, self.ndim, self.dtype = (
            self._values.shape,
            self._values.ndim,
            self._values.dtype,
        )

    def __array__(self, *args, **kwargs):
        raise TypeError("Implicit conversion to a NumPy array is not allowed.")

    def __dlpack_device__(self):
        return 2, 0

    def __dlpack__(self, *, dl_device=None, **options):
        if dl_device != (1, 0):
            raise BufferError("it is on a device")
        return self._values.copy().__dlpack__(dl_device=dl_device, **options)


def written(path, name):
    with adios2.Stream(path, "r") as stream:
        return [stream.read(f"/data/fields/{name}") for _ in stream.steps()]


@pytest.mark.parametrize(
    "convert",
    [
        OnDevice,
        lambda u: torch.tensor(u, requires_grad=True),
        lambda u: torch.tensor(u, dtype=torch.bfloat16),
    ],
)
def test_a_writer_takes_them(convert):
    with billow.Writer("a.bp5") as writer:
        for step in range(2):
            fields = {"u": convert(U + step), "v": (convert(U), convert(-U))}
            writer.write(step, fields, parameters={"speed": convert(np.float32(2))})
    np.testing.assert_array_equal(written("a.bp5", "u"), [U, U + 1])
    np.testing.assert_array_equal(written("a.bp5", "v/y"), [-U, -U])


def on_device(seed):
    for output in kit.wave(seed):
        yield {name: OnDevice(value) for name, value in output.items()}


@pytest.mark.medium
def test_so_does_a_generator():
    plain = kit.run(kit.config(), out="plain")
    assert kit.run(kit.config(producer=on_device))["weights_digest"] == plain["weights_digest"]


@pytest.mark.medium
def test_a_rollout_keeps_a_graph_only_if_it_is_needed():
    kit.run(kit.config())
    model = kit.load()
    state = torch.tensor(model.examples["input"][:1])
    plain = model.rollout(state, 3)
    assert not plain.requires_grad
    for graph in (
        model.rollout(state, 3, keep_graph=True),
        model.rollout(state.requires_grad_(), 3),
    ):
        torch.testing.assert_close(graph, plain)
        assert torch.autograd.grad(graph.sum(), model.network.weight)[0].any()


WITH_JAX = """
import jax, jax.numpy as jnp, numpy as np, billow
with billow.Writer("a.bp5") as writer:
    writer.write(0, {"u": jnp.arange(16, dtype="bfloat16"), "v": jnp.arange(16.0)[::-1]})
model = billow.load_model("run", trust="tests")
x = model.examples["input"][:2]
for call in (
    model,
    lambda x: model.predict({"input": x})["target"],
    lambda x: model({"u": x[0, 0]})["u"],
    lambda x: model.rollout(x, 3),
):
    found = call(jnp.asarray(x))
    assert isinstance(found, jax.Array), type(found)
    np.testing.assert_array_equal(found, call(x))
"""


@pytest.mark.medium
def test_arrays_of_jax_come_back_as_such():
    kit.run(kit.config())
    # JAX's threads would make later tests in this process unsafe to fork.
    subprocess.run([sys.executable, "-c", WITH_JAX], env=python_environment(), check=True)
    np.testing.assert_array_equal(written("a.bp5", "u"), [U])
    np.testing.assert_array_equal(written("a.bp5", "v"), [U[::-1]])
