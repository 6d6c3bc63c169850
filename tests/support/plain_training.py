"""Repeat the steps of a run in plain PyTorch, from the micro-batches that it has drawn."""

import numpy as np
import torch
from torch.nn.utils import parameters_to_vector

from learners.learner import TorchLearner
from workflow.state.step_log import read_step_log


def record_batches(monkeypatch):
    """Return a dict that receives the micro-batches of inline runs, by step and part."""
    batches, backward = {}, TorchLearner._backward

    def recorded(learner, batch, out):
        batches[batch.step, batch.part] = batch
        return backward(learner, batch, out)

    monkeypatch.setattr(TorchLearner, "_backward", recorded)
    return batches


def plain_training(finished, batches, weight_of_step=lambda step: 1.0):
    """Return the network after a run's steps with Adam. A weight of None skips a step."""
    plan, past = finished.run.plan, read_step_log(finished.folder)
    torch.manual_seed(plan.config.seed)
    network = plan.model.build()
    optimizer = torch.optim.Adam(network.parameters(), lr=plan.optimizer.lr)
    residuals = {}
    for step in sorted(past.updates):
        gradients = {}
        for part, attack in _contributions(plan, past, step):
            values = _gradient(plan.model, network, batches[step, part])
            gradients[part] = attack(values, step=step, rng=None) if attack else values
        if plan.compression:
            update = _compressed_mean(plan, gradients, residuals)
        else:
            update = plan.rule(np.stack([*gradients.values()]))
        if weight_of_step(step) is None:
            continue
        update = torch.tensor(update) * weight_of_step(step)
        sizes = [parameter.numel() for parameter in network.parameters()]
        for parameter, values in zip(network.parameters(), update.split(sizes), strict=True):
            parameter.grad = values.view_as(parameter)
        optimizer.step()
    return network


def _contributions(plan, past, step):
    """Return the micro-batch and the attack of each gradient in an update."""
    if plan.config.reducer.votes:  # which outvote an attack
        return [(part, None) for part in range(plan.config.parts)]
    attacks = {f"learner-{index}": attack for index, attack in plan.attacks.items()}
    return [(past.parts[step][name], attacks.get(name)) for name in past.updates[step]["used"]]


def _gradient(model, network, batch):
    arrays = {name: torch.tensor(array) for name, array in batch.arrays.items()}
    loss = model.losses(network, arrays, torch.Generator().manual_seed(batch.seed))["total"]
    return parameters_to_vector(torch.autograd.grad(loss, [*network.parameters()])).numpy()


def _compressed_mean(plan, gradients, residuals):
    """Each reducer, or else each learner, sends its largest values and keeps the rest for later."""
    senders = plan.config.reducer.count if plan.reducer_ranks else len(gradients)
    sent = 0
    for sender in range(senders):
        total = sum([*gradients.values()][sender::senders]) + residuals.get(sender, 0)
        threshold = np.sort(np.abs(total))[int((1 - plan.compression.density) * len(total))]
        residuals[sender] = np.where(np.abs(total) < threshold, total, 0)
        sent += total - residuals[sender]
    return sent / len(gradients)
