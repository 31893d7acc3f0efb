"""The checks of AnnotateTransfers requests that routers and replicas share."""

from engine.core.annotations import BOTH_SIDES
from engine.rpc.faults import NOT_FOUND, CallFailed, Fault, Reason, invalid
from postingengine.common.annotations import CHANGES_MAX, find_change_problem
from postingengine.common.id_bytes import IdBytes
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest


def require_valid_changes(request: AnnotateTransfersRequest) -> None:
    """Raise `CallFailed` (INVALID_ARGUMENT) unless every change of a request is valid."""
    if not 1 <= (count := len(request.changes)) <= CHANGES_MAX:
        reason = Reason.BATCH_TOO_LARGE if count else Reason.BATCH_EMPTY
        raise CallFailed(invalid(reason, f"a call must have 1 to {CHANGES_MAX} changes; got {count}", field="changes"))
    for item, change in enumerate(request.changes):
        if (problem := find_change_problem(change)) is not None:
            raise CallFailed(invalid(problem.reason, problem.message, field=problem.field, item=item))
        if change.sides > BOTH_SIDES:
            message = f"sides must be from 0 to {BOTH_SIDES}; got {change.sides}: leave it out"
            raise CallFailed(invalid(Reason.VALUE_OUT_OF_RANGE, message, field="sides", item=item))


def build_unknown_transfer_fault(transfer_id: bytes, item: int) -> Fault:
    """Return the fault for a call whose change with the index `item` names no stored transfer."""
    message = f"no transfer has the id {IdBytes(transfer_id)}, so nothing was changed: check the id"
    return Fault(NOT_FOUND, Reason.TRANSFER_NOT_FOUND, message, item=item, field="transfer")
