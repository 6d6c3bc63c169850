"""Recognise the errors after which a process cannot use its GPU again."""

from __future__ import annotations

import re

# Running out of memory is an `OutOfMemoryError`, which leaves the context usable.
STICKY = re.compile(r"AcceleratorError|(CUDA|HIP) (driver )?error|_STATUS_EXECUTION_FAILED")


def is_device_error(text: str) -> bool:
    """Return whether an exception's type and message are those of a failed GPU context."""
    return STICKY.search(text) is not None
