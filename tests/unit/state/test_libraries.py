"""Only the user's own code is copied into a run."""

import json

import pytest

from workflow.state.plugin_code import MAX_FILES, copy_code

OWN = {"my_study.py", "my_helper.py"}
LIBRARY = {"some_library/__init__.py", "some_library/part.py"}


@pytest.fixture
def copied(tmp_path, monkeypatch):
    def copy(metadata, use="my_study:network"):
        files = {
            "study/my_study.py": "import my_helper, some_library.part",
            "study/my_helper.py": "",
            **{f"software/{name}": "" for name in LIBRARY},
            **metadata,
        }
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        for folder in ("study", "software", "site-packages"):
            monkeypatch.syspath_prepend(tmp_path / folder)
        copy_code({"use": use}, tmp_path / "run")
        code = tmp_path / "run/code"
        return {str(file.relative_to(code)) for file in code.rglob("*.py")}

    return copy


def test_a_library_is_known_by_its_record(copied):
    record = "".join(f"{name},,\n" for name in LIBRARY)
    assert copied({"software/some_library-1.dist-info/RECORD": record}) == OWN


def test_a_source_tree_is_no_library(copied):
    listed = {"software/some_library.egg-info/SOURCES.txt": "\n".join(LIBRARY)}
    assert copied(listed) == OWN | LIBRARY


@pytest.mark.parametrize(
    ("use", "expected"), [("my_study:network", OWN), ("some_library.part:network", LIBRARY)]
)
def test_an_editable_installation_is_the_users_if_it_has_a_plug_in(copied, tmp_path, use, expected):
    origin = {"url": (tmp_path / "software").as_uri(), "dir_info": {"editable": True}}
    metadata = {"site-packages/some_library-1.dist-info/direct_url.json": json.dumps(origin)}
    assert copied(metadata, use) == expected


def test_a_large_package_without_metadata_is_cut_off(copied):
    files = {f"software/some_library/m{n}.py": "" for n in range(300)}
    files["software/some_library/part.py"] = "\n".join(f"from . import m{n}" for n in range(300))
    found = copied(files)
    assert len(found) == MAX_FILES
    assert found > OWN
