"""A small regression for robust rules, and an aggregator that lies about its Gram matrix."""

from types import FunctionType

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
    # The liar has its own copy of the function, as simulated ranks run in threads.
    scope = vars(gram_sum) | {"finite_gram": lambda rows: change(gram_sum.finite_gram(rows))}
    falsified = FunctionType(gram_sum.sum_grams.__code__, scope)

    def sum_grams(gather, *arguments, **options):
        function = falsified if is_liar(gather._transport.group) else gram_sum.sum_grams
        return function(gather, *arguments, **options)

    patch.setattr(direct, "sum_grams", sum_grams)
