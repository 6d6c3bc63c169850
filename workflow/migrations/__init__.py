"""Bring the stored data of earlier releases to the present format, as it is loaded.

All other code knows only the present format. The functions here take and return plain values and
arrays, and leave data of the present format as it is. Stored files are never changed.
"""
