"""Persistent state of a run: the event journal, the ledger that accounts for every box,
checkpoint files, liveness and the forgetting matrix.
"""
