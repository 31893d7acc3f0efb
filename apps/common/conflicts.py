"""The warning that commands print if a transfer's id was already used for a different request."""

from typing import Final

CONFLICT_NAME_PREFIX: Final = "ID_REUSED_WITH_DIFFERENT_"
"""The start of the name of every conflict outcome."""


def format_conflict_warning(transfer_id: str) -> str:
    """Return the warning for an id conflict, in which the caller must not simply pay again under a new id."""
    return (
        "the first transfer with this id may have moved money: "
        f"look it up with `posting-engine transfer {transfer_id}` before you pay again"
    )
