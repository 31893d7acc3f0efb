"""Guards for features whose log records would stop a replica of an earlier release."""

from engine.replication.interface import LIMITS_FORMAT_LEVEL
from engine.rpc.faults import Fault, Reason, refused
from engine.service.replica import Replica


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
