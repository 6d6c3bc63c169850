"""Execution of actors and subprocesses: the inline and Ray executors, the dispatcher that routes
call results to handlers, process supervision and fault injection.
"""
