"""Find the files and the engine of a source without opening it.

A source is a file, a pattern with %T, a glob, a `.pmd` file that holds such a name, or a folder
with exactly one series in it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from workflow.errors import ConfigError
from workflow.streams.files.engines import (
    ENDINGS,
    FORMATS,
    HDF5_SIGNATURE,
    LIBRARY_ENGINES,
    NEVER_OPENPMD,
)
from workflow.streams.files.libraries import (
    CONTROL_FILE,
    STL,
    VTK_INDEXES,
    VTK_WHOLES,
    library_engine,
)
from workflow.streams.files.names import (
    family_glob,
    glob_files,
    is_glob,
    is_named_by_time,
    name_prefix,
    names_give_order,
    with_numbers,
)

PATTERN = re.compile(r"%0?\d*T")
USER_BLOCK = 512  # bytes before the HDF5 data in files of MATLAB 7.3 and of Julia's JLD2
ZARR_FILES = ("zarr.json", ".zgroup", ".zarray")
SEARCH_DEPTH = 2  # levels of subfolders in which a series is found, as in diags/hdf5


def resolve_source(path: Path, engine: str | None = None) -> Path:
    """Return the file, stream or pattern that a path stands for, or the path if there is none yet.

    Raises:
        ConfigError: The path matches several series, or is an invalid `.pmd` file.
    """
    if path.suffix == ".pmd" and not path.is_dir():
        path = _read_pmd(path)
    if engine == "sst" and Path(f"{path}.sst").exists():
        return path
    if is_glob(path) and not path.suffix and glob_files(path / CONTROL_FILE):  # OpenFOAM cases
        return path / CONTROL_FILE
    if PATTERN.search(path.name) and _engine_of_name(path) is None:
        path = path.with_name(path.name.removesuffix(".%E"))
        files = _candidates(_matches(path, r"\.\w+"), engine)
        found = sorted({path.with_name(path.name + file.suffix) for file in files})
        found = [candidate for candidate in found if not _is_bare_arrays(candidate)] or found
    else:
        found = find_series(path, engine, SEARCH_DEPTH)
    if len(found) > 1:
        names = ", ".join(str(candidate.relative_to(path.parent)) for candidate in found[:8])
        raise ConfigError(
            f"{path} is ambiguous: it matches {len(found)} series ({names}). Give the path of one."
        )
    return found[0] if found else path


def find_series(folder: Path, engine: str | None, depth: int) -> list[Path]:
    """Return the series in a folder, or `depth` levels below. Our own formats take precedence."""
    own: list[Path] = []
    if engine not in LIBRARY_ENGINES:
        own = _as_globs(_series_in(folder, engine, depth) or _series_by_content(folder, engine))
    has_output = any(path.suffix != ".json" or _is_openpmd_json(path) for path in own)
    if has_output or engine not in (None, *LIBRARY_ENGINES):
        return own
    return _series_for_libraries(folder, engine, depth) or own


def is_series(path: Path) -> bool:
    """Return whether a resolved source is a pattern with %T or a glob."""
    return bool(PATTERN.search(path.name)) or is_glob(path)


def numbered_files(pattern: Path) -> dict[int, Path]:
    """Return a pattern's files by iteration, in order. For a glob, see `with_numbers`.

    Raises:
        ConfigError: Two files share a number.
    """
    if not PATTERN.search(pattern.name):
        return with_numbers(_glob_outputs(pattern))
    files: dict[int, Path] = {}
    for file, number in _matches(pattern).items():
        if number in files:
            raise ConfigError(
                f"{pattern} is ambiguous: {files[number].name} and {file.name} are both iteration "
                f"{number}. Give the padding, as in %06T, or move one series to another folder."
            )
        files[number] = file
    return dict(sorted(files.items()))


def series_exists(path: Path, engine: str = "bp5") -> bool:
    """Return whether the file, or at least one file of the series, exists."""
    if not PATTERN.search(path.name):
        return path.exists() or (is_glob(path) and bool(_glob_outputs(resolve_source(path))))
    return bool(_matches(path, f"(?:{ENDINGS.get(engine, '')})?"))


def detect_contact_engine(contact: str) -> str:
    """Return the engine of an external stream: sst, unless the path names a recording.

    Raises:
        ConfigError: The source is ambiguous, or is an invalid `.pmd` file.
    """
    path = Path(contact)
    if not Path(f"{contact}.sst").exists():
        return detect_engine(path, otherwise="sst")
    if engine := engine_of_content(path):
        raise ConfigError(
            f"{contact} is ambiguous: it is a recording, and {path.name}.sst is a live stream. "
            f"Give {contact}.sst for the stream; for the recording, remove that file or set "
            f"source.stream.engine to {engine}."
        )
    return "sst"


def detect_engine(path: Path, otherwise: str = "bp5") -> str:
    """Infer the engine from a path's contents or name. See `resolve_source` for errors."""
    path = resolve_source(path)
    engine = engine_of_content(path) or _engine_of_name(path)
    if engine is None and is_series(path):
        files = _files_of(path)
        engine = next(filter(None, map(engine_of_content, files)), None)
        engine = engine or next(filter(None, map(library_engine, files[:3])), None)
    return engine or library_engine(path) or ("bp5" if path.is_dir() else otherwise)


