# An image for Slurm jobs and for KubeRay. In a checkout:
#
#     pip wheel --no-deps --wheel-dir dist .
#     docker build --tag billow --file examples/cluster/Dockerfile dist
#     apptainer build billow.sif docker-daemon://billow:latest
#
# The tests run its two installing commands with PyTorch for CPUs, and train in the result with
# Apptainer. UNTESTED: these packages for Python 3.14, Docker, this base image, PyTorch for GPUs,
# and Kubernetes.
FROM mambaorg/micromamba:2
USER root
ENTRYPOINT []

ARG PYTORCH=pytorch-gpu
# The machine that builds the image needs no GPU.
ARG CONDA_OVERRIDE_CUDA=12.9
# This ADIOS2 has UCX, unlike the wheel. KubeRay's health checks call wget.
RUN micromamba create --yes --quiet --prefix /opt/billow --channel conda-forge \
    python=3.14 uv wget "$PYTORCH" 'adios2=2.12.1=mpi_openmpi*'

WORKDIR /wheel
COPY billow-*.whl ./
# That ADIOS2 has no package metadata, so the wheel would be written over it.
RUN echo adios2 >installed.txt && /opt/billow/bin/uv pip install --quiet --compile-bytecode \
    --python /opt/billow/bin/python --excludes installed.txt "$(echo billow-*.whl)[arrays,jobs]"

ENV PATH=/opt/billow/bin:$PATH
# KubeRay may start a login shell, which resets the path.
RUN echo 'PATH=/opt/billow/bin:$PATH' >/etc/profile.d/billow.sh
