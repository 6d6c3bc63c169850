"""The main stream's boxes divide a secondary stream: in a run, in an ensemble and offline."""

from dataclasses import dataclass

import numpy as np
import openpmd_api
import pytest

from tests.support.sources.recordings import read_frames
from workflow import streams
from workflow.data.tiles import tiled
from workflow.ingest.actors.secondary_actor import SecondaryStreamActor
from workflow.ingest.ensemble.joined_feed import finished_feed
from workflow.streams.openpmd.iteration import MainOutput, open_layout
from workflow.streams.openpmd.labels import decode_secondary
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.sst.contact import Contact

LENGTH = 12
POSITIONS = np.array([7.5, 0.5, 11.5, 3.5, 4.5, 8.5])


@dataclass(frozen=True)
class Needs:
    record: str

    def needs(self):
        return ("main", self.record)

    def makes(self):
        return {}


def store(component, values, blocks):
    component.reset_dataset(openpmd_api.Dataset(values.dtype, values.shape))
    for part in np.array_split(np.arange(len(values)), blocks):
        component.store_chunk(values[part], [int(part[0])], [len(part)])


def write(folder, name, cells, blocks):
    """Write a field whose values are the centres of its cells or, without cells, particles."""
    path = folder / f"{name}.bp5"
    series = openpmd_api.Series(str(path), openpmd_api.Access.create_linear)
    iteration = series.write_iterations()[0]
    if cells:
        mesh = iteration.meshes[name]
        mesh.axis_labels, mesh.grid_spacing = ["x"], [LENGTH / cells]
        store(mesh, (np.arange(cells) + 0.5) * LENGTH / cells, blocks)
    else:
        store(iteration.particles[name]["position"]["x"], POSITIONS, blocks)
        store(iteration.particles[name]["place"], POSITIONS, blocks)
    iteration.close()
    series.close()
    return path


def open_file(name, contact):
    return streams.open_reader("bp5", contact.path, name=name, follow=False)


def in_a_run(paths, chain, tiles, is_buffered=False):
    reader = open_file("main", Contact(path=paths[0]))
    main = tiled(reader.poll(), tiles)
    actor = SecondaryStreamActor(name="actor", make_reader=open_file, chain=chain)
    actor.open("other", Contact(path=paths[1]))
    actor.poll([])
    if is_buffered:
        actor.poll([0])
    _, *packs = actor.read_boxes(0, MainOutput(main.boxes, main.offers()), [*zip(main.boxes)])
    actor.close()
    reader.close()
    return [frame for pack in packs for frame in pack]


def buffered_in_a_run(paths, chain, tiles):
    return in_a_run(paths, chain, tiles, is_buffered=True)


def in_an_ensemble(paths, chain, tiles):
    feed = finished_feed(paths, name="member", layout=None)
    output = next(filter(None, (feed.poll() for _ in range(10))))
    feed.close()
    arrival = tiled(open_layout(output.content, "member", StreamWarnings("member")), tiles)
    return arrival.read(arrival.boxes, chain[0].needs())


@pytest.mark.parametrize("read", [in_a_run, buffered_in_a_run, in_an_ensemble, read_frames])
@pytest.mark.parametrize(("main_blocks", "tiles"), [(1, None), (2, None), (2, {"x": 3})])
@pytest.mark.parametrize(("cells", "blocks"), [(12, 1), (12, 3), (6, 1), (24, 4), (0, 1), (0, 2)])
def test_each_box_gets_what_lies_in_it(tmp_path, read, main_blocks, tiles, cells, blocks):
    paths = [write(tmp_path, "main", LENGTH, main_blocks), write(tmp_path, "a", cells, blocks)]
    record = "a" if cells else "a/place"
    places = (np.arange(cells) + 0.5) * LENGTH / cells if cells else POSITIONS
    boxes = tiles["x"] if tiles else main_blocks
    expected = [places[places * boxes // LENGTH == box].tolist() for box in range(boxes)]
    frames = read(paths, [Needs(record)], tiles)
    assert [frame.arrays[record].tolist() for frame in frames] == expected


def test_the_mark_of_version_1_is_read():
    assert decode_secondary('{"version": 1, "names": ["B", "e"]}') == {"B", "e"}
