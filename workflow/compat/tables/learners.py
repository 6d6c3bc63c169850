"""Released names of models, optimizers and replay."""

MODULES: dict[str, str] = {
    "learners.buffers": "learners.state.buffers",
    "learners.choices": "learners.replay_policies",
    "learners.coupling": "learners.components.coupling",
    "learners.decoders": "learners.components.decoders",
    "learners.distances": "learners.components.distances",
    "learners.layout": "learners.state.layout",
    "learners.legendre": "learners.components.legendre",
    "learners.losses": "learners.components.losses",
    "learners.restrictions": "learners.state.restrictions",
    "learners.snapshots": "learners.state.snapshots",
}

NAMES: dict[str, str] = {
    "learners.autoencoder:drawn": "sample_latent",
    "learners.autoencoder:placed": "resolve_device",
    "learners.environment:repeatable": "deterministic_torch",
    "learners.flows:Outward": "FlowOutput",
    "learners.inputs:tensors_of": "to_tensors",
    "learners.legendre:system": "state_matrices",
    "learners.networks:built": "build_network",
    "learners.networks:drawing": "seeded_rng",
    "learners.networks:here": "on_available_device",
    "learners.networks:judged": "eval_mode",
    "learners.optimizers:AdamSteps": "FunctionalAdam",
    "learners.optimizers:SGDSteps": "FunctionalSGD",
    "learners.optimizers:Steps": "FunctionalOptimizer",
    "learners.optimizers:clipped": "clip_by_norm",
    "learners.optimizers:groups": "parameter_groups",
    "learners.protocols:Draw": "SamplingPolicy",
    "learners.protocols:Evict": "EvictionPolicy",
    "learners.protocols:Held": "ReservoirView",
    "learners.protocols:Judged": "EvaluableModel",
    "learners.protocols:Keep": "AdmissionPolicy",
    "learners.protocols:Steps": "OptimizerInstance",
    "learners.snapshots:weights_of": "copy_weights",
    "learners.store:Store": "SampleStore",
}

KEYWORDS: dict[str, dict[str, str]] = {
    "learners.dataset:TensorBatch": {"rows": "sample_keys"},
    "learners.optimizers:Adam": {"lr_rows": "lr_batch_size", "for_rows": "for_batch_size"},
    "learners.optimizers:SGD": {"lr_rows": "lr_batch_size", "for_rows": "for_batch_size"},
    "learners.protocols:Optimizer.for_batch_size": {"rows": "batch_size"},
    "learners.protocols:Optimizer": {"for_rows": "for_batch_size"},
    "learners.torch_optim:Scheduled": {"for_rows": "for_batch_size"},
    "learners.torch_optim:TorchOptimizer": {"for_rows": "for_batch_size"},
    "learners.replay:Shard.batch": {"told": "losses"},
    "learners.replay:Shard.batches": {"told": "losses"},
}
