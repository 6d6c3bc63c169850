"""Read recordings in the test's process."""

from workflow.ingest.local.offline import Selection, each_frame, read_iterations


def read_frames(paths, chain, tiles=None, *, name="recording"):
    """Yield the joined frames of a main series and its secondary series."""
    return each_frame(read_iterations(paths, Selection(chain, tiles), name=name))
