"""Generators that keep a setting outside their own variables, as many solvers do."""

import ctypes
import os
from pathlib import Path

import numpy as np

SETTINGS = {}
LIBC = ctypes.CDLL(None)


class Solver:
    heating = 0.0


def _store(place, heating):
    if place == "module":
        SETTINGS["heating"] = heating
    elif place == "class":
        Solver.heating = heating
    elif place == "library":
        ctypes.c_int.in_dll(LIBC, "optopt").value = heating
    else:
        Path("heating.txt").write_text(str(heating))


def _recall(place):
    if place == "module":
        return SETTINGS["heating"]
    if place == "class":
        return Solver.heating
    if place == "library":
        return ctypes.c_int.in_dll(LIBC, "optopt").value
    return int(Path("heating.txt").read_text())


def heated(heating, place, outputs=40, ending=""):
    _store(place, heating)
    try:
        for step in range(outputs):
            if step == 3 and heating == 2 and ending == "error":
                raise RuntimeError("it has blown up")
            if step == 3 and heating == 2 and ending == "crash":
                os._exit(7)
            yield {"u": np.full(4, float(step * _recall(place))), "process": os.getpid()}
    finally:
        Path(f"closed-{heating}").touch()