def similar_files(pattern: Path, files: Sequence[Path]) -> list[Path]:
    """Return other output that is named like the `files` of a pattern, and lies beside them."""
    prefixes = tuple({name_prefix(file) for file in files})
    others = sorted(set(_entries(pattern.parent)) - set(files))
    alike = (f for f in others if f.name.startswith(prefixes) and not f.name.startswith("."))
    alike = (f for f in alike if f.is_file() or engine_of_content(f))
    return [f for f in alike if files[0].suffix in (f.suffix, *f.suffixes) or engine_of_content(f)]


def _files_of(source: Path) -> list[Path]:
    if PATTERN.search(source.name):
        return list(_matches(source))
    return _glob_outputs(source) if is_glob(source) else [source]


def _glob_outputs(pattern: Path) -> list[Path]:
    """Return a glob's matches, without the logs and partial copies that an open end matches."""
    files = glob_files(pattern)
    if _engine_of_name(pattern):
        return files
    files = [file for file in files if file.suffix not in (".tmp", ".part")]
    return [*filter(engine_of_content, files)] or [*filter(library_engine, files)]


def _as_globs(found: list[Path]) -> list[Path]:
    """Join the array files of a folder that no single %T can name. Their data will order them."""
    if not found:
        return found
    files = [file for source in found for file in _files_of(source)]
    if len(found) == 1 and not (is_series(found[0]) and any(map(is_named_by_time, files))):
        return found
    families: dict[Path, list[Path]] = {}
    for file in files:
        families.setdefault(family_glob(file), []).append(file)
    written = (next(filter(engine_of_content, own), None) for own in families.values())
    examples = [file for file in written if file is not None]
    if not examples or not all(map(_is_plain, examples)):
        return found
    globs = list(families)
    if engine_of_content(examples[0]) == "bp5":  # without a layout, only their names order them
        return globs if len(globs) == 1 and names_give_order(files) else found
    folders = {glob.parent for glob in globs}
    if len(folders) > 1:  # such as one for each year
        folders = set(map(family_glob, folders))
    if len(folders) == len({glob.suffix for glob in globs}) == 1 and _engine_of_name(globs[0]):
        return [folders.pop() / f"*{globs[0].suffix}"]
    return globs


def _is_plain(file: Path) -> bool:
    """Return whether a file has arrays for a layout, as far as its first bytes show."""
    engine = engine_of_content(file)
    if engine == "zarr":
        root = file / "zarr.json"
        return not (root.exists() and b"billow_archive" in root.read_bytes())
    if engine in ("hdf5", "bp5"):
        metadata = file / "md.0" if file.is_dir() else file
        with suppress(OSError), metadata.open("rb") as opened:
            return b"basePath" not in opened.read(2**20)
    return engine in NEVER_OPENPMD


def _engine_of_name(path: Path) -> str | None:
    return next((e for e, ending in ENDINGS.items() if re.fullmatch(ending, path.suffix)), None)


def engine_of_content(path: Path) -> str | None:
    """Return the engine that the contents of a file or folder show, if any."""
    try:
        if path.is_file():
            with path.open("rb") as file:
                head = file.read(USER_BLOCK + len(HDF5_SIGNATURE))
            if head[USER_BLOCK:] == HDF5_SIGNATURE:
                return "hdf5"
            return next((e for e, one in FORMATS.items() if head.startswith(one.signatures)), None)
        if any((path / name).is_file() for name in ZARR_FILES):
            return "zarr"
        return "bp5" if any((path / n).exists() for n in ("md.idx", "md.0", "data.0")) else None
    except OSError:
        return None  # the reader reports it


def _read_pmd(path: Path) -> Path:
    advice = "Give the path of the series itself, such as openpmd_%T.bp5."
    try:
        names = [line.strip() for line in path.read_text().splitlines() if line.strip()]
    except (OSError, UnicodeError) as e:
        raise ConfigError(f"{path} cannot be read: {getattr(e, 'strerror', e)}. {advice}") from e
    if len(names) != 1 or not names[0].isprintable() or names[0].endswith(".pmd"):
        raise ConfigError(f"{path} must contain the name of exactly one series. {advice}")
    return path.parent / names[0]


def _entries(folder: Path) -> list[Path]:
    try:
        return sorted(folder.iterdir())
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return []


def _matches(pattern: Path, ending: str = "") -> dict[Path, int]:
    """Return the iteration of each matching file, preferring files with the pattern's padding."""
    name = pattern.name.removesuffix(".%E")
    match = PATTERN.search(name)
    assert match is not None
    head, tail = re.escape(name[: match.start()]), re.escape(name[match.end() :])
    named, width = re.compile(rf"{head}(\d+){tail}{ending}"), int(match[0][1:-1] or 0)
    found = {file: m[1] for file in _entries(pattern.parent) if (m := named.fullmatch(file.name))}
    padded = {file: n for file, n in found.items() if width and n == str(int(n)).zfill(width)}
    return {file: int(digits) for file, digits in (padded or found).items()}


