"""Classifies searches for transfers."""

from postingengine.v1.finding_pb2 import ListTransfersRequest


def is_audit_search(request: ListTransfersRequest) -> bool:
    """Return whether a search has a filter by flag or caller."""
    return bool(request.flags or request.caller)
