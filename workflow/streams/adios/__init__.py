"""The ADIOS2 reader and writer for SST streams and BP files. No other package imports adios2."""
