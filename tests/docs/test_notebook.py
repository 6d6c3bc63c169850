"""Run the notebooks in a Jupyter kernel, and use their runs from the command line."""

import re
import sys

import nbformat
import pytest
import torch
from nbclient import NotebookClient

from tests.docs.pages import DOCS
from tests.support.command_line import started

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # of Jupyter's paths
]


def printed_by(name, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{sys.prefix}/bin", prepend=":")
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    notebook = nbformat.read(DOCS / name, as_version=4)
    NotebookClient(notebook, timeout=240, resources={"metadata": {"path": tmp_path}}).execute()
    outputs = (output for cell in notebook.cells for output in cell.get("outputs", ()))
    return "".join(output.get("text", "") for output in outputs)


def test_a_sweep_picks_the_network_that_can_multiply_by_the_speed(tmp_path, monkeypatch):
    printed = printed_by("sweep.ipynb", tmp_path, monkeypatch)
    assert "best width: 16" in printed
    assert float(re.search(r"rollout error in the test: (\S+)", printed)[1]) < 0.2
    assert "expected: 88 training samples" in printed
    assert "\rended | stream ended" in printed
    assert "billow.evaluate('sweep/width-16')" in printed
    assert "learners.schedule" not in printed
    with started(tmp_path, "watch", tmp_path / "sweep") as process:
        assert process.wait(timeout=120) == 0
    assert "network.use=Sequential (129 parameters)" in process.output()
    assert "comparable" not in process.output()


def test_a_module_from_a_cell_is_trained_fine_tuned_and_called(tmp_path, monkeypatch):
    printed = printed_by("own-model.ipynb", tmp_path, monkeypatch)
    assert float(re.search(r"largest error: (\S+) K", printed)[1]) < 0.5
    stencil = [float(word) for word in re.search(r"by \[(.*)\]", printed)[1].split()]
    assert stencil == pytest.approx([0.35, 0.6, 0.05], abs=0.02)

    run = max((tmp_path / "runs").iterdir())  # the kernel has ended
    with started(
        tmp_path, "export", run, "--out", tmp_path / "m.pt2", "--allow-failing"
    ) as process:
        assert process.wait(timeout=120) == 0, process.output()
    constant = torch.full((1, 1, 50), 300.0)
    module = torch.export.load(tmp_path / "m.pt2").module()
    assert module(constant).detach().numpy() == pytest.approx(300, abs=0.3)
