#!/bin/bash
# Train on all nodes of a PBS job, or of any list of hosts that ssh reaches:
#
#     qsub -V -v CONFIG=my.yaml,OUT=runs/job pbs.sh
#
# Submit it again to continue the run. It is tested on two hosts with a stand-in for ssh, and is
# UNTESTED under PBS itself.
#PBS -l select=2
#PBS -l place=scatter:excl
#PBS -l walltime=01:00:00
set -eu
cd "$PBS_O_WORKDIR"
mapfile -t hosts < <(awk '!seen[$0]++' "$PBS_NODEFILE")  # this script runs on the first

# Only holders of the token may use this Ray, and it makes no outside requests.
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=$(python -c 'import secrets; print(secrets.token_hex())')
export RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=disabled RAY_worker_niceness=0
[ -e ~/ray_bootstrap_config.yaml ] || echo '{}' >~/ray_bootstrap_config.yaml

# Runs on each host: keep a node of Ray in a private folder, until the input closes.
ray_node() {
  folder=$(mktemp -d /tmp/ray-XXXXXX)
  setsid ray start --block --temp-dir="$folder/r" "$@" >&2 &
  cat >/dev/null
  kill -KILL -- "-$!"
  rm -rf "$folder"
}

# Usage: start_node HOST OPTION...
# The variables travel through ssh's input, where other users cannot read them.
start_node() {
  local input
  exec {input}> >(ssh "$1" bash)
  {
    declare -p PATH "${!RAY_@}" "${!PYTHON@}" "${!LD_@}"
    declare -f ray_node
    printf 'cd %q && ray_node %s\n' "$PWD" "${*:2}"
  } >&"$input"
}

# Usage: await_nodes COUNT
await_nodes() {
  until [ "$(ray status --address="$head" 2>/dev/null | grep -c ' node_')" = "$1" ]; do
    [ "$SECONDS" -lt 600 ] || { echo "Ray did not start on $1 nodes." >&2; exit 3; }
    sleep 2
  done
}

head=${hosts[0]}:6379
start_node "${hosts[0]}" --head --port=6379 --include-dashboard=false
await_nodes 1
for host in "${hosts[@]:1}"; do
  start_node "$host" --address="$head"
done
await_nodes "${#hosts[@]}"

# Ray ends with this process. A signal to the job stops the run with a checkpoint.
exec billow run "$CONFIG" --address="$head" --out="$OUT" --continue --plain
