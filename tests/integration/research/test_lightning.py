"""The manual's data module resumes exactly under real PyTorch Lightning."""

import re
from pathlib import Path

import pytest
import torch

import billow
from tests.integration.research.kit import NEXT, config, write_set

MANUAL = Path(__file__).parents[3] / "docs" / "pytorch.md"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # Lightning's advice depends on the machine
def test_a_resumed_trainer_ends_with_the_same_weights():
    import pytorch_lightning as pl

    manual = {}
    exec(re.search(r"```python\n(# stream_module.py.*?)```", MANUAL.read_text(), re.S)[1], manual)
    write_set(outputs=30)
    settings = config(NEXT) | {"source": {"contact": "set.bp5"}}

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.network, self.steps = torch.nn.Conv2d(1, 1, 1), []

        def training_step(self, batch):
            self.steps.append(batch.step)
            return (self.network(batch["input"]) - batch["target"]).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.1)

    def fit(data, folder, checkpoint=None):
        saver = pl.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=6, save_top_k=-1)
        trainer = pl.Trainer(max_epochs=1, logger=False, callbacks=saver, accelerator="cpu")
        trainer.fit(model := Model(), data, ckpt_path=checkpoint)
        return model

    whole = fit(manual["Stream"](settings), "whole")
    resumed = fit(manual["Stream"](settings), "resumed", "whole/step=6.ckpt")
    assert resumed.steps == whole.steps[6:] == list(range(6, 18))
    assert torch.equal(resumed.network.weight, whole.network.weight)
    with billow.dataset(settings) as data, pytest.warns(UserWarning, match="reads one batch ahead"):
        fit(data, "direct")
