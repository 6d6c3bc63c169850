#!/bin/bash
# Train on all nodes of a PBS job, or of any list of hosts that ssh reaches:
#
#     qsub -V -v CONFIG=my.yaml,OUT=runs/job pbs.sh
#
# Add INTERFACE=hsn0, for example, to choose the network. Submit it again to continue the run.
# It is tested on two hosts with OpenSSH, and is UNTESTED under PBS itself.
#PBS -l select=2
#PBS -l place=scatter:excl
#PBS -l walltime=01:00:00
set -eu
cd "$PBS_O_WORKDIR"
mapfile -t hosts < <(awk '!seen[$0]++' "$PBS_NODEFILE")  # this script runs on the first

# Load modules and export your site's settings, such as NCCL_* and FI_*, here.

# Only holders of the token may use this Ray, and it makes no outside requests.
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$(python -c 'import secrets; print(secrets.token_hex())')
export RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=disabled RAY_worker_niceness=0
[ -e ~/ray_bootstrap_config.yaml ] || echo '{}' >~/ray_bootstrap_config.yaml

if [ "${INTERFACE:-}" ]; then
  export BILLOW_INTERFACE=$INTERFACE ADIOS2_INTERFACE=$INTERFACE  # for the streams
fi

# Print this host's address on the chosen network.
own_address() {
  PATH=$PATH:/usr/sbin:/sbin ip -4 -o address show dev "$INTERFACE" |
    awk -F'[ /]+' 'NR == 1 { print $4 }' | grep . && return
  echo "$(hostname) has no interface $INTERFACE with an IPv4 address." >&2
  return 2
}

# Runs on each host: keep a node of Ray in a private folder, until the input closes.
ray_node() {
  [ -d "${TMPDIR:-}" ] || unset TMPDIR  # PBS may have made it only on the first host
  if [ "${INTERFACE:-}" ]; then
    address=$(own_address) || return
    set -- "$@" --node-ip-address="$address"
  fi
  folder=$(mktemp -d /tmp/ray-XXXXXX)
  setsid ray start --block --temp-dir="$folder/r" "$@" >&2 &
  cat >/dev/null
  kill -KILL -- "-$!"
  rm -rf "$folder"
}

# Usage: print_variables HOST
# Prints the job's environment, without what describes only this shell or this host.
print_variables() (
  export INTERFACE
  export -n HOST HOSTNAME PWD OLDPWD SHLVL SHELLOPTS BASHOPTS "${!SSH_@}" "${!XDG_RUNTIME@}"
  # PBS gives every process as many threads as the node has CPUs, and names GPUs by their UUIDs.
  [ "${OMP_NUM_THREADS:-}" != "${NCPUS:-}" ] || export -n OMP_NUM_THREADS
  if [[ $1 != "${hosts[0]}" && ${CUDA_VISIBLE_DEVICES:-} =~ ^(GPU|MIG)- ]]; then
    export -n CUDA_VISIBLE_DEVICES
  fi
  export -p
)

# Usage: start_node HOST OPTION...
# The variables travel through ssh's input, where other users cannot read them. PBS sends SIGTERM to
# all of the job's processes. ssh ignores it, because the last checkpoint needs Ray.
clients=()
start_node() {
  local input
  exec {input}> >(trap '' TERM INT USR1 USR2; exec ssh "$1" bash)
  clients+=("$!")
  {
    print_variables "$1"
    declare -f own_address ray_node
    printf 'cd %q && ray_node %s; exit\n' "$PWD" "${*:2}"
  } >&"$input"
}

all_connected() {
  for client in "${clients[@]}"; do
    kill -0 "$client" 2>/dev/null || return
  done
}

# Usage: await_nodes COUNT
await_nodes() {
  until [ "$(ray status --address="$head" 2>/dev/null | grep -c ' node_')" = "$1" ]; do
    if [ "$SECONDS" -ge 600 ] || ! all_connected; then
      echo "Ray did not start on $1 nodes." >&2
      exit 3
    fi
    sleep 2
  done
}

head=${hosts[0]}:6379
[ -z "${INTERFACE:-}" ] || head=$(own_address):6379
start_node "${hosts[0]}" --head --port=6379 --include-dashboard=false
await_nodes 1
for host in "${hosts[@]:1}"; do
  start_node "$host" --address="$head"
done
await_nodes "${#hosts[@]}"

# Ray ends with this process. A signal to the job stops the run with a checkpoint.
exec billow run "$CONFIG" --address="$head" --out="$OUT" --continue --plain
