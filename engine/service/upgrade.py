"""Guards for features whose log records would stop a replica or a backup of an earlier release."""

import asyncio
import logging
from typing import Final

from engine.replication.interface import (
    COLD_HISTORY_FORMAT_LEVEL,
    LIMITS_FORMAT_LEVEL,
    RESOLVED_PLANS_FORMAT_LEVEL,
    RUNS_FORMAT_LEVEL,
    VARIABLE_LEGS_FORMAT_LEVEL,
)
from engine.rpc.faults import Fault, Reason, invalid, refused
from engine.service.replica import Replica

LOG: Final = logging.getLogger(__name__)
OUTDATED_BACKUP_S: Final = 300.0
"""How long a backup of an earlier release is presumed to be running after its last report.

`backup --follow` reports every few seconds, but not while it waits for a group that is restarting.
"""
OUTDATED_BACKUP_MESSAGE: Final = (
    "a backup of an earlier release is running, so transfers between groups keep their older and slower format: "
    "upgrade the standbys, then restart every backup process with this release"
)


def upgrade_fault(replica: Replica, feature: str, level: int = LIMITS_FORMAT_LEVEL) -> Fault | None:
    """Return a fault that refuses a new feature while any replica of the group runs an earlier release, or else None.

    `level` is the format level that added the feature. A replica that has never reported its release counts as
    running an earlier one.
    """
    status = replica.log.status()
    for peer in status.peers:
        if peer.replica != status.replica and peer.format_level < level:
            message = (
                f"replica {peer.replica} of group {replica.identity.group} is not known to support {feature}: "
                "start it, or finish `posting-engine upgrade`, and retry"
            )
            return refused(Reason.CALL_UNKNOWN, message)
    return None


def note_backup_release(replica: Replica, format_level: int) -> None:
    """Remember a backup's report if that backup could not copy newer records. Call this on the event loop."""
    now_s = asyncio.get_running_loop().time()
    if format_level < COLD_HISTORY_FORMAT_LEVEL:
        replica.backup_without_cold_until_s = now_s + OUTDATED_BACKUP_S
    if format_level >= RUNS_FORMAT_LEVEL:
        return
    if now_s >= replica.outdated_backup_until_s:
        LOG.warning(OUTDATED_BACKUP_MESSAGE)
    replica.outdated_backup_until_s = now_s + OUTDATED_BACKUP_S


def runs_upgrade_fault(replica: Replica) -> Fault | None:
    """Return a fault that refuses runs while a replica or a running backup could not read them, or else None.

    Backups count because routers send runs without anyone choosing them, and `upgrade` does not restart a backup.
    """
    if asyncio.get_running_loop().time() < replica.outdated_backup_until_s:
        return refused(Reason.CALL_UNKNOWN, OUTDATED_BACKUP_MESSAGE)
    return upgrade_fault(replica, "runs of plain posts", RUNS_FORMAT_LEVEL)


def variable_legs_upgrade_fault(replica: Replica) -> Fault | None:
    """Return a fault that rejects balancing legs and reservations while a replica could not apply them, or else None.

    The fault calls the request invalid, so that the router sends the other steps of a shared request again separately.
    """
    fault = upgrade_fault(replica, "balancing legs and reservations", VARIABLE_LEGS_FORMAT_LEVEL)
    return None if fault is None else invalid(Reason.STEPS_UNREADABLE, fault.message)


def resolved_plans_upgrade_fault(replica: Replica) -> Fault | None:
    """Return a fault that rejects resolved plans while a replica or a running backup could not read them, or else None.

    The fault calls the request invalid, so that the router sends the other steps of a shared request again separately.
    """
    if asyncio.get_running_loop().time() < replica.outdated_backup_until_s:
        return invalid(Reason.STEPS_UNREADABLE, OUTDATED_BACKUP_MESSAGE)
    fault = upgrade_fault(replica, "resolved plans", RESOLVED_PLANS_FORMAT_LEVEL)
    return None if fault is None else invalid(Reason.STEPS_UNREADABLE, fault.message)


def cold_history_upgrade_fault(replica: Replica) -> Fault | None:
    """Return a fault that delays moving history while a replica or a running backup would stop at it, or else None."""
    if asyncio.get_running_loop().time() < replica.backup_without_cold_until_s:
        return refused(Reason.CALL_UNKNOWN, "a backup of an earlier release is running: restart it with this release")
    return upgrade_fault(replica, "cold history", COLD_HISTORY_FORMAT_LEVEL)
