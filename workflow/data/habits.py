"""Where a config has the settings that users of PyTorch look for under other names."""

from __future__ import annotations

LOSS = '{use: "torch.nn:L1Loss"}'
OPTIMIZER = '{use: "torch.optim:Adam", lr: 0.001}'
SCHEDULE = '{use: "torch.optim.lr_scheduler:StepLR", step_size: 100}'
MODEL = '{use: "learners.supervised:Supervised", network: {use: "module:Name"}}'
FORMS = {  # of the plug-ins that PyTorch has too, by key
    "learners.model": MODEL,
    "learners.model.loss": LOSS,
    "learners.optimizer": OPTIMIZER,
    "learners.schedule": SCHEDULE,
}
DEVICE = (
    "Learners use a GPU whenever there is one (learners.model.device: auto). learners.count sets "
    "their number, and cluster.gpus.learner=0 keeps them on the CPU."
)
_ADVICE = {
    "batch_size batch bs train_batch_size": "The batch size is replay.batch_size.",
    "epochs epoch num_epochs n_epochs max_epochs": (
        "A stream has no epochs. replay.batches_per_sample sets the training per sample, "
        "limits.steps_after_end adds steps at the end, and limits.max_steps stops earlier."
    ),
    "steps max_steps num_steps max_iters": "limits.max_steps limits the training steps.",
    "lr learning_rate": "The learning rate is learners.optimizer.lr.",
    "weight_decay": "Set learners.optimizer.weight_decay.",
    "optimizer optimiser optim": f"Set learners.optimizer, as in {OPTIMIZER}.",
    "scheduler lr_scheduler": f"Set learners.schedule, as in {SCHEDULE}.",
    "loss loss_fn criterion": f"Set learners.model.loss, as in {LOSS}.",
    "network net module": f"Set learners.model.network; learners.model is then {MODEL}.",
    "device devices gpu gpus num_gpus cuda accelerator": DEVICE,
    "world_size nproc_per_node": "learners.count sets the number of replicas.",
    "num_workers workers": "transforms.count sets the number of processes that prepare samples.",
    "shuffle": "Batches are always drawn at random; replay.reservoir sets from how many samples.",
    "grad_clip clip_norm clip_grad_norm max_grad_norm gradient_clip_val": (
        "Set learners.optimizer.clip_norm."
    ),
    "accumulate_grad_batches gradient_accumulation_steps": (
        "To accumulate gradients, set replay.micro_batches to a multiple of learners.count."
    ),
    "amp precision mixed_precision": "Set learners.model.autocast to bfloat16.",
    "early_stopping": "Set validation.patience.",
    "val_split validation_split": "validation.every holds out one in so many outputs.",
    "pretrained state_dict ckpt_path": "learners.model.init_from names the initial weights.",
}


def habit_hint(name: object) -> str:
    """Return a sentence, after a space, on where such a setting belongs; or ""."""
    wanted = str(name).lower().replace("-", "_")
    return next((f" {text}" for names, text in _ADVICE.items() if wanted in names.split()), "")


def form_hint(key: str) -> str:
    """Return a sentence, after a space, with an example of the value of a key; or ""."""
    if key == "learners.model.device":
        return f" {DEVICE}"
    section = key.removesuffix(".use")
    return f" Write {section} as in {FORMS[section]}." if section in FORMS else ""
