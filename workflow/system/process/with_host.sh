#!/bin/bash
# Run Billow in a container, and let it start programs such as srun on this host:
#
#     bash with_host.sh apptainer exec billow.sif billow submit my.yaml --slurm
#
# The two sides talk through pipes in a private folder. host.py is the side in the container.

pipes=$(mktemp -d /dev/shm/billow-host-XXXXXXXX) || exit
mkfifo "$pipes/requests" || exit

# Run the script in a folder. It is ended if its caller closes the pipe `alive`.
run() {
  local request=$1
  exec 3<"$request/alive" 4>"$request/status"
  exec <"$request/stdin" >"$request/stdout" 2>"$request/stderr"
  bash "$request/script" <&0 3<&- 4>&- &
  local program=$!
  exec </dev/null >/dev/null 2>&1
  { read -r <&3; kill "$program"; sleep 5; kill -KILL "$program"; } 4>&- &
  wait "$program"
  local code=$?
  kill -KILL $!
  rm -r "$request"
  echo "$code" >&4
}

serve() {
  trap 'kill $(jobs -p); rm -r "$pipes"' EXIT
  # A timeout of `read` could lose half a line, so an empty line ends the loop.
  { while kill -0 $$; do sleep 0.5; done; echo >&0; } <&0 &
  while read -r name && [ "$name" ]; do
    run "$pipes/$name" </dev/null &
  done
}

serve <>"$pipes/requests" >/dev/null 2>&1 &
BILLOW_HOST_PIPES=$pipes exec "$@"