def _candidates(files: Iterable[Path], engine: str | None) -> list[Path]:
    ending = "|".join(ENDINGS.values()) if engine is None else ENDINGS.get(engine, "(?!)")
    return [f for f in files if re.fullmatch(ending, f.suffix) and not f.name.startswith(".")]


def _series_in(folder: Path, engine: str | None, depth: int) -> list[Path]:
    """Return the series in a folder or, if it has none, in its subfolders."""
    if not folder.is_dir() or folder.suffix == ".zarr" or engine_of_content(folder):
        return []
    entries = _entries(folder)
    found = [
        candidate
        for files in _families(_candidates(entries, engine))
        for candidate in _patterns(files)
    ]
    if depth and all(
        candidate.suffix == ".json" or _is_bare_arrays(candidate) for candidate in found
    ):
        inner = [entry for entry in entries if not entry.name.startswith(".")]
        found += [
            candidate for entry in inner for candidate in _series_in(entry, engine, depth - 1)
        ]
    # JSON next to other output is usually a config or a profile, and NetCDF or .npy an input.
    arrays = [candidate for candidate in found if _is_bare_arrays(candidate)]
    texts = [candidate for candidate in found if candidate.suffix == ".json"]
    others = [
        candidate for candidate in found if candidate not in arrays and candidate not in texts
    ]
    return others or (texts if not arrays or any(map(_is_openpmd_json, texts)) else arrays)


def _series_by_content(folder: Path, engine: str | None) -> list[Path]:
    """Return the HDF5 or NetCDF series in a folder, or else such files, of any extension."""
    if not folder.is_dir() or folder.suffix == ".zarr" or engine_of_content(folder):
        return []
    wanted = [candidate for candidate in ("hdf5", "netcdf") if engine in (candidate, None)]
    families = _families(file for file in _entries(folder) if not file.name.startswith("."))
    readable = [
        files for files in families if any(engine_of_content(f) in wanted for f in files[:3])
    ]
    series = [files for files in readable if files[1:]] or readable
    return [candidate for files in series for candidate in _patterns(files)]


def _series_for_libraries(folder: Path, engine: str | None, depth: int) -> list[Path]:
    """Return what the `LIBRARY_ENGINES` read. An index or a parallel file stands for its pieces."""
    if not folder.is_dir() or folder.suffix == ".zarr" or engine_of_content(folder):
        return []
    if (folder / CONTROL_FILE).is_file() and engine in (None, "vtk"):
        return [folder / CONTROL_FILE]
    entries = [entry for entry in _entries(folder) if not entry.name.startswith(".")]
    wanted = LIBRARY_ENGINES if engine is None else (engine,)
    families = [files for files in _families(entries) if library_engine(files[0]) in wanted]
    files = [file for family in families for file in family if file.suffix.lower() != STL]
    if indexes := [file for file in files if file.suffix in VTK_INDEXES]:
        return indexes
    wholes = [file for file in files if file.suffix in VTK_WHOLES]
    if len(files) == 1 and (library_engine(files[0]) == "torch" or files[0].stem[-1].isalpha()):
        return files
    counts = Counter(map(family_glob, wholes or files))
    if counts or not depth:  # a lone file beside a series is its mesh or its input
        return [glob for glob, count in counts.items() if count > 1] or [*counts]
    return [path for entry in entries for path in _series_for_libraries(entry, engine, depth - 1)]


def _families(files: Iterable[Path]) -> list[list[Path]]:
    """Group files whose names differ only in numbers."""
    families: dict[tuple[str, ...], list[Path]] = {}
    for file in files:
        families.setdefault((*re.split(r"\d+", file.stem), file.suffix), []).append(file)
    return list(families.values())


def _is_bare_arrays(path: Path) -> bool:
    return _engine_of_name(path) in NEVER_OPENPMD


def _is_openpmd_json(series: Path) -> bool:
    try:
        with next(iter(_matches(series)) if "%T" in series.name else iter([series])).open() as file:
            return "openPMD" in file.read(2**16)
    except OSError, UnicodeError, StopIteration:
        return False


def _patterns(files: list[Path]) -> list[Path]:
    """Return the patterns of files whose names differ only in numbers.

    The iteration is the number that varies most, then the longest, then the first:
    e_radAmplitudes_1000_0_0_0.h5.
    """
    names = [re.split(r"(\d+)", file.stem) for file in files]
    first, suffix = names[0], files[0].suffix
    places = [
        i
        for i in range(1, len(first), 2)
        if len(files) > 1 or not first[i + 1][:1].isalpha()  # not the 2 of khi2d.bp5
    ]
    if not places or suffix in (".zarr", ".sst"):
        return files
    at = max(places, key=lambda i: (len({name[i] for name in names}), len(first[i])))
    patterns = {"".join([*name[:at], "%T", *name[at + 1 :], suffix]) for name in names}
    return [files[0].with_name(name) for name in sorted(patterns)]
