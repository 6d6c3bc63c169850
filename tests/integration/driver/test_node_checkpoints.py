"""Each node writes its replay buffers, and a run resumes from them on any number of nodes."""

import pytest

import billow
from workflow.driver.checkpoints import checkpointer
from workflow.errors import CheckpointError
from workflow.runtime.executor import InlineExecutor
from workflow.runtime.ray_executor import RayExecutor
from workflow.state.checkpoint import list_checkpoints, read_checkpoint, read_resume_state

SETTINGS = ("replay.micro_batches=4", "learners.count=2")


@pytest.mark.medium
@pytest.mark.parametrize("inline", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_run_on_two_nodes_resumes_exactly_on_one(wave_config, tmp_path, request, inline):
    if not inline:
        request.getfixturevalue("ray_session")
    whole = billow.run(
        wave_config, *SETTINGS, "limits.max_steps=9", out=tmp_path / "whole", inline=True
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpointer, "NODE_BYTES", 1)
        patch.setattr(InlineExecutor, "group_shards", lambda *_: [[0, 2], [1, 3]])
        patch.setattr(RayExecutor, "_planned_node", lambda _, shard: str(shard % 2))
        first = billow.run(
            wave_config, *SETTINGS, "limits.max_steps=4", out=tmp_path / "run", inline=inline
        )
    (path,) = list_checkpoints(first.folder)
    files = sorted(path.glob("replay-*"))
    assert [file.name for file in files] == ["replay-0.safetensors", "replay-1.safetensors"]
    assert not any(name.startswith("replay") for name in read_checkpoint(path)[0])

    resumed = billow.resume(first.folder, "limits.max_steps=9", inline=True)
    assert resumed.summary["weights_digest"] == whole.summary["weights_digest"]
    for count in ("trained", "drawn", "replayed"):
        assert resumed.summary["ledger"][count] == whole.summary["ledger"][count]

    files[1].write_bytes(files[1].read_bytes()[:-1])
    with pytest.raises(CheckpointError, match=r"replay-1\.safetensors"):
        read_resume_state(path)
