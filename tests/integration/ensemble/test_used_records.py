"""Members send only the records that the chain reads."""

import sys

import pytest

import billow

pytestmark = pytest.mark.medium

SOLVER = """
import sys
from pathlib import Path
import numpy as np
import billow

def sent():
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])

rng = np.random.default_rng(0)
with billow.Writer() as writer:
    before = sent()
    for step in range(6):
        fields = {f"f{i}": rng.random((128, 128), np.float32) for i in range(14)}
        writer.write(step, fields | {"v": (fields["f0"], fields["f1"])})
Path(sys.argv[1]).write_text(str(sent() - before))
"""
FIELD_BYTES = 6 * 4 * 128**2


def chain_config(records):
    return {
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": records}]},
        "replay": {"batch_size": 2, "batches_per_sample": 0.5},
        "learners": {
            "count": 1,
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": "torch.nn:PReLU"},
            },
            "optimizer": {"use": "learners.optimizers:Adam", "lr": 0.01},
        },
    }


def run(folder, records):
    (folder / "solver.py").write_text(SOLVER)
    command = [sys.executable, str(folder / "solver.py"), str(folder / "sent")]
    source = {"ensemble": {"command": command, "members": 1}}
    return billow.run(chain_config(records) | {"source": source}, out=folder / "run", inline=True)


@pytest.mark.parametrize(("records", "sent"), [(["f3"], 1), (["v/x", "f1"], 3)])
def test_no_other_record_is_sent(tmp_path, records, sent):
    counted = run(tmp_path, records).summary["bytes"]
    assert (counted["offered"], counted["read"]) == (16 * FIELD_BYTES, len(records) * FIELD_BYTES)
    assert int((tmp_path / "sent").read_text()) < (sent + 0.5) * FIELD_BYTES


def test_a_misspelt_record_is_reported(tmp_path):
    with pytest.raises(billow.BillowError, match="missing: g"):
        run(tmp_path, ["g"])


@pytest.mark.slow
@pytest.mark.parametrize("starts_inline", [False, True])
def test_members_repeat_their_outputs_inline_and_on_ray(tmp_path, ray_session, starts_inline):
    flow = {"grid": [16, 24], "particles_per_cell": 4, "start": "random", "fields": True}
    steps = {"ranks": 1, "first_step": 0, "last_step": 100, "period": 4}
    config = chain_config(["B/z"]) | {
        "source": {
            "producer": {"use": "producers.khi:KelvinHelmholtz", **flow, **steps},
            "ensemble": {"members": 2, "concurrency": 2},
        }
    }
    whole = billow.run(config, out=tmp_path / "whole", inline=True).summary
    first = billow.run(config, "limits.max_steps=3", out=tmp_path / "run", inline=starts_inline)
    resumed = billow.resume(first, "limits.max_steps=null", inline=not starts_inline).summary
    for key in ("samples", "weights_digest", "warnings"):
        assert resumed[key] == whole[key]
