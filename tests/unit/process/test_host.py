"""Programs that run outside a container. Here, `env` stands in for the container."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.slurm_site import wait_for
from workflow.system.process import host
from workflow.system.processes import is_alive, python_environment

pytestmark = pytest.mark.medium


def inside(code, **options):
    code = f"import os, subprocess\nfrom workflow.system.process.host import *\n{code}"
    words = ["bash", host.SCRIPT, "env", "PLACE=container", sys.executable, "-c", code]
    environment = python_environment() | {"PLACE": "host", "OLD": "1"}
    return subprocess.run(words, env=environment, capture_output=True, **options)


def test_input_output_arguments_and_exit_code_pass_unchanged():
    text = 'it\'s "$(a)" `b`\n*'
    data = bytes(range(256)) * 4096
    words = ["sh", "-c", 'cat; printf %s "$0" >&2; exit 7', text]
    done = inside(f"exit(subprocess.call(on_host({words})))", input=data)
    assert (done.returncode, done.stderr.decode()) == (7, text)
    assert done.stdout == data


def test_the_program_has_the_hosts_variables_with_billows_changes():
    code = """
words = on_host(["sh", "-c", 'echo "$PLACE,$OLD,$NEW,$PWD,$BILLOW_HOST_PIPES"'])
del os.environ["OLD"]
subprocess.call(words, env=os.environ | {"NEW": "a $b"}, cwd="/usr")
"""
    assert inside(code).stdout == b"host,,a $b,/usr,\n"


def test_many_programs_run_at_once():
    code = """
programs = [subprocess.Popen(on_host(["sh", "-c", f"exit {n}"])) for n in range(20)]
print([program.wait() for program in programs])
"""
    assert inside(code).stdout.decode() == f"{[*range(20)]}\n"


def test_nothing_outlives_a_killed_caller():
    code = """
caller = subprocess.Popen(on_host(["sh", "-c", "echo $$; exec sleep 999"]), stdout=subprocess.PIPE)
print(int(caller.stdout.readline()), os.environ[VARIABLE])
caller.kill()
"""
    pid, folder = inside(code, text=True).stdout.split()
    assert wait_for(lambda: not is_alive(int(pid)) and not Path(folder).exists())
