"""Released functions of a simulation on several hosts."""

from producers.parallel.rendezvous import disconnection
from workflow.utils.tcp import Connection


def disconnect_reason(line: Connection) -> str:
    """Describe why a control connection became readable, as text to follow the host's name."""
    return str(disconnection(line, "")).lstrip()
