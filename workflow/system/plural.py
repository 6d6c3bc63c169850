"""Numbers with their nouns."""


def counted(count: int, noun: str) -> str:
    """Return "1 step" or "2 steps"."""
    return f"{count} {noun}{'s' * (count != 1)}"
