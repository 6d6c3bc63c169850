"""Frames that wait on disk come back with the same bits."""

from tests.support import stream_kit as kit
from workflow.streams.backpressure import IN_AN_ARCHIVE
from workflow.streams.writers.spool import Spool


def test_what_waits_on_disk_comes_back_bit_equal_and_in_order_and_leaves_nothing_behind(tmp_path):
    folder = tmp_path / "spool"
    spool = Spool(folder, kit.series())
    put, taken = 0, 0
    for puts, takes in ((3, 2), (16, 9), (1, 9)):  # full archives go, one is half drained
        for _ in range(puts):
            spool.put(kit.frames(put))
            put += 1
        for _ in range(takes):
            for frame, wanted in zip(spool.take(), kit.frames(taken), strict=True):
                kit.assert_equal_frames(frame, wanted, kit.series())
                assert frame.box == wanted.box
            taken += 1
        on_disk = len(list(folder.glob("*/*")))
        assert on_disk == -(-put // IN_AN_ARCHIVE) - taken // IN_AN_ARCHIVE
    assert put == taken
    spool.close()
    assert not folder.exists()


def test_a_spool_keeps_the_other_files_in_its_folder(tmp_path):
    (tmp_path / "000000").write_text("results")
    spool = Spool(tmp_path, kit.series())
    spool.put(kit.frames(0))
    spool.close()
    assert [file.read_text() for file in tmp_path.iterdir()] == ["results"]
