"""Describes the age of a cluster's last backup for the Health page."""

from typing import Final, NamedTuple

from operations.cluster_watch.snapshot import ClusterSnapshot
from operations.common.values import NS_PER_S

BACKUP_AGE_S_MAX: Final = 26 * 3600
"""Age at which a backup counts as late, as in the alert PostingEngineBackupLate."""


class BackupStatus(NamedTuple):
    """The last backup that covers every group, as far as the replicas know."""

    as_of_ns: int
    """The time up to which every group is backed up, or 0 if that is unknown."""
    age_s: float
    problem: str
    """The reason that the time is unknown, or "" if it is known."""

    @property
    def is_recent(self) -> bool:
        """Whether the backup is known, and young enough to raise no alert."""
        return not self.problem and self.age_s <= BACKUP_AGE_S_MAX


def find_backup_status(snapshot: ClusterSnapshot) -> BackupStatus:
    """Return the status of the group with the oldest backup, because a restore needs all groups."""
    times_ns = []
    for group in snapshot.groups:
        known_ns = [replica.said.backup_as_of for replica in group.replicas if replica.said is not None]
        if not known_ns:
            return BackupStatus(0, 0, f"group {group.number} has not responded")
        if not max(known_ns):
            return BackupStatus(0, 0, f"no backup has reached group {group.number}")
        times_ns.append(max(known_ns))
    if not times_ns:
        return BackupStatus(0, 0, "no group has responded")
    return BackupStatus(min(times_ns), max(0.0, snapshot.at_s - min(times_ns) / NS_PER_S), "")
