"""A stand-in for a running PIConGPU: openPMD-api writes its recorded outputs again.

Like PIConGPU, it opens each series at its first output, and closes them all at the end. Unlike
PIConGPU, one process writes the chunks of all ranks.
"""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import numpy as np

ROOT = Path(__file__).parents[2]
RECORDINGS = ("simData.bp5", "e_radAmplitudes.bp5")
OF_THE_ENCODING = ("iterationEncoding", "iterationFormat", "basePath", "snapshot", "shape", "value")


def manual_settings():
    """Return the stream.json of the manual."""
    page = (ROOT / "docs/your-simulation.md").read_text()
    blocks = re.findall(r"```json(.*?)```", page, re.S)
    return next(settings for settings in map(json.loads, blocks) if "adios2" in settings)


@contextmanager
def running(recorded, particles, radiation, *, pause_s=0.0, **changes):
    """Write the two recordings in a folder to new paths, in a process.

    They get the manual's settings. `changes` are `encoding`, `readers` of each stream, and the
    `first` and `last` iteration; a simulation that stops early crashes once its input is closed.
    """
    arguments = json.dumps([str(recorded), [str(particles), str(radiation)], pause_s, changes])
    with subprocess.Popen([sys.executable, __file__, arguments], stdin=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def stream_settings(index, encoding=None, readers=(1, 1)):
    settings = manual_settings()
    settings["iteration_encoding"] = encoding or settings["iteration_encoding"]
    parameters = settings["adios2"]["engine"]["parameters"]
    parameters.update(NetworkInterface="lo", RendezvousReaderCount=str(readers[index]))
    return settings


def copy_attributes(old, new):
    for name in old.attributes:
        if name not in OF_THE_ENCODING:
            new.set_attribute(name, old.get_attribute(name))


def copy_component(old, new):
    import openpmd_api as io

    new.reset_dataset(io.Dataset(old.dtype, old.shape))
    if old.constant:
        new.make_constant(old.get_attribute("value"))
        return
    for chunk in old.available_chunks():
        values = old.load_chunk(chunk.offset, chunk.extent)
        old.series_flush()
        new.store_chunk(np.array(values), chunk.offset, chunk.extent)


def copy_patch_component(old, new):
    import openpmd_api as io

    values = old.load()
    old.series_flush()
    new.reset_dataset(io.Dataset(values.dtype, values.shape))
    for index, value in enumerate(values):
        new.store(index, value)


def copy_records(old, new, copy=copy_component):
    for name, record in old.items():
        for axis, component in record.items():
            copy(component, new[name][axis])
            copy_attributes(component, new[name][axis])
        copy_attributes(record, new[name])


def copy_iteration(old, new):
    copy_attributes(old, new)
    copy_records(old.meshes, new.meshes)
    for name, species in old.particles.items():
        copy_attributes(species, new.particles[name])
        copy_records(species, new.particles[name])
        patches = new.particles[name].particle_patches
        copy_records(species.particle_patches, patches, copy_patch_component)
    new.close()


def main(recorded, paths, pause_s, changes):
    import openpmd_api as io

    inputs = [io.Series(f"{recorded}/{name}", io.Access.read_only) for name in RECORDINGS]
    outputs = {}
    numbers = list(inputs[0].iterations)
    first = changes.pop("first", numbers[0])
    last = changes.pop("last", numbers[-1])
    for number in numbers[numbers.index(first) : numbers.index(last) + 1]:
        for index, (old, path) in enumerate(zip(inputs, paths, strict=True)):
            if path not in outputs:
                settings = stream_settings(index, **changes)
                if not path.endswith(".sst"):
                    del settings["adios2"]
                if "%T" in path:
                    settings = {}
                outputs[path] = io.Series(path, io.Access.create, json.dumps(settings))
                copy_attributes(old, outputs[path])
            copy_iteration(old.iterations[number], outputs[path].write_iterations()[number])
            time.sleep(pause_s)
    if last != numbers[-1]:
        sys.stdin.read()
        os._exit(1)
    for series in outputs.values():
        series.close()


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
