"""The config of `init --from` learns an instability better than offline AdamW, in every phase."""

from dataclasses import replace

import pytest

from benchmarks.learning.untuned import Streamed


@pytest.mark.slow
def test_it_beats_persistence_and_a_tuned_script_while_the_instability_grows(tmp_path):
    streamed = Streamed(tmp_path, "growth", seed=0, full=False)
    folder, script = streamed.train()
    ours = streamed.data.errors_by_phase(streamed.load(folder))
    theirs = streamed.data.errors_by_phase(replace(script, lr=0.03).train())
    assert (ours < 0.5).all()
    assert (ours < theirs).all()
    assert (ours / theirs).prod() ** (1 / 3) < 0.8
