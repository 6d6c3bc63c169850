"""What a checkpoint gives back is what was written, whatever kills the writer."""

from __future__ import annotations

import shutil
import subprocess
import sys

import numpy as np
import pytest

from workflow.data.types import Key
from workflow.driver.checkpoints import resume
from workflow.errors import CheckpointError
from workflow.state import checkpoint
from workflow.state.checkpoint import (
    ResumeState,
    list_checkpoints,
    read_checkpoint,
    read_newest_valid,
    read_resume_state,
    retire_checkpoints,
    write_checkpoint,
)
from workflow.state.ledger import BoxOutcome, ByteCounts, Ledger, LedgerTable, restore_ledger


def write(folder, step, *, keep=3, value=None, rest=None, **facts):
    state = {"weights/a": np.full(1000, step if value is None else value, dtype=np.float32)}
    return write_checkpoint(
        folder / "checkpoints",
        step=step,
        state=state,
        moments={},
        facts=facts,
        keep=keep,
        rest=rest,
    )


def names(folder):
    return [path.name for path in list_checkpoints(folder)]


def test_arrays_come_back_with_shape_type_and_bits(tmp_path):
    state = {
        "weights/a": np.arange(6, dtype=np.float32).reshape(2, 3).T,
        "optimizer/last_step": np.array(4, dtype=np.int64),
    }
    moments = {"samples": np.array(9, dtype=np.int64), "particles/mean": np.ones(3)}
    rest = ResumeState(
        arrays={"replay/0/keys": np.zeros(0, dtype=np.uint8)}, plain={"steps": np.int64(5)}
    )
    path = write_checkpoint(
        tmp_path, step=5, state=state, moments=moments, facts={}, keep=1, rest=rest
    )
    read_state, read_moments, facts = read_checkpoint(path)
    again = read_resume_state(path)
    for written, read in (
        (state, read_state),
        (moments, read_moments),
        (rest.arrays, again.arrays),
    ):
        assert written.keys() == read.keys()
        for name, array in written.items():
            assert (read[name].shape, read[name].dtype) == (array.shape, array.dtype), name
            assert np.array_equal(read[name], array), name
    assert facts["step"] == again.plain["steps"] == 5


def test_the_newest_stay_and_those_of_a_past_that_was_left_go(tmp_path):
    for step in (5, 10, 15, 20):
        write(tmp_path, step)
    assert names(tmp_path) == ["step-000020", "step-000015", "step-000010"]
    write(tmp_path, 12)  # resumed from step 10
    assert names(tmp_path) == ["step-000012", "step-000010"]
    write(tmp_path, 12, keep=1, value=3)
    assert names(tmp_path) == ["step-000012"]
    assert read_checkpoint(list_checkpoints(tmp_path)[0])[0]["weights/a"][0] == 3


def test_who_goes_back_and_is_killed_does_not_find_what_was_undone(tmp_path):
    for step in (200, 400):
        write(tmp_path, step)
    retire_checkpoints(tmp_path / "checkpoints", after=200)
    assert names(tmp_path) == ["step-000200"]
    write(tmp_path, 300)
    there = sorted(path.name for path in (tmp_path / "checkpoints").iterdir())
    assert there == ["step-000200", "step-000300"]


def test_pruning_leaves_a_copy_that_the_user_made(tmp_path):
    path = write(tmp_path, 5)
    shutil.copytree(path, path.with_name("step-000005-paper"))
    write(tmp_path, 10, keep=1)
    assert names(tmp_path) == ["step-000010", "step-000005-paper"]


def test_the_last_good_checkpoint_outlasts_one_that_could_not_be_validated(tmp_path):
    good = write(tmp_path, 1, keep=1, diverged=False)
    write(tmp_path, 2, keep=1, diverged=True)
    write(tmp_path, 3, keep=1)
    assert checkpoint.last_good_checkpoint(tmp_path) == good
    write(tmp_path, 4, keep=1, diverged=False)
    assert names(tmp_path) == ["step-000004"]


def test_non_finite_weights_are_refused_and_the_last_good_ones_stay(tmp_path):
    write(tmp_path, 5, keep=1)
    with pytest.raises(CheckpointError, match="weights 'a' at step 6 contains NaN or infinite"):
        write(tmp_path, 6, keep=1, value=np.nan)
    assert names(tmp_path) == ["step-000005"]


@pytest.mark.parametrize("name", ["weights.safetensors", "checkpoint.json", "resume.json"])
@pytest.mark.parametrize("damage", ["cut", "flipped", "missing"])
def test_a_torn_or_damaged_file_is_named(tmp_path, name, damage):
    path = write(tmp_path, 5, rest=ResumeState(plain={"steps": 5}))
    file = path / name
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 0x80
    if damage == "missing":
        file.unlink()
    else:
        file.write_bytes(data if damage == "flipped" else data[:-3])
    read = read_resume_state if name == "resume.json" else read_checkpoint
    with pytest.raises(CheckpointError, match=r"is incomplete or corrupt: .*Use an older"):
        read(path)


