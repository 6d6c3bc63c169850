"""Small series written by openPMD-api, and a config that learns from them."""

import json
import sys
import time
from pathlib import Path

import numpy as np
import openpmd_api as io

MASS, LIGHT = 9.1093837015e-31, 299792458.0
BOXES, PARTICLES = 2, 40
RECORDS = ("momentum", "mass", "weighting")


def write_series(path, numbers, *, records=RECORDS, **options):
    """Write one iteration of `BOXES` chunks per number, in the given order."""
    options = json.dumps({"iteration_encoding": "variable_based", **options})
    series = io.Series(str(path), io.Access.create, options)
    for number in numbers:
        iteration = series.write_iterations()[number]
        iteration.time = float(number)
        rng, size = np.random.default_rng(number), BOXES * PARTICLES
        values = {
            "momentum": {axis: rng.normal(0.1, 0.01, size) * MASS * LIGHT for axis in "xyz"},
            "mass": {io.Record_Component.SCALAR: np.full(size, MASS)},
            "weighting": {io.Record_Component.SCALAR: np.ones(size)},
        }
        unit = io.Unit_Dimension
        dimensions = {"momentum": {unit.L: 1, unit.M: 1, unit.T: -1}, "mass": {unit.M: 1}}
        for name in records:
            record = iteration.particles["e"][name]
            for axis, array in values[name].items():
                record[axis].reset_dataset(io.Dataset(array.dtype, array.shape))
                for box, chunk in enumerate(np.split(array, BOXES)):
                    record[axis].store_chunk(chunk.copy(), [box * PARTICLES], [PARTICLES])
            record.unit_dimension = dimensions.get(name, {})
        iteration.close()
    series.close()
    return path


def config_for(contact):
    """Return a config, as a dict, that trains a tiny model on such a series."""
    model = {"points": 16, "features": 3, "encoder": [8], "decoder": [8], "latent": 2}
    return {
        "name": "foreign",
        "seed": 1,
        "source": {"contact": str(contact)},
        "transforms": {
            "chain": [
                {"use": "transforms.subsample:Subsample", "species": "e", "particles": 16},
                {"use": "transforms.phase_space:PhaseSpace", "change": "never"},
            ],
        },
        "validation": {"every": 4},
        "replay": {"batch_size": 2, "batches_per_sample": 2},
        "learners": {
            "model": {"use": "learners.autoencoder:PointCloudVAE", **model},
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.003},
        },
    }


def stream_without_waiting(folder):
    """Stream until ten iterations after a run has joined, and print how many there were."""
    journal, numbers = folder / "run/journal/run.jsonl", []

    def count():
        left = 10
        while left:
            numbers.append(len(numbers))
            yield numbers[-1]
            if journal.exists() and "stream/iteration" in journal.read_text():
                left -= 1
            elif len(numbers) >= 5:
                (folder / "started").touch()
                time.sleep(0.2)

    engine = {"DataTransport": "WAN", "NetworkInterface": "lo", "RendezvousReaderCount": "0"}
    write_series(folder / "live.sst", count(), adios2={"engine": {"parameters": engine}})
    print(len(numbers))


if __name__ == "__main__":
    stream_without_waiting(Path(sys.argv[1]))
