"""Operating-system helpers that know nothing about runs: files, processes, signals, progress
display and authenticated TCP connections.
"""
