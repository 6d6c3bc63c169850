"""File times in whole seconds, as on Lustre."""

import os
import subprocess
from contextlib import contextmanager

SIZE = "4G"  # of a sparse image


@contextmanager
def whole_second_folder(folder):
    """Mount an ext4 whose inodes have no room for nanoseconds. This needs root."""
    image = folder.with_suffix(".img")
    folder.mkdir()
    make = ["/sbin/mkfs.ext4", "-q", "-I", "128", "-O", "^has_journal", image, SIZE]
    subprocess.run(make, check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    try:
        image.unlink()
        (folder / "lost+found").rmdir()
        assert folder.stat().st_mtime_ns % 10**9 == 0
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def round_file_times(monkeypatch):
    """A stand-in for that file system, which only this process sees."""

    def rounding(function):
        def call(*arguments, **options):
            fields, times = function(*arguments, **options).__reduce__()[1]
            seconds = times["st_mtime_ns"] // 10**9
            rounded = {"st_mtime": float(seconds), "st_mtime_ns": seconds * 10**9}
            return os.stat_result(fields, times | rounded)

        return call

    for name in ("stat", "fstat", "lstat"):
        monkeypatch.setattr(os, name, rounding(getattr(os, name)))
