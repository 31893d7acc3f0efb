"""Decides what may be sent to a group.

A group's level is the level that its leader's `log_gate` allows. The leader checks each request again, so an outdated
level here cannot put an unreadable record into the log.
"""


class PeerGate:
    """Tracks the level that one group has reported."""

    def __init__(self) -> None:
        self._level = 0

    def allows(self, level: int) -> bool:
        """Return whether the group is known to support `level`."""
        return level <= self._level

    def may_allow(self, level: int) -> bool:
        """Return whether the group supports `level`, or has not reported its level yet."""
        return not self._level or self.allows(level)

    def note_reported(self, level: int) -> None:
        """Record the level in the group's latest response, which is lower after a rollback."""
        self._level = level
