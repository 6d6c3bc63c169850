"""Print constraints that hold Billow's requirements, and the given extras', at their bounds."""

import re
import sys
import tomllib
from pathlib import Path

project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
extras = [project["optional-dependencies"][name] for name in sys.argv[1:]]
for requirements in (project["dependencies"], *extras):
    for requirement in requirements:
        bounded = re.fullmatch(r"([\w.-]+)(?:\[\w+\])?>=([\d.]+)(?:[,;].*)?", requirement)
        if bounded is None:
            sys.exit(f"pyproject.toml: '{requirement}' is not of the form NAME>=VERSION.")
        sys.stdout.write(f"{bounded[1]}=={bounded[2]}.*\n")
