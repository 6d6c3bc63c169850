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


def run(folder, records):
    (folder / "solver.py").write_text(SOLVER)
    command = [sys.executable, str(folder / "solver.py"), str(folder / "sent")]
    config = {
        "source": {"ensemble": {"command": command, "members": 1}},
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
    return billow.run(config, out=folder / "run", inline=True)


@pytest.mark.parametrize(("records", "sent"), [(["f3"], 1), (["v/x", "f1"], 3)])
def test_no_other_record_is_sent(tmp_path, records, sent):
    counted = run(tmp_path, records).summary["bytes"]
    assert (counted["offered"], counted["read"]) == (16 * FIELD_BYTES, len(records) * FIELD_BYTES)
    assert int((tmp_path / "sent").read_text()) < (sent + 0.5) * FIELD_BYTES


def test_a_misspelt_record_is_reported(tmp_path):
    with pytest.raises(billow.BillowError, match="missing: g"):
        run(tmp_path, ["g"])
