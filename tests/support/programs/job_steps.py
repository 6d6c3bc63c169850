"""A Slurm job with its real steps, whose tasks only write down what they were given.

It takes the arguments of `workflow.commands.jobs.job_main`. Each task appends a line to
RUNFOLDER/tasks, with its kind, its node, its number of CPUs and its GPUs.
"""

import json
import os
import subprocess
import sys

from workflow.commands.jobs import allocation, job_main

TASK = 'echo "$0|$SLURMD_NODENAME|$SLURM_CPUS_PER_TASK|$CUDA_VISIBLE_DEVICES" >>"$TASKS"'
RAY_NODE = f"""{TASK}
echo '{{"node": "'$SLURMD_NODENAME'", "event": "ready", "address": "10.77.0.1:1", "pid": '$$'}}'
cat >/dev/null
"""
MEMBER = f"""{TASK}
touch "$TASKS-$SLURM_STEP_ID"
until [ "$(ls "$TASKS"-* | wc -l)" = 2 ]; do sleep 0.05; done  # two members run at once
"""
STEP_S = 60


def drive(self, steps):
    overrides = steps.prepare_source()
    if not overrides:
        return steps.start_command().wait(STEP_S)
    launcher = json.loads(overrides[0].partition("=")[2])
    member = [*launcher, "bash", "-c", MEMBER, "task"]
    both = [subprocess.Popen(member, env=steps.environment) for _ in range(2)]
    return max(process.wait(STEP_S) for process in both)


if __name__ == "__main__":
    os.environ["TASKS"] = f"{sys.argv[1]}/tasks"
    allocation.PYTHON = ("bash", "-c", RAY_NODE, "ray")
    allocation.START_S = STEP_S
    job_main.Supervisor._drive = drive
    job_main.MAX_FRUITLESS = 1
    sys.exit(job_main.main())
