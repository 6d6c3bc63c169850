"""GRIB files, which cfgrib reads."""
