name: run
seed: 0
source:
  name: simulation
  producer:
    use: producers.khi:KelvinHelmholtz
    grid:
    - 16
    - 16
    particles_per_cell: 1
    ranks: 1
    first_step: 0
    last_step: 8
    period: 1
  contact: null
  layout: null
  ensemble: null
  follow: false
  idle_timeout_s: 300.0
  tiles: {}
  record: false
  secondary_streams: {}
  stream:
    engine: sst
    encoding: variable_based
    parameters:
      DataTransport: WAN
    open_timeout_s: 60.0
    idle_timeout_s: 10.0
    lost_timeout_s: 300.0
  on_lost: stop
  max_restarts: 3
transforms:
  count: 2
  chain:
  - use: transforms.fields:NextStep
    records:
    - E/x
    unroll: 2
  assignment: SameHostFirst
  boxes_per_actor: null
  normaliser:
    use: transforms.channel_normaliser:ChannelNormaliser
    arrays:
    - input
    - target
    history: 1
  prefetch: 4
  timeout_s: 20.0
  plasma_preview: true
validation:
  data: []
  baselines: []
  every: 12
  windows: 16
  max_samples: 256
  evaluate_every: 50
  evaluate_samples: 64
  keep_best: false
  patience: null
  criterion: null
replay:
  use: learners.replay:Shard
  micro_batches: null
  recent: null
  reservoir: 200
  batch_size: 8
  augment: []
  replay_fraction: 0.5
  keep: Uniform
  draw: Uniform
  evict: Uniform
  batches_per_sample: 4.0
  stall_budget: null
  checkpoint_budget: null
  memory_mb: null
  prefetch: 2
learners:
  use: learners.learner:TorchLearner
  count: 1
  model:
    use: learners.supervised:Supervised
    network:
      use: learners.gated_net:GatedNet
      channels: 1
      width: 1
  optimizer:
    use: learners.optimizers:Soap
    lr: 0.03
  schedule:
    use: torch.optim.lr_scheduler:CosineAnnealingLR
    T_max: 3
  cooldown: false
  ema: null
  stages: null
  attacks: {}
  threads: 1
  deterministic: false
  keep_checkpoints: 3
  allow_changed_code: false
  timeout_s: 60.0
  max_restarts: 20
reducer:
  use: null
  redundancy: 1
  tolerance: null
  placement: Redrawn
  max_byzantine: null
  momentum: 0.0
  count: 1
  replicas: 1
  attacks: {}
  sends: update
  averaging: Cheapest
  compression: null
  rule: mean
  quorum: 0.5
  timeout_s: 20.0
  max_skipped: 20
limits:
  max_steps: 3
  steps_before_end: null
  steps_after_end: 0
  steps_while_lost: 100
  max_dropped: 0.9
cluster:
  address: null
  object_store_mb: 512
  interfaces: []
  scheme: auto
  cpus: {}
  gpus: {}
diagnosis:
  enabled: true
  act: false
  model: null
  max_mb: 32.0
callbacks: []
loggers: []
faults: []
# A new run of this file derives these keys again, unless you edit them above.
# To keep all values as they are, delete this section.
filled_in:
  version: 1
  keys:
    transforms.normaliser:
      checksum: 2520034345
    validation.every:
      checksum: 1330857165
    learners.optimizer.lr:
      given: auto
      checksum: 2200574898
    learners.schedule.T_max:
      given: auto
      checksum: 1842515611
