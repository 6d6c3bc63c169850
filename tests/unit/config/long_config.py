"""A config that sets many keys, for the tests of the loader."""

TEMPLATE = """\
# A Billow run.
# Errors count these lines too.
name: my-run
seed: 1                      # all random numbers are derived from this seed

source:                      # where frames come from: `producer` or `contact`
  name: plasma
  producer:                  # a simulation, or a recording, that the run starts
    use: producers.khi:KelvinHelmholtz
    grid: [48, 96]           # cells
    ranks: 4                 # processes, each owns one box
    first_step: 500          # range of simulation steps to stream
    last_step: 1000
    period: 10
    momentum_prev: true      # also write the momentum of the previous step
  # contact: /scratch/run7/openPMD/simData.sst   # an external simulation, instead of `producer`
  # secondary_streams: {radiation: /scratch/run7/radiation.sst}   # its other streams
  on_lost: stop              # or restart
  record: false              # true: also save the stream as an archive in the run folder
  stream:
    engine: sst              # or bp5
    on_full: block           # the simulation waits for slow readers; or drop_oldest, drop_newest,
                             # latest, spill (to disk)
    queue: 2                 # iterations that may wait for readers
    # max_stall_s: 60        # wait at most this long, then drop the newest iteration
    on_no_reader: wait       # while no reader is connected; or drop, spill
    parameters:              # ADIOS2 engine parameters, as in a PIConGPU .cfg
      DataTransport: WAN
    idle_timeout_s: 10       # seconds without data before the stream counts as stalled

transforms:                  # actors that turn frames into samples in transit
  count: 2
  chain:
    - {use: "transforms.subsample:Subsample", species: e, particles: 256}
    - {use: "transforms.phase_space:PhaseSpace", species: e, change: always}
  normaliser:
    use: transforms.normalise:RunningNormaliser
    groups: {particles: [[0, 1, 2], [3, 4, 5]]}

validation: {every: 6}       # every sixth iteration is held out from training

replay:                      # one shard per micro-batch
  recent: 10                 # most recent samples per shard
  reservoir: 100             # a uniform sample of all older ones
  batch_size: 8              # samples per learner and step: half recent, half replayed
  batches_per_sample: 4      # micro-batches trained per new sample
  # stall_budget: 0.05       # the simulation waits for training for at most 5% of the time

learners:
  count: 2
  model: {use: "learners.mixture:CloudMixture"}
  optimizer: {use: "learners.optimizers:Adam", lr: 0.005}

reducer:
  rule: mean                 # or median, trimmed_mean, ...: docs/robust-aggregation.md
  quorum: 0.5                # gradients required: a fraction if below 1, otherwise a count
  timeout_s: 20              # seconds to wait for the gradients of a step
  # count: 4
  # redundancy: 3

limits: {}                   # max_steps, steps_after_end
"""
