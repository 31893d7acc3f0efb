"""The check of ListTransfers that routers and replicas share."""

from engine.rpc.faults import CallFailed, Reason, invalid
from postingengine.v1.finding_pb2 import ListTransfersRequest


def require_search_filter(request: ListTransfersRequest) -> None:
    """Raise `CallFailed` (INVALID_ARGUMENT) if a search would list every transfer, which is usually a mistake."""
    if not (request.account or request.reference or request.codes or request.from_time or request.to_time):
        message = "name an account or a reference to search for, or give codes or a time range"
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="account"))
