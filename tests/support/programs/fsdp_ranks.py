"""One rank under torchrun: train examples/fsdp.py whole, resumed and unsharded, and compare."""

from pathlib import Path

import torch
import torch.distributed as dist

import billow
from examples import fsdp

CONFIG = {**fsdp.CONFIG, "source": {"contact": "fields.bp5"}}
CONFIG["replay"] = {"batch_size": 2, "batches_per_sample": 4}


def sharded():
    with billow.dataset(CONFIG) as data:
        model = fsdp.train(data, "cpu")
    assert all(2 * p.to_local().numel() == p.numel() for p in model.parameters())
    assert (data.summary["status"], data.summary["ledger_closed"]) == ("ended", True)
    return [p.full_tensor() for p in model.parameters()], data.statistics


def unsharded():
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*fsdp.layers()))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    with billow.dataset(CONFIG) as data:
        for batch in data:
            torch.nn.functional.mse_loss(model(batch["input"]), batch["target"]).backward()
            optimizer.step()
            optimizer.zero_grad()
    return [p.detach() for p in model.parameters()]


def main():
    dist.init_process_group("gloo")
    fsdp.SAVE_EVERY = 8
    whole = sharded()
    first = Path(fsdp.CHECKPOINTS, "8/.metadata")
    if dist.get_rank() == 0:  # as if the job had died while it wrote its second checkpoint
        later = set(fsdp.CHECKPOINTS.glob("*/.metadata")) - {first}
        assert any(int(file.parent.name) % 8 for file in later)  # the final weights were saved
        for file in later:
            file.unlink()
    dist.barrier()
    written = first.stat().st_mtime_ns
    torch.testing.assert_close(sharded(), whole, rtol=0, atol=0)
    assert first.stat().st_mtime_ns == written  # it did not start from the beginning
    torch.testing.assert_close(whole[0], unsharded())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
