# A graph network that learns the steady flow over a bump. Each member has a mesh of its own.
# In this folder, with OpenFOAM's environment active and the extra `vtk` installed:
#   billow run bump.yaml
name: bump
seed: 1

source:
  ensemble:
    command: [sh, bump.sh, "{height}", "{length}", "{start}"]
    parameters: {height: {min: 0.1, max: 0.5}, length: {min: 1, max: 2}, start: {min: 1, max: 2}}
    members: 48
    concurrency: 2
    last_output: true                    # the converged solution
  layout:
    points:
      mesh:
        records:
          position: {array: cells/position, axes: [point, component], components: [0, 1]}
          normal: {array: cells/normal, axes: [point, component], components: [0, 1]}
          on_inlet: {array: cells/boundary/inlet, axes: [point]}
          on_outlet: {array: cells/boundary/outlet, axes: [point]}
          U: {array: cell_data/U, axes: [point, component], components: [0, 1]}
          p: {array: cell_data/p, axes: [point, component]}
        cells: cells/edges
        cell_type: line
        start_index: 0

transforms:
  count: 1
  chain:
    - {use: "transforms.graph:Graph"}
    - {use: "transforms.fields:Channels", records: [mesh/position, mesh/normal, mesh/on_inlet, mesh/on_outlet], name: input}
    - {use: "transforms.fields:Parameters", names: [height, length, start], append_to: input}
    - {use: "transforms.fields:Channels", records: [mesh/U, mesh/p], name: target}

validation: {every: 8, evaluate_every: 200}

replay: {batch_size: 2, replay_fraction: 0.9, batches_per_sample: 10}

learners:
  count: 1
  ema: 0.99
  model:
    use: learners.supervised:Supervised
    inputs: [input, positions, edges]
    network: {use: "learners.graph_network:GraphNetwork", channels: 3, history: 0, extra_channels: 9, dimensions: 2}
    loss: {use: "learners.components.losses:RootMeanSquareError"}
  optimizer: {use: "learners.optimizers:Soap", lr: 0.03}
  schedule: {use: "learners.torch_optim:InverseSquareRoot"}

limits: {steps_after_end: 1000}
