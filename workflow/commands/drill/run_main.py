"""Run a drill: `python -m workflow.commands.drill.run_main FOLDER [key=value ...]`."""

from __future__ import annotations

import sys
from pathlib import Path

from workflow.driver.folder import describe_run
from workflow.driver.launch import load_plan
from workflow.driver.run import make_run
from workflow.state.run_lock import run_lock
from workflow.system.process.parent_death import exit_with_parent


def main() -> None:
    exit_with_parent()
    folder = Path(sys.argv[1])
    plan = load_plan(folder / "config.yaml", *sys.argv[2:])
    with run_lock(folder):
        describe_run(folder, plan, inline=False, command=sys.argv)
        make_run(plan, folder, inline=False).go()


if __name__ == "__main__":
    main()
