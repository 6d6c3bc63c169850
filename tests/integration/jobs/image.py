"""An Apptainer sandbox, filled by the commands of examples/cluster/Dockerfile.

In place of a base image it has this machine's C library and shell. It has nothing of Slurm, and the
path of its Python does not exist outside.
"""

import os
import re
import shutil
import subprocess
from importlib import metadata
from pathlib import Path

RECIPE = Path(__file__).parents[3] / "examples/cluster/Dockerfile"
PROGRAMS = ("/bin/sh", "/bin/bash", "/usr/bin/env")
RUNTIME = ("libc6", "libgcc-s1", "libstdc++6")  # packages of Debian
FOLDERS = ("dev", "etc", "opt", "proc", "root", "sys", "tmp", "var/tmp", ".singularity.d/env")


def build_image(image, wheels):
    """Install the wheel in the folder `wheels`."""
    for name in FOLDERS:
        (image / name).mkdir(parents=True)
    libraries = subprocess.check_output(["ldd", *PROGRAMS], text=True)
    libraries += subprocess.check_output(["dpkg", "--listfiles", *RUNTIME], text=True)
    for file in {*PROGRAMS, *re.findall(r"/\S+\.so\.\d+(?!\S)", libraries)}:
        copy = image / file.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    for name in ("passwd", "group", "hosts", "resolv.conf"):  # Apptainer fills them
        (image / "etc" / name).touch()

    recipe = RECIPE.read_text().replace("\\\n", "")
    (variable,) = re.findall(r"^ENV (.*)", recipe, re.M)
    (image / ".singularity.d/env/10-docker2singularity.sh").write_text(f"export {variable}\n")
    installing = re.findall(r"^RUN (.*(?:create|install).*)", recipe, re.M)
    work = image.with_name("overlay")
    work.mkdir(exist_ok=True)
    mount = f"mount -t overlay none -o lowerdir=/opt,upperdir={image}/opt,workdir={work} /opt"
    script = "\n".join([mount, *installing])
    constraints = image.with_name("constraints.txt")  # conda-forge's PyTorch may be older than ours
    constraints.write_text(f"ray=={metadata.version('ray')}")
    versions = {"PYTORCH": "pytorch=*=cpu_generic*", "UV_CONSTRAINT": str(constraints)}
    command = ["unshare", "--mount", "bash", "-ec", script]
    subprocess.run(command, cwd=wheels, env=os.environ | versions, check=True)
