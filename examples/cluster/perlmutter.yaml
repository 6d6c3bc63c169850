# NERSC Perlmutter: 4 A100 per node, Slingshot 11. UNTESTED there.
# Sources: https://docs.nersc.gov/machinelearning/launchers/
#          https://docs.nersc.gov/jobs/examples/ (parallel jobs that share nodes)
#          https://github.com/HewlettPackard/shs-ccl-docs (ccl_env.sh)
# Add --account, and --python if Billow is not in this environment.
gpus: 4
interface: hsn0
option: [constraint=gpu, qos=regular]
setup:
  - module load nccl   # with the plug-in for Slingshot; NCCL would otherwise use TCP
  # From HPE's settings for NCCL on Slingshot. The simulation inherits them.
  - export FI_CXI_RDZV_THRESHOLD=0 FI_CXI_RDZV_GET_MIN=0 FI_CXI_RDZV_EAGER_SIZE=0
  - export FI_CXI_DISABLE_HOST_REGISTER=1 FI_MR_CACHE_MONITOR=${FI_MR_CACHE_MONITOR:-userfaultfd}
  # The nodes have no disk, so Ray spills to the parallel file system.
  - export RAY_object_spilling_directory=${SCRATCH:-/tmp}/billow-spill
# Only three steps per node may use Slingshot, and Ray is one of them. For an ensemble, enable the
# next line. Leave it off for a simulation whose MPI ranks are on several nodes.
# simulation_option: [network=no_vni]
