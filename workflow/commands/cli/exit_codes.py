"""The exit codes of the `billow` command."""

DONE = 0
BAD_INPUT = 2  # an invalid config or input; nothing was started
FAILED = 3
INTERRUPTED = 130  # a run saves a checkpoint first
UNREAD = 141  # a broken output pipe
