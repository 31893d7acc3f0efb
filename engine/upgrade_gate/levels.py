"""The format levels of the releases. A release supports everything that a lower level supports."""

from typing import Final

LEVEL_12: Final = 12
"""The format level of 0.5.0, which allows log records up to version 23."""
LEVEL_13: Final = 13
"""The format level of 0.6.0, which allows log records up to version 24."""
PREVIOUS_LEVEL: Final = LEVEL_12
"""The lowest level of a process that may run in one cluster with this release."""
FORMAT_LEVEL: Final = LEVEL_13
"""The format level that this release reports, so that leaders know what it can apply (`log_gate`).

Raise it at most once per release, if that release logs anything that the previous release cannot handle.
"""
PREVIOUS_RELEASE: Final = "0.5.0"
UPGRADE_ADVICE: Final = (
    f"upgrade the cluster to {PREVIOUS_RELEASE} first, or stop all of its processes and start them with the new release"
)


def is_too_old(level: int) -> bool:
    """Return whether a process or a format pin of this level rules out a rolling upgrade to this release."""
    return level < PREVIOUS_LEVEL


def describe_too_old(process: str) -> str:
    """Return the error for a process that cannot run in one cluster with this release."""
    return f"{process} is too old for a rolling upgrade: {UPGRADE_ADVICE}"
