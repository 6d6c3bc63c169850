"""Contact files: whole ones are found, all others are refused in words and never handed on."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from workflow.streams.sst.contact import (
    Contact,
    contact_name,
    contact_problem,
    private_contact_file,
    read_contact,
)
from workflow.streams.sst.presence import WriterState, WriterStatusFile

ROOT = Path(__file__).parents[3]
WHOLE = (  # as ADIOS2 2.12.1 writes it, transport WAN over the loopback
    "#ADIOS2-SST v0\n0x55a42c7ddc80:AAMBAJTJ8o3j0AAAATkCmAEAAH/e55DEHbTSEEk4S3cDAAAAAwBsbwAAAAA="
)


@pytest.fixture
def put(tmp_path):
    """put(text): the contact file "s.sst"; gives the stream's path."""

    def _put(text):
        (tmp_path / "s.sst").write_text(text)
        return tmp_path / "s"

    return _put


def test_a_whole_contact_file_is_found_under_either_name(put):
    path = put(WHOLE)
    found, why = read_contact(path)
    assert (found.text, why) == (WHOLE, "")
    assert read_contact(f"{path}.sst")[0].text == WHOLE
    assert contact_name(f"{path}.sst") == contact_name(path) == str(path)


def test_b05_a_contact_file_written_anew_is_another_contact(put):
    before, _ = read_contact(put(WHOLE))
    path = put(WHOLE)
    os.utime(f"{path}.sst", ns=(1, 1))
    after, _ = read_contact(path)
    assert after.text == before.text
    assert after != before


def test_a_contact_file_replaced_while_it_is_read_is_not_taken_for_the_new_one(put, monkeypatch):
    path = put(WHOLE)
    before, _ = read_contact(path)
    other = path.with_suffix(".tmp")
    other.write_text(WHOLE.replace("0x55", "0x66"))
    read = Path.open

    def replaced(file, *how, **more):
        opened = read(file, *how, **more)
        if file.suffix == ".sst":
            other.rename(file)
        return opened

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", replaced)
        assert read_contact(path)[0] == before
    assert read_contact(path)[0].text != before.text


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "empty"),
        ("hello\n", "must be '#ADIOS2-SST v0'"),
        ("#ADIOS2-SST v0\n", "incomplete"),
        ("#ADIOS2-SST v0\nhello", "incomplete"),
        ("\xff\x00\n", "must be '#ADIOS2-SST v0'"),
    ],
)
def test_what_is_no_contact_file_is_refused_with_what_is_wrong(put, text, said):
    found, why = read_contact(put(text))
    assert found is None
    assert said in why


def test_b05_a_contact_file_cut_off_while_it_is_written_is_never_handed_on():
    end = len(WHOLE.rstrip("="))
    slack = 8  # the engine pads its list: without the last bytes it is whole still
    for length in range(end - slack):
        assert contact_problem(WHOLE[:length]), WHOLE[:length]
    assert not contact_problem(WHOLE)
    assert not contact_problem(WHOLE + "\n")


def test_a_contact_path_that_is_a_folder_or_missing_is_told_apart(tmp_path):
    (tmp_path / "f.sst").mkdir()
    assert "is a folder" in read_contact(tmp_path / "f")[1]
    assert "no contact file" in read_contact(tmp_path / "none")[1]
    (tmp_path / "file").write_text("")
    assert "cannot be read: Not a directory" in read_contact(tmp_path / "file" / "s")[1]


def test_a_contact_file_that_may_not_be_read_says_so(put, tmp_path):
    path = put(WHOLE)
    os.chmod(f"{path}.sst", 0)
    code = (
        "import os, sys\n"
        "from workflow.streams.sst.contact import read_contact\n"
        "os.geteuid() == 0 and os.seteuid(65534)\n"
        "print(read_contact(sys.argv[1]))"
    )
    for folder in (tmp_path, *tmp_path.parents[:3]):
        folder.chmod(0o755)
    said = subprocess.run(
        [sys.executable, "-c", code, str(path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    ).stdout
    assert "cannot be read: Permission denied" in said


@pytest.mark.parametrize(
    ("facts", "said"),
    [
        ({"state": "closed", "pid": 1}, "closed"),
        ({"state": "abandoned", "pid": 1}, "lost"),
    ],
)
def test_a_writer_that_is_known_not_to_answer_is_not_called(put, facts, said):
    path = put(WHOLE)
    note = WriterStatusFile(file=Path(f"{path}.writer"))
    note.write("open")
    assert read_contact(path)[0] is not None
    note.file.write_text(json.dumps(json.loads(note.file.read_text()) | facts))
    found, why = read_contact(path)
    assert found is None
    assert said in why


def test_a_writer_that_ends_late_does_not_speak_for_the_one_after_it(tmp_path):
    note = WriterStatusFile(file=tmp_path / "s.writer")
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        note.write("open")
        facts = json.loads(note.file.read_text()) | {"pid": other.pid}
        note.file.write_text(json.dumps(facts))  # the note is the other one's now
        note.write("closed")
        assert note.life() is not WriterState.CLOSED
        other.stdin.close()
    note.write("open")
    note.write("closed")
    assert note.life() is WriterState.CLOSED


@pytest.mark.slow
def test_a_writer_that_ends_right_after_its_goodbye_is_never_taken_for_lost(tmp_path):
    for n in range(50):
        note = WriterStatusFile(file=tmp_path / f"{n}.writer")
        child = os.fork()
        if child == 0:
            note.write("open")
            time.sleep(0.005)
            note.write("closed")
            os._exit(0)
        seen = {WriterState.UNKNOWN}
        while seen <= {WriterState.UNKNOWN, WriterState.ALIVE}:
            seen.add(note.life())
        os.waitpid(child, 0)
        assert WriterState.LOST not in seen, n


def test_the_private_copy_is_gone_after_the_open():
    with private_contact_file(Contact(path="/nowhere/s.sst", text=WHOLE)) as name:
        assert Path(name + ".sst").read_text() == WHOLE
    assert not Path(name).parent.exists()
