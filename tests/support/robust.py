"""A small regression for robust rules, and an aggregator that lies about its Gram matrix."""

import numpy as np

from learners.peers import direct
from learners.peers.robust import gram_sum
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

    def sum_grams(gather, *arguments, **options):
        exchanges = gram_sum.sum_grams(gather, *arguments, **options)
        honest = gram_sum.finite_gram
        with patch.context() as first_turn:
            if is_liar(gather._transport.group):
                first_turn.setattr(gram_sum, "finite_gram", lambda rows: change(honest(rows)))
            next(exchanges)
        yield
        return (yield from exchanges)

    patch.setattr(direct, "sum_grams", sum_grams)
