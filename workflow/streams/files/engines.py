"""The table of the formats that Billow reads, by the name of their engine."""

from __future__ import annotations

from typing import NamedTuple

HDF5_SIGNATURE = b"\x89HDF\r\n\x1a\n"


class Format(NamedTuple):
    ending: str = ""  # a regular expression; if there is none, see `libraries`
    signatures: tuple[bytes, ...] = ()  # with which its files begin
    openpmd: bool = False  # whether it can hold openPMD
    adios: str = ""  # the kind of ADIOS2's reader, if that is used


FORMATS = {
    "sst": Format(r"\.sst", openpmd=True, adios="SST"),
    "bp5": Format(r"\.bp[45]?", openpmd=True, adios="BP"),
    "bp4": Format(r"\.bp[45]?", openpmd=True, adios="BP"),
    "zarr": Format(r"\.zarr", openpmd=True),
    "hdf5": Format(r"\.(?:h5|hdf5?)", (HDF5_SIGNATURE,), openpmd=True),
    "json": Format(r"\.json", openpmd=True),
    "netcdf": Format(r"\.(?:nc4?|cdf)", (b"CDF\1", b"CDF\2", b"CDF\5")),
    "npy": Format(r"\.npy", (b"\x93NUMPY",)),
    "vtk": Format(),
    "xarray": Format(),
    "torch": Format(),
}
ENDINGS = {name: one.ending for name, one in FORMATS.items() if one.ending}
LIBRARY_ENGINES = tuple(name for name in FORMATS if name not in ENDINGS)
NEVER_OPENPMD = tuple(name for name, one in FORMATS.items() if not one.openpmd)
