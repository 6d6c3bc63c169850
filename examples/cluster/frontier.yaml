# OLCF Frontier: 4 MI250X per node, which count as 8 GPUs; Slingshot 11. UNTESTED there.
# Sources: https://docs.olcf.ornl.gov/software/analytics/pytorch_frontier.html
#          https://github.com/HewlettPackard/shs-ccl-docs (ccl_env.sh)
#          Public job scripts for this machine, for the versions of the modules
# Add --account. Install the ROCm build of PyTorch that matches the rocm module.
partition: batch
gpus: 8
interface: hsn0
# SST over RDMA joins two job steps, which Slingshot isolates unless both have the job's VNI. These
# options are those of PIConGPU's streaming template for Frontier.
option: ["network=disable_rdzv_get,single_node_vni,job_vni", constraint=nvme]
setup:
  - module load PrgEnv-gnu/8.7.0 cpe/26.03 rocm/7.1.1 craype-accel-amd-gfx90a rccl-net-plugin/1.0
  - export LD_LIBRARY_PATH=$CRAY_LD_LIBRARY_PATH:$LD_LIBRARY_PATH
  - export FI_MR_CACHE_MONITOR=kdreg2
  # This protocol needs the network option on the job and its steps. It may slow down MPI.
  - export FI_CXI_RDZV_PROTO=alt_read SLURM_NETWORK=disable_rdzv_get,single_node_vni,job_vni
  # MIOpen's cache must be on the node, not in the home folder.
  - export MIOPEN_USER_DB_PATH=/tmp/miopen-$SLURM_JOB_ID
  - export MIOPEN_CUSTOM_CACHE_DIR=$MIOPEN_USER_DB_PATH
  # Ray spills to the node's NVMe disk, which the constraint mounts.
  - export RAY_TMPDIR=/mnt/bb/$USER
