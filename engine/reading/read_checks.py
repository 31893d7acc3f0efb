"""The checks of read requests that routers and replicas share."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from engine.core.bounds import ID_BYTES
from engine.core.roles import check_owner
from engine.rpc.faults import CallFailed, Fault, Reason, invalid
from postingengine.common.metadata import contains_pairs
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.finding_pb2 import ListTransfersRequest

FILTER_OWNERS_MAX: Final = 1000


def find_owners_fault(owners: Sequence[str]) -> Fault | None:
    """Return the fault for an invalid filter by owner, or None."""
    problem = next(filter(None, map(check_owner, owners)), None) if owners else None
    if len(owners) > FILTER_OWNERS_MAX:
        problem = f"a search can name at most {FILTER_OWNERS_MAX} owners; got {len(owners)}: send several searches"
    return None if problem is None else invalid(Reason.VALUE_OUT_OF_RANGE, problem, field="owners")


def require_search_filter(request: ListTransfersRequest) -> None:
    """Raise `CallFailed` (INVALID_ARGUMENT) if a search would list every transfer, which is usually a mistake."""
    if not (
        request.account
        or request.reference
        or request.metadata
        or request.annotations
        or request.codes
        or request.flags
        or request.caller
        or request.from_time
        or request.to_time
    ):
        message = (
            "a search needs a filter: name an account or a reference to search for, or give metadata, codes, flags, "
            "a caller or a time range"
        )
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="account"))


def select_accounts_with_pairs(accounts: Iterable[AccountAnswer], pairs: Mapping[str, str]) -> list[AccountAnswer]:
    """Return the accounts whose metadata contains all `pairs`, and those that could not be read."""
    wanted_pairs = dict(pairs)
    return [
        account
        for account in accounts
        if not wanted_pairs or account.HasField("fault") or contains_pairs(account.state.account.metadata, wanted_pairs)
    ]


def require_transfer_id(transfer_id: bytes) -> None:
    """Raise `CallFailed` (INVALID_ARGUMENT) unless the `id` field of a request is a valid id."""
    if len(transfer_id) != ID_BYTES or not any(transfer_id):
        message = f"id must be {ID_BYTES} bytes and not all zeros; got {len(transfer_id)} bytes"
        raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="id"))
