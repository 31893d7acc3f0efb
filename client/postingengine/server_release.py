"""Recognizes a server before release 0.4.0, which must be refused because it ignores the fields that it does not know.

Servers up to 0.4.0 do not name their release in every response, so the rule uses the fields that 0.4.0 always sets.
"""

from typing import Any, Final

import grpc

from postingengine.faults import ErrorStatus, Fault
from postingengine.v1.account_pb2 import AccountResult
from postingengine.v1.event_pb2 import SubscribeResponse
from postingengine.v1.finding_pb2 import ListAccountsResponse, ListTransfersResponse
from postingengine.v1.posting_service_pb2 import GetBalanceAtResponse, ListEntriesResponse
from postingengine.v1.totals_pb2 import GetTotalsResponse

SERVER_TOO_OLD: Final = ErrorStatus(
    grpc.StatusCode.UNIMPLEMENTED,
    "the server runs a release before 0.4.0, and may have applied this request without its newer fields: upgrade the "
    "servers, and then check any account that the request has changed",
    "SERVER_TOO_OLD",
    logged="no",  # The outcome is not reported as unknown, because a retry cannot help.
)


def is_server_too_old(request: Any, response: object) -> bool:
    """Return whether the response to a request, or the result for one account, comes from a server before 0.4.0."""
    is_too_old: object
    match response:
        case AccountResult():
            is_too_old = response.outcome and not response.knows_owners
        case GetTotalsResponse():
            is_too_old = not response.knows_books
        case GetBalanceAtResponse():
            is_too_old = not response.ledger
        case ListEntriesResponse():
            is_too_old = request.newest_first and not response.is_newest_first
        case SubscribeResponse():
            ignores_entries = request.entries and not response.entries
            is_too_old = ignores_entries or (request.owners and not response.is_filtered_by_owner)
        case ListAccountsResponse() if request.owners:
            is_too_old = any(item.HasField("state") and not item.state.account.owner for item in response.accounts)
        case ListTransfersResponse():
            is_too_old = (
                (request.only_refusals and not response.has_only_refusals)
                or ((request.flags or request.caller) and not response.is_audit_search)
                or (request.owners and not response.is_filtered_by_owner)
                or (request.annotations and not all(item.annotations for item in response.transfers))
            )
        case _:
            is_too_old = False
    return bool(is_too_old)


def refuse_old_server(request: object, response: object) -> None:
    """Raise `Fault` if the response to a read comes from a server before 0.4.0."""
    if is_server_too_old(request, response):
        raise Fault(SERVER_TOO_OLD, outcome_unknown=False)
