# JSC JUWELS Booster: 4 A100 per node, InfiniBand. UNTESTED there.
# Source: public job scripts for this machine, such as those of https://github.com/interTwin-eu/itwinai
# Add --account, and a set-up line that loads the modules of your Python.
partition: booster
option: ["gres=gpu:4"]
interface: ib0   # the plain host name does not reach other InfiniBand cells
setup:
  - export CUDA_VISIBLE_DEVICES=0,1,2,3
  # The nodes have no disk, so Ray spills to the parallel file system.
  - export RAY_object_spilling_directory=${SCRATCH:-/tmp}/billow-spill
