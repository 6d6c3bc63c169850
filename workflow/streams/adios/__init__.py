"""Access to ADIOS2, for SST streams and BP files. No other package imports adios2."""
