"""The commented, runnable config that `billow init` prints."""

TEMPLATE = """\
# Simulate a plasma instability, and train an autoencoder on its electrons meanwhile.
# Override any key on the command line, as in learners.count=4. `billow schema` lists them all.
source:
  producer:                # the simulation; `use` names a class or function, the rest are arguments
    use: producers.khi:KelvinHelmholtz
    grid: [48, 96]         # cells
    ranks: 4               # processes; each writes one box of the grid
    first_step: 500        # write from this step, when vortices begin to form,
    last_step: 1500        # to this one,
    period: 20             # every so many steps
    momentum_prev: true    # also write the previous step's momenta, to learn their change

transforms:                # turn each frame (one box of one output) into a training sample
  chain:
    - {use: "transforms.subsample:Subsample", particles: 256}
    - {use: "transforms.phase_space:PhaseSpace"}   # makes `particles`; column 0 is the momentum u_x
  normaliser:              # one scale for the momenta, and one for their change
    use: transforms.normalise:RunningNormaliser
    groups: {particles: [[0, 1, 2], [3, 4, 5]]}

replay: {batch_size: 8}    # samples per learner and step

learners:
  model: {use: "learners.mixture:CloudMixture"}
  optimizer: {use: "learners.optimizers:Adam", lr: 0.002}

validation: {evaluate_every: 10}   # steps; this small model learns most in its first 50
"""