# Writes step 5 where steps 5 and 9 are, and kills itself before the file operation of that number.
WRITER = """
import os, signal, sys
from pathlib import Path
from tests.unit.state.test_checkpoint import write

def dies_at(number):
    left = iter(range(number))
    def hook(event, args):
        if event in ("open", "os.mkdir", "os.rename", "os.remove", "os.rmdir"):
            if next(left, None) is None:
                os.kill(os.getpid(), signal.SIGKILL)
    return hook

for number in range(1000):
    folder = Path(sys.argv[1]) / str(number)
    write(folder, 5, value=1)
    write(folder, 9)
    writer = os.fork()
    if writer == 0:
        sys.addaudithook(dies_at(number))
        write(folder, 5, keep=1, value=2)
        os._exit(0)
    if os.waitpid(writer, 0)[1] == 0:
        break
"""


@pytest.mark.medium
def test_whenever_the_writer_is_killed_only_whole_checkpoints_are_there(tmp_path, request):
    command = [sys.executable, "-c", WRITER, str(tmp_path)]
    subprocess.run(command, cwd=request.config.rootpath, check=True)
    *killed, last = sorted(tmp_path.iterdir(), key=lambda folder: int(folder.name))
    assert len(killed) > 20
    for folder in killed:
        found = [
            (p.name[:11], int(read_checkpoint(p)[0]["weights/a"][0]))
            for p in list_checkpoints(folder)
        ]
        assert found, folder
        assert set(found) <= {("step-000009", 9), ("step-000005", 1), ("step-000005", 2)}
    assert names(last) == ["step-000005"]


def test_a_ledger_comes_back_with_what_changed_since_the_checkpoint_before():
    ledger, table = Ledger(), LedgerTable()
    ledger.bytes = ByteCounts(offered=9, read=3, kept=1)
    keys = [Key("khi", i, 0) for i in range(3000)]
    for key in keys:
        ledger.received(key)
        ledger.transformed(key)
    table.of(ledger)
    ledger.trained(keys[:2], keys[1:2])
    ledger.end(Key("khi", 7000, 1), BoxOutcome.LOST, by="transform-1", why="its process died")
    ledger.produced(Key("khi#2", 1, 0))
    again = Ledger()
    restore_ledger(again, table.of(ledger), until=lambda key: key.iteration != 1)
    assert again.bytes == ledger.bytes
    assert again.entries == {k: e for k, e in ledger.entries.items() if k.iteration != 1}
    assert len(again.entries) == 3000


FILES = [f"{kind}.safetensors" for kind in ("weights", "optimizer", "moments", "resume")]
DAMAGE = {
    "missing": lambda file: file.unlink(),
    "truncated": lambda file: file.write_bytes(file.read_bytes()[: file.stat().st_size // 2]),
    "flipped": lambda file: flip(file, file.stat().st_size // 2),
    "other JSON": lambda file: file.write_text('{"files": {}}'),
}


def flip(file, index):
    content = bytearray(file.read_bytes())
    content[index] ^= 1
    file.write_bytes(content)


def newest_step(folder):
    return read_newest_valid(folder, read_checkpoint)[2]["step"]


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("name", [*FILES, "resume.json", "checkpoint.json"])
def test_damage_to_any_file_falls_back_with_a_warning(tmp_path, caplog, name, damage):
    _, newest = (write(tmp_path, step, rest=ResumeState(plain={"a": 1})) for step in (1, 2))
    DAMAGE[damage](newest / name)
    assert newest_step(tmp_path) == 1
    assert newest.name in caplog.text


def test_every_byte_of_the_metadata_is_protected(tmp_path):
    _, newest = (write(tmp_path, step, rest=ResumeState()) for step in (1, 2))
    for index in range((file := newest / "checkpoint.json").stat().st_size):
        flip(file, index)
        assert newest_step(tmp_path) == 1, index
        flip(file, index)


def test_weights_are_usable_if_no_checkpoint_has_its_resume_files(tmp_path):
    for step in (1, 2):
        (write(tmp_path, step, rest=ResumeState()) / "resume.safetensors").unlink()
    assert newest_step(tmp_path) == 2


def test_a_resume_checksums_each_file_once(tmp_path, monkeypatch):
    for step in (1, 2):
        parts = {"state": {"weights/w": np.ones(3)}, "moments": {}, "rest": ResumeState()}
        write_checkpoint(tmp_path / "checkpoints", step=step, facts={}, keep=2, **parts)
    read, original = [], checkpoint._size_and_sum
    monkeypatch.setattr(checkpoint, "_size_and_sum", lambda f: read.append(f) or original(f))
    saved = resume.find(tmp_path)
    assert sorted(file.name for file in read) == sorted(saved.facts["files"])
    (saved.path / "optimizer.safetensors").write_bytes(b"")
    assert resume.find(tmp_path).facts["step"] == 1
