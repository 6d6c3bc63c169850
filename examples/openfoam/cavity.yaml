# A graph network that learns the driven cavity from OpenFOAM runs at eight viscosities.
# In this folder, with OpenFOAM's environment active and the extra `vtk` installed:
#   billow run cavity.yaml
name: cavity
seed: 1

source:
  ensemble:
    command: [sh, cavity.sh, "{nu}"]
    parameters: {nu: [0.001, 0.0014, 0.002, 0.0028, 0.004, 0.0056, 0.008, 0.011]}
    concurrency: 2
  layout:                                # as `billow inspect CASE` prints it
    time: time
    points:
      mesh:
        records:
          position: {array: cells/position, axes: [point, component], components: [0, 1], static: true}
          on_lid: {array: cells/boundary/movingWall, axes: [point], static: true}
          on_walls: {array: cells/boundary/fixedWalls, axes: [point], static: true}
          U: {array: cell_data/U, axes: [point, component], components: [0, 1]}
        cells: cells/edges
        cell_type: line
        start_index: 0

transforms:
  count: 1
  chain:
    - {use: "transforms.graph:Graph", prescribed: {mesh/U: [mesh/on_lid, mesh/on_walls]}}
    - use: transforms.fields:NextStep
      records: [mesh/U]
      given: [mesh/on_lid, mesh/on_walls, prescribed]
      interval_s: 0.02
      unroll: 3
      validation_unroll: 20
    - {use: "transforms.fields:Parameters", names: [nu], append_to: input}

validation: {every: 8, evaluate_every: 400, max_samples: 8, windows: 8}

replay: {batch_size: 4, reservoir: 800, replay_fraction: 0.9, batches_per_sample: 1}

learners:
  count: 1
  ema: 0.99
  model:
    use: learners.supervised:Supervised
    inputs: [input, positions, edges]
    network: {use: "learners.graph_network:GraphNetwork", channels: 2, extra_channels: 5, dimensions: 2, layers: 5}
    predict_change: true
    noise: 0.01
    loss: {use: "learners.components.losses:RootMeanSquareError"}
  optimizer: {use: "learners.optimizers:Soap", lr: 0.03}
  schedule: {use: "learners.torch_optim:InverseSquareRoot"}

limits: {steps_after_end: 500}
