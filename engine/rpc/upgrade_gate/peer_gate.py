"""Decides what may be sent to one peer, which is another replica or a whole group.

A group's level is the level that its leader's `log_gate` allows. The leader checks each request again, so an outdated
level here cannot put an unreadable record into the log.
"""

import asyncio
from enum import IntEnum
from typing import Final

UPGRADE_CHECK_S: Final = 5.0
"""How long a peer is sent no request of a form that it has rejected."""


class RequestForm(IntEnum):
    """A form of request that is tried before the peer's level is known, because a rejection costs only a retry."""

    COMBINED = 0
    RUNS = 1
    """Runs of plain posts, and their settlements."""


class PeerGate:
    """Tracks the level that one peer has shown, which is 0 at first. Use it only on the event loop."""

    def __init__(self) -> None:
        self._reported_level = self._used_level = 0
        self._rejected_until_s: dict[RequestForm, float] = {}

    def allows(self, level: int) -> bool:
        """Return whether the peer is known to support `level`."""
        return level <= self._reported_level or level <= self._used_level

    def may_try(self, form: RequestForm) -> bool:
        """Return whether the peer has not recently rejected `form`."""
        until_s = self._rejected_until_s.get(form)
        return until_s is None or asyncio.get_running_loop().time() >= until_s

    def note_reported(self, level: int) -> None:
        """Record the level in the peer's latest handshake or response, which is lower after a rollback."""
        self._reported_level = level

    def note_used(self, level: int) -> None:
        """Record that a group uses the formats of `level`. Some earlier releases show their level only in this way."""
        self._used_level = max(self._used_level, level)

    def note_rejected(self, form: RequestForm) -> None:
        """Record that the peer cannot read `form`, which also outdates its last report."""
        self._reported_level = 0
        self._rejected_until_s[form] = asyncio.get_running_loop().time() + UPGRADE_CHECK_S
