"""What `billow check` says a run would take, against what its frames really hold."""

import dataclasses

import pytest
import yaml

from producers.flow import VortexFlow
from producers.khi import KelvinHelmholtz
from producers.radiation import Radiation
from producers.recording import Recording
from workflow import streams
from workflow.config.loader import read_config
from workflow.data.types import Hosting
from workflow.driver.checks.peak import estimate
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError

CELLS, PARTICLES = 16 * 32, 16 * 32 * 4


def frames_bytes(frames):
    """Arrays as they are in memory, with particles in full and shared tables once."""
    total = 0
    for index, frame in enumerate(frames):
        for name, array in frame.arrays.items():
            if index and name.startswith("Detector"):
                continue
            total += array.nbytes
    return total


@pytest.mark.parametrize(
    "producer",
    [
        VortexFlow(last_step=0, grid=(16, 32), ranks=2, particles_per_cell=4),
        VortexFlow(last_step=0, grid=(16, 32), species=("e", "i"), momentum_prev=True),
    ],
    ids=["flow", "flow of both species"],
)
def test_a_producer_knows_how_much_an_iteration_takes(producer):
    frames = next(iter(producer.iterations(1, hosting=Hosting.INLINE)))
    assert producer.iteration_bytes() == frames_bytes(frames)


def test_the_plasma_adds_up_particles_fields_and_what_every_rank_radiates():
    plain = KelvinHelmholtz(grid=(16, 32), particles_per_cell=4, ranks=2, last_step=2, period=2)
    particles = 2 * PARTICLES * (2 + 2 + 3 + 1) * 4  # position, its offset, momentum, weighting
    assert plain.iteration_bytes() == particles + 6 * CELLS * 4
    seen = Radiation(frequencies=10)
    bright = dataclasses.replace(plain, radiation=seen)
    assert bright.iteration_bytes() == plain.iteration_bytes() + 3 * 2 * 4 * 10 * 16


def test_a_recording_tells_the_size_of_its_largest_iteration(tmp_path):
    sizes = []
    small = VortexFlow(last_step=0, grid=(64, 64), particles_per_cell=2)
    large = dataclasses.replace(small, particles_per_cell=9, first_step=1, last_step=1)
    with streams.open_writer("bp5", tmp_path / "r.bp5", large.series()) as writer:
        for producer in (small, large):
            frames = next(iter(producer.iterations(1, hosting=Hosting.INLINE)))
            writer.put(frames)
            sizes.append(frames_bytes(frames))
    told = Recording(path=str(tmp_path / "r.bp5")).iteration_bytes()
    assert max(sizes) <= told < 1.01 * max(sizes)  # and tables of hosts and patches


@pytest.fixture
def lines(tmp_path, small_yaml):
    """lines(key=value of the stream, ...) -> {where: (count, MiB or None, what)}"""

    def _lines(producer=None, overrides=(), **stream):
        config = yaml.safe_load(small_yaml)
        config["source"]["stream"] = stream
        config["source"]["producer"] = {
            "use": "producers.flow:VortexFlow",
            "last_step": 1,
            "grid": [256, 256],
            "rows": 2,
            "particles_per_cell": 2,
            "ranks": 2,
        }
        config["transforms"]["chain"][1]["change"] = "never"
        config["transforms"]["normaliser"]["groups"] = {"particles": [[0, 1, 2]]}
        config["learners"]["model"]["features"] = 3
        path = tmp_path / "c.yaml"
        path.write_text(yaml.safe_dump(config))
        found = estimate(plan(read_config(path, overrides)))
        return {e.where: (e.count, e.size and round(e.size / 2**20, 2), e.what) for e in found}

    return _lines


def test_b09_a_queue_of_n_is_estimated_as_n_and_one_more(lines):
    found = lines(on_full="block", queue=1)
    assert found["producer"][:2] == (1, 8.0)  # 4 MiB an iteration
    assert found["transform"][:2] == (2, 8.0)
    found = lines(parameters={"QueueLimit": "5"})
    assert found["producer"][:2] == (1, 24.0)


@pytest.mark.parametrize(
    ("choice", "held"),
    [
        ({"on_full": "drop_oldest", "queue": 4}, 5),
        ({"on_full": "drop_newest", "queue": 1}, 2),
        ({"on_full": "latest"}, 2),
        ({"on_full": "spill", "queue": 4, "spill_mb": 7}, 6),
        ({"on_full": "block", "max_stall_s": 3.0}, 3),
    ],
)
def test_a_queue_of_ours_is_estimated_with_its_pump_and_its_disk(lines, choice, held):
    found = lines(**choice)
    assert found["producer"][1] == 4.0 * held
    assert found["writer process"][1] == 8.0
    if "spill_mb" in choice:
        assert found["spool on disk"][1] == choice["spill_mb"] + 7 * 4.0
    else:
        assert "spool on disk" not in found


def test_replay_is_estimated_by_its_samples(lines):
    found = lines()
    assert found["replay shard"][0] == 2
    assert "24 samples (recent 4 + reservoir 20)" in found["replay shard"][2]


def test_samples_beyond_the_memory_limit_are_estimated_on_disk(lines):
    sample = ["transforms.chain.0.particles=8192", "learners.model.points=8192"]  # 96 KiB
    assert lines(overrides=sample)["replay shard"][1] == 2.25
    found = lines(overrides=[*sample, "replay.memory_mb=1"])["replay shard"]
    assert found[1] == 1.0
    assert "1.2 MiB more on disk" in found[2]


def test_b08_a_queue_without_bound_is_refused_by_check_unless_it_is_stated(lines):
    with pytest.raises(ConfigError, match="exhaust the simulation's memory"):
        lines(parameters={"QueueLimit": "0"})
    found = lines(parameters={"QueueLimit": "0", "unbounded": "true"})
    assert found["producer"][1] is None
    assert "no bound" in found["producer"][2]
