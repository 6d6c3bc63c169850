"""A small regression for robust rules, and an aggregator that lies about its Gram matrix."""

import numpy as np

from learners.peers.phases.gram_sum import GramSum
from learners.reducers.angles import mirrored
from workflow.state.journal import read_journal, run_file

WIDTH = 40


def simulate(width=WIDTH, outputs=60):
    rng = np.random.default_rng(0)
    for step in range(outputs):
        yield {"u": np.sin(np.arange(width) / 5 + step) + rng.normal(0, 0.3, width)}


def config(learners=5, width=WIDTH, **reducer):
    network = {"use": "torch.nn:Linear", "in_features": width, "out_features": width}
    return {
        "source": {"producer": {"use": f"{__name__}:simulate", "width": width}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batch_size": 1},
        "learners": {
            "count": learners,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:SGD", "lr": 0.1},
        },
        "reducer": reducer,
        "limits": {"max_steps": 6},
    }


def events(run, name):
    return [event for event in read_journal(run_file(run.folder)) if event["event"] == name]


def falsify_gram(patch, is_liar, change):
    """Let a rank announce other inner products, and vouch for them. `is_liar` gets its group."""
    honest = GramSum.__call__

    def falsified(self, own):
        if is_liar(self._mailboxes[0]._transport.group):
            with np.errstate(all="ignore"):
                own = {index: change(mirrored(gram)) for index, gram in own.items()}
        return honest(self, own)

    patch.setattr(GramSum, "__call__", falsified)
