# The fixed validation set of train.yaml: one rollout for each of nine pairs of parameters.
seed: 2
source:
  producer: {use: "flow:simulate", outputs: 21}
  ensemble:
    parameters: {nu: [0.006, 0.015, 0.04], drive: [0.8, 1.5, 2.3]}
