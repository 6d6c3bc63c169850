# Trains the closure of burgers.py, whose first lines have the commands.
name: closure
source: {contact: burgers.sst}
transforms:
  count: 1
  chain:
    - {use: "transforms.fields:Channels", records: [u], name: input}
    - {use: "transforms.fields:Channels", records: [correction], name: target}
validation: {every: 49}
replay: {batch_size: 32, reservoir: 3000, replay_fraction: 0.9, batches_per_sample: 1}
limits: {steps_after_end: 1000}
learners:
  count: 1
  checkpoint_every: 200
  model:
    use: learners.supervised:Supervised
    network: {use: "burgers.py:Closure"}
    loss: {use: "learners.components.losses:RootMeanSquareError"}
  optimizer: {use: "learners.optimizers:Soap", lr: 0.08}
  schedule: {use: "learners.torch_optim:InverseSquareRoot"}
  ema: 0.99
