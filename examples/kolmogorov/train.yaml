# Learns Kolmogorov flow from steered simulations, with its equation in the loss. In this folder:
#   billow run train.yaml --page
name: kolmogorov
seed: 1

source:
  producer: {use: "flow:simulate"}
  ensemble:
    parameters: {nu: {min: 0.005, max: 0.05, log: true}, drive: {min: 0.5, max: 2.5}}
    members: 32
    design: adaptive
    concurrency: 2

transforms:
  chain:
    - {use: "transforms.fields:NextStep", records: [w], given: [forcing], unroll: 2, validation_unroll: 20}
    - {use: "transforms.fields:Parameters", names: [nu], append_to: input}

validation: {data: validation.yaml, evaluate_every: 100, criterion: spectrum_error}

callbacks: [{use: "flow:Spectra"}]

replay: {reservoir: 1000, replay_fraction: 0.875, batches_per_sample: 1}

learners:
  count: 1
  ema: 0.98
  model:
    use: learners.supervised:Supervised
    network: {use: "learners.unet:UNet", channels: 1, extra_channels: 2, periodic: true}
    predict_change: true
    loss: {use: "flow:physics_loss", weight: 0.5}
  optimizer: {use: "torch.optim:Adam", lr: 0.003, clip_norm: 1}

limits: {steps_after_end: 300}
