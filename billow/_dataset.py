"""Connect the ranks of a user's training script to one batch server."""

from __future__ import annotations

import socket

from learners.dataset import StreamDataset, on_all_ranks, rank_and_size
from workflow.driver.dataset.launch import dataset_config, start_server
from workflow.driver.launch import ConfigLike, PathLike
from workflow.errors import ConfigError
from workflow.system.guest import as_guest


@as_guest()
def dataset(
    config: ConfigLike, *overrides: str, out: PathLike | None = None, ray: bool = False
) -> StreamDataset:
    """Return the normalised batches of a source as a PyTorch IterableDataset.

    Reading starts at its first use. Each item is a whole batch, so pass `batch_size=None` to a
    DataLoader. In distributed training, call this on every rank after `init_process_group`. The
    ranks receive different samples and equally many batches.

    Args:
        config: Path of a YAML file, a dict with the same keys, or the result of `load_config`.
            The sections `learners`, `reducer`, `callbacks` and `faults` are ignored.
        *overrides: Settings such as "replay.batch_size=32".
        out: A new or empty run folder. The default is a new folder in runs/.
        ray: Run transforms and replay as Ray actors, instead of in one background process.

    Raises:
        ConfigError: The config is invalid or differs between ranks. Nothing was started.
        RunFailed: While iterating, if the source or a transform fails.
    """
    rank, ranks = rank_and_size()
    configs = on_all_ranks(lambda: dataset_config(config, *overrides, ranks=ranks, ray=ray))
    for other, theirs in enumerate(configs):
        if differing := [key for key, value in theirs if value != getattr(configs[0], key)]:
            raise ConfigError(
                f"The configs of ranks 0 and {other} differ in {', '.join(differing)}. Use the "
                "same on all ranks; billow.dataset divides the samples among them."
            )
    hosts = on_all_ranks(socket.gethostname)
    host = hosts[0] if len(set(hosts)) > 1 else None
    server, *_ = on_all_ranks(
        lambda: {} if rank else start_server(configs[0], out=out, ray=ray, host=host)
    )
    return StreamDataset(**server)
