"""Patches of a sample that is only a part of the domain, and the choice of those parts."""

import numpy as np
import pytest

import billow
from transforms.patches import ACTIVE_SHARE, WALL_SHARE, DomainPatch
from workflow.commands.suggestion.parts import PART_CELLS, choose_parts
from workflow.data.abilities.patches import RIM, place_array, placed_box
from workflow.data.tiles import make_tiles
from workflow.data.types import Domain, Frame
from workflow.ingest.box_choice import BoxChoice
from workflow.streams.openpmd.merged_reads import in_planes

DOMAIN = Domain(axes=("x", "y"), first=(0, 0), shape=(40, 91))


def patches_of(box, field, count, **settings):
    """Yield the patches of a box, in which the input is zero and the target is `field`."""
    cells = (..., *(slice(*box.spans[axis][:2]) for axis in "yx"))
    arrays = {"input": 0 * field[cells], "target": field[cells]}
    box = placed_box(place_array(box))
    frame = Frame(stream="s", iteration=0, time_s=0.0, dt_s=0.0, box=box, arrays=arrays)
    shares = {"wall_share": WALL_SHARE, "active_share": ACTIVE_SHARE}
    stage = DomainPatch(size=20, history=1, has_states=True, **shares, **settings)
    rng = np.random.default_rng(0)
    return [stage.apply(frame, rng).arrays for _ in range(count)]


@pytest.mark.parametrize("periodic", [True, False])
@pytest.mark.parametrize("count", [1, 3, 4])
def test_a_patch_has_a_rim_wherever_the_domain_goes_on(periodic, count):
    places = np.indices((91, 40)).astype(np.float32)
    traits = billow.NetworkTraits(reach=2, periodic=periodic)
    crossings = np.zeros(2, int)
    for box in make_tiles(DOMAIN, {"y": count}):
        for patch in patches_of(box, places, 40, traits=traits):
            y, x = patch["target"][0, :, 0], patch["target"][1, 0]
            crossings += [(np.diff(y) != 1).any(), (np.diff(x) != 1).any()]
            at_walls = np.array([y[0] == 0, y[-1] == 90, x[0] == 0, x[-1] == 39])
            assert (20 * patch[RIM]).tolist() == np.where(
                at_walls & ~np.bool(periodic), 0, 2
            ).tolist()
    assert (crossings > 0).tolist() == [periodic and count == 1, periodic]


def test_most_patches_contain_a_local_event():
    domain = Domain(axes=("x", "y"), first=(0, 0), shape=(400, 400))
    field = np.zeros((1, 400, 400), np.float32)
    field[:, 300:310, 50:60] = 1
    traits = billow.NetworkTraits(reach=2, periodic=True)
    patches = patches_of(make_tiles(domain, {"x": 1})[0], field, 100, traits=traits)
    assert 60 < sum(patch["target"].any() for patch in patches) < 90


def test_active_tiles_are_read_and_all_others_still_get_a_turn():
    choice = BoxChoice(per_reader=2, readers=2, seed=0, turn=5, follows_activity=True)
    activity = np.zeros(30)
    activity[[7, 21]] = 1
    turns = [choice.places(30, 5 * turn, None, activity=activity) for turn in range(15)]
    assert all(len({*places}) == 4 and {7, 21} < {*places} for places in turns)
    assert {place for places in turns for place in places} == {*range(30)}


@pytest.mark.parametrize("grid", [(384,) * 3, (1021, 997, 1024), (8, 4096, 4096), (3000, 5000)])
def test_the_tiles_of_init_do_not_grow_with_the_grid(grid):
    patch = [min(side, 20) for side in grid]
    parts = choose_parts(grid, patch, "xyz"[: len(grid)])
    sides = np.floor_divide(grid, [*parts.tiles.values()][::-1])
    assert PART_CELLS / 2 < sides.prod() <= PART_CELLS
    assert (sides >= patch).all()


def test_a_narrow_selection_is_fetched_plane_by_plane():
    spans = in_planes(((8, 64, 0), (3, 64, 128)), (512, 512, 512))
    assert spans == [((z, 64, 0), (1, 64, 128)) for z in (8, 9, 10)]
    assert len(in_planes(((8, 0, 0), (3, 512, 128)), (512, 512, 512))) == 1
