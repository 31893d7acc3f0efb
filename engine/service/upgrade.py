"""Guards for features whose log records would stop a replica of an earlier release."""

from engine.replication.interface import FORMAT_LEVEL
from engine.rpc.faults import Fault, Reason, refused
from engine.service.replica import Replica


def upgrade_fault(replica: Replica, feature: str) -> Fault | None:
    """Return a fault that refuses a new feature while any replica of the group runs an earlier release, or else None.

    A replica that has never reported its release counts as running an earlier one.
    """
    status = replica.log.status()
    for peer in status.peers:
        if peer.replica != status.replica and peer.format_level < FORMAT_LEVEL:
            message = (
                f"replica {peer.replica} of group {replica.identity.group} is not known to support {feature}: "
                "start it, or finish `posting-engine upgrade`, and retry"
            )
            return refused(Reason.CALL_UNKNOWN, message)
    return None
