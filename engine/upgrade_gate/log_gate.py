"""Keeps a format out of a group's log until every reader of that log supports it.

The readers are the group's replicas and the backup processes that copy its journal. Each reports the format level of
its release (`levels`). During a reversible upgrade, the format pin stands for the release to which the group may be
rolled back.

A new format can carry a protection, so the gate is closed only for a known reader of the previous release:

- A replica that has never connected holds back no format. Otherwise a new or restored cluster would apply the previous
  release's rules until its last replica has started.
- After the journal holds a record of the newest format, the gate stays open, because the previous release cannot read
  that journal anyway.
"""

import logging
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from engine.core.format_pin import find_pinned_level
from engine.core.settings_change import SubscriptionCursor, list_shared_cursors
from engine.rpc.faults import CallFailed, Fault, Reason, refused
from engine.upgrade_gate.levels import FORMAT_LEVEL, PREVIOUS_LEVEL, is_too_old

LOG: Final = logging.getLogger(__name__)
OUTDATED_BACKUP_S: Final = 300.0
"""How long a backup of an earlier release is presumed to be running after its last report.

`backup --follow` reports every few seconds, but not while it waits for a group that is restarting.
"""
OUTDATED_BACKUP_MESSAGE: Final = (
    "a backup of an earlier release is running, so this group keeps to the formats of that release: "
    "upgrade the standbys, then restart every backup process with this release"
)
REFUSED_BACKUP_MESSAGE: Final = (
    "this backup process is too old to copy the cluster's journal: run it with the cluster's release, which continues "
    "the same archive"
)
REFUSED_BACKUPS_MAX: Final = 64


class ReplicaLevels(Protocol):
    """The part of a group's log that knows the releases of the other replicas."""

    def read_peer_levels(self) -> dict[str, int]:
        """Return the level of each other replica, which is 0 until it has reported a level."""


class UpgradeGate:
    """Decides which format levels a group's leader may log. Use it only on the event loop."""

    def __init__(
        self,
        group: int,
        log: ReplicaLevels,
        now_s: Callable[[], float],
        read_cursors: Callable[[], tuple[SubscriptionCursor, ...]] = tuple,
        is_upgrade_final: Callable[[], bool] = bool,
    ) -> None:
        """Read the replicas' levels from `log` and the pin from `read_cursors`. `now_s` times the backups' reports.

        `is_upgrade_final` returns whether the group's journal holds a record that needs `FORMAT_LEVEL`.
        """
        self._group, self._log, self._now_s = group, log, now_s
        self._read_cursors, self._is_upgrade_final = read_cursors, is_upgrade_final
        self._scanned_cursors: tuple[SubscriptionCursor, ...] = ()
        self._pinned_level: int | None = None
        self._backup_reports_s: dict[int, float] = {}
        """The time of the latest report by a backup of an earlier release, by that release's level."""
        self._refused_backups = deque[str](maxlen=REFUSED_BACKUPS_MAX)
        """The addresses of the connections on which a backup has reported a level that is too old."""

    def allows(self, level: int) -> bool:
        """Return whether the next log record may use the formats of `level`."""
        return self.find_fault("newer formats", level) is None

    def find_usable_level(self) -> int:
        """Return the highest level whose formats the next log record may use."""
        return next(filter(self.allows, range(FORMAT_LEVEL, PREVIOUS_LEVEL, -1)), PREVIOUS_LEVEL)

    def is_pinned_below(self, level: int) -> bool:
        """Return whether a reversible upgrade keeps this group from using `level`."""
        if (cursors := self._read_cursors()) is not self._scanned_cursors:  # Each change makes a new tuple.
            self._scanned_cursors, self._pinned_level = cursors, find_pinned_level(list_shared_cursors(cursors))
        return self._pinned_level is not None and self._pinned_level < level

    def find_fault(self, feature: str, level: int) -> Fault | None:
        """Return the fault that refuses `feature`, which needs the formats of `level`, or None if it may be logged."""
        if level <= PREVIOUS_LEVEL or self._is_upgrade_final():
            return None
        if self.is_pinned_below(level):
            message = (
                f"group {self._group} can still be rolled back to a release that does not support {feature}: "
                "run `posting-engine upgrade --finalize`, and retry with the same ids"
            )
            return refused(Reason.CALL_UNKNOWN, message)
        for peer, peer_level in self._log.read_peer_levels().items():
            if 0 < peer_level < level:
                message = (
                    f"replica {peer} of group {self._group} runs a release that does not support {feature}: "
                    "finish `posting-engine upgrade`, and retry"
                )
                return refused(Reason.CALL_UNKNOWN, message)
        if self._backup_reports_s and self._has_backup_below(level):
            message = (
                f"group {self._group} is copied by a backup of an earlier release, which does not support {feature}: "
                f"restart every backup process with this release, and retry after {OUTDATED_BACKUP_S:.0f} s"
            )
            return refused(Reason.CALL_UNKNOWN, message)
        return None

    def require(self, feature: str, level: int) -> None:
        """Raise `CallFailed` unless `feature`, which needs the formats of `level`, may be logged."""
        if fault := self.find_fault(feature, level):
            raise CallFailed(fault)

    def note_backup(self, level: int, address: str = "") -> None:
        """Record the format level of the backup process at `address`. Raises `CallFailed` if it is too old."""
        is_unsupported = level < FORMAT_LEVEL if self._is_upgrade_final() else is_too_old(level)
        if is_unsupported and address not in self._refused_backups:
            LOG.warning("refused the backup process at %s: %s", address, REFUSED_BACKUP_MESSAGE)
            self._refused_backups.append(address)
        self.require_supported_backup(address)
        if level < FORMAT_LEVEL:
            if not self._has_backup_below(FORMAT_LEVEL):
                LOG.warning(OUTDATED_BACKUP_MESSAGE)
            self._backup_reports_s[level] = self._now_s()

    def require_supported_backup(self, address: str) -> None:
        """Raise `CallFailed` if the backup process at `address` has reported a level that is too old.

        Such a process ignores the response to its report, so it learns of the refusal only from its next request.
        """
        if address in self._refused_backups:
            raise CallFailed(refused(Reason.CALL_UNKNOWN, REFUSED_BACKUP_MESSAGE))

    def _has_backup_below(self, level: int) -> bool:
        since_s = self._now_s() - OUTDATED_BACKUP_S
        return any(reported < level and time_s > since_s for reported, time_s in self._backup_reports_s.items())
