"""Support for the helper processes of a stream: shared-memory messages, timeouts for
uninterruptible calls, and exit when the parent dies.
"""
