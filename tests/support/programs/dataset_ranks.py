"""One rank of a DDP job: it takes its number as an argument, and reads ./configs.json."""

import json
import sys
from itertools import islice
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import billow


def train(batches):
    """Take a DDP step per batch, which hangs if the ranks get different numbers of batches."""
    model, rows = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)), []
    for batch in batches:
        model(next(iter(batch.values())).reshape(-1, 1)).mean().backward()
        rows.append([f"{key.iteration}/{key.box}" for key in batch.sample_keys])
    return rows


def main(rank):
    dist.init_process_group("gloo", Path("store").absolute().as_uri(), rank=rank, world_size=2)
    configs, results = json.loads(Path("configs.json").read_text()), {}
    for name, config in configs.items():
        with billow.dataset(config) as data:
            loader = DataLoader(data, batch_size=None, num_workers=2 * rank)  # unequal prefetch
            rows = train(islice(loader, 3)) + train(loader)
        results[name] = {"rows": rows, "summary": data.summary}
    errors = []
    for override in (f"seed={rank}", "source.contact=missing.bp5"):
        try:
            billow.dataset(configs["files"], override)
        except billow.ConfigError as e:
            errors.append(str(e))
    endless = billow.dataset(configs["producer"], "source.producer.last_step=1000000", out="left")
    train(islice(endless, 2))
    Path(f"rank-{rank}.json").write_text(json.dumps({**results, "errors": errors}))
    dist.destroy_process_group()
    return endless


if __name__ == "__main__":
    never_closed = main(int(sys.argv[1]))
