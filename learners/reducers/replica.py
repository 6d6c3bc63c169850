"""Identify an update by its digest, so that no reducer that delivers it has to be trusted."""

from __future__ import annotations

from collections.abc import Sequence

from workflow.data.arrays.digests import digest_of
from workflow.data.types import Update
from workflow.errors import DataError


def digest_of_update(update: Update) -> str:
    """Hash an update's values, or its failure reason if it has none."""
    values = {} if update.values is None else {"values": update.values}
    return digest_of(values, label=update.reason)


def find_by_digest(updates: Sequence[Update], digest: str) -> Update:
    """Return the first update with this digest; raise DataError if there is none."""
    for update in updates:
        if digest_of_update(update) == digest:
            return update
    raise DataError(
        f"None of the {len(updates)} updates has the digest that the reducers reported, {digest}. "
        "More reducers are Byzantine than reducer.replicas can tolerate."
    )
