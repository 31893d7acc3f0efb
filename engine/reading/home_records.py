"""Decides which responses of an account's home group need no other group. Routers and leaders share these rules.

The account's home group prepares every commit, release, adjustment and reversal on the account before the coordinator
decides it, and a page waits for those prepares. The home group therefore knows each posted transfer as of the page's
snapshot, with two exceptions. A reservation expires without a prepare. Only a coordinator has a complete index of
reversed amounts, so they are added up from the page if it shows all later transfers.
"""

import time
from collections import Counter
from collections.abc import Sequence
from copy import deepcopy
from functools import lru_cache
from typing import Final

from google.rpc.status_pb2 import Status

from engine.core.outcomes import Outcome, is_conflict
from engine.formatting import NS_PER_S
from engine.reading.page_tokens import make_token, read_token, token_arguments
from engine.rpc import faults
from postingengine.common.amounts import uint128, unsigned
from postingengine.v1 import account_pb2, transfer_pb2
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer

CLOCK_SKEW_NS_MAX: Final = 1_000_000_000
"""How far a requested time may be ahead of this machine's clock and still count as being in the past."""
_POSTED: Final = int(Outcome.POSTED)
_ENDED_BY_CALLER: Final = (transfer_pb2.RESERVATION_STATE_COMMITTED, transfer_pb2.RESERVATION_STATE_RELEASED)


def is_known_at_home(listed: StoredTransfer, query: ListTransfersRequest, snapshot_ns: int) -> bool:
    """Return whether the coordinator could add nothing to a listed transfer, apart from its reversed amount.

    `snapshot_ns` is 0 if the page covers a past time range, and has therefore not waited for recent prepares. A list of
    open reservations has the times at which the home group learned of them, instead of their booking times.
    """
    if query.open_holds or listed.outcome != _POSTED or not listed.HasField("moved"):
        return False
    if listed.transfer.kind != transfer_pb2.TRANSFER_KIND_RESERVE or listed.reservation_state in _ENDED_BY_CALLER:
        return True
    if not snapshot_ns or listed.reservation_state != transfer_pb2.RESERVATION_STATE_OPEN:
        return False
    timeout_ns = listed.transfer.timeout_s * NS_PER_S
    expiry_ns = listed.adjusted_deadline or (timeout_ns and listed.timestamp + timeout_ns)
    return not expiry_ns or (expiry_ns > snapshot_ns and not has_passed(expiry_ns))


def add_reversed_amounts(query: ListTransfersRequest, page: ListTransfersResponse) -> None:
    """Fill in the missing reversed amounts, if the page has every reversal of its transfers."""
    is_filtered = query.kinds or query.codes or query.side or query.open_holds or query.to_time
    if is_filtered or unsigned(query.amount_min) or query.HasField("amount_max"):
        return
    if query.page_token if query.newest_first else page.next_page_token:
        return
    totals, originals = Counter[bytes](), list[StoredTransfer]()
    for listed in page.transfers[:]:
        if not listed.HasField("reversed"):
            originals.append(listed)
        elif listed.transfer.kind == transfer_pb2.TRANSFER_KIND_REVERSE:
            totals[listed.transfer.followed] += unsigned(listed.moved)
    for listed in originals:
        listed.reversed.CopyFrom(uint128(totals[listed.transfer.id]))


def has_passed(time_ns: int) -> bool:
    """Return whether a time is in the past and can be used directly as a snapshot time.

    Each group advances its own time to the snapshot time before it responds. The time of the newest record would not be
    a safe substitute, because a group with a slow clock could still book entries before the requested time.
    """
    return 0 < time_ns <= time.time_ns() + CLOCK_SKEW_NS_MAX


def denies_split(response: api.ListEntriesResponse | api.GetBalanceAtResponse | ListTransfersResponse) -> bool:
    """Return whether a group reports that the account is not split."""
    return response.HasField("is_split") and not response.is_split


def is_complete_account(response: account_pb2.AccountAnswer) -> bool:
    """Return whether a group has the complete state of an account, or knows that the account does not exist."""
    if response.HasField("state"):
        return account_pb2.ACCOUNT_FLAG_BUCKET not in response.state.account.flags[:]
    return bool(response.fault.code == faults.NOT_FOUND)


def needs_other_groups(rpc: str, request: bytes, response: bytes) -> bool:
    """Return whether other groups could contradict or extend the serialized response of one of several groups.

    The response may show a bucket as the whole account, miss a transfer that ran elsewhere, or be a part of a list.
    """
    match rpc:
        case "GetAccounts":
            accounts = api.GetAccountsResponse.FromString(response).accounts
            return any(account_pb2.ACCOUNT_FLAG_BUCKET in item.state.account.flags for item in accounts)
        case "GetTransfers":
            transfers = api.GetTransfersResponse.FromString(response).transfers
            return not all(
                item.HasField("stored") and _is_coordinators_record(item.stored) and not _may_hide_post(item.stored)
                for item in transfers
            )
        case "ListTransfers":
            query, page = ListTransfersRequest.FromString(request), ListTransfersResponse.FromString(response)
            query.page_token = ""  # The token is this group's own.
            query.return_partial_success = False  # A page that needs no other group is never partial.
            return page.is_split or build_home_request(query, request) is None or bool(list_remote(page))
        case "ListEntries":
            return api.ListEntriesResponse.FromString(response).is_split
        case "GetBalanceAt":
            return api.GetBalanceAtResponse.FromString(response).is_split
    return rpc in ("ListAccounts", "GetChain", "GetTransferHistory")


def build_home_request(query: ListTransfersRequest, request: bytes) -> bytes | None:
    """Return the request for the account's home group, or None if the router must merge or filter the page."""
    if not query.account or query.reference or query.reference_text or query.metadata or query.in_place_of:
        return None
    if query.return_partial_success or query.only_refusals or (query.open_holds and (query.from_time or query.to_time)):
        return None
    if query.flags or query.caller or query.annotations:  # The router must check that these filters were applied.
        return None
    if not query.page_token:
        return request
    match read_token(query.page_token, token_arguments(query)):
        case [int(group), str(token), 0, False] if group >= 0:
            home_query = deepcopy(query)
            home_query.page_token = token
            return home_query.SerializeToString()
    return None


def is_final_lookup(transfers: Sequence[api.TransferAnswer], account: bytes, *, ids_always_unique: bool) -> bool:
    """Return whether one group has decided and posted all transfers of a lookup, so that no group can contradict it.

    Another group could have a different transfer under the same id. That does not matter if the transfers belong to the
    lookup's `account`. A refusal is never final, because an attempt on another route may have been posted.
    """
    for item in transfers:
        stored = item.stored
        if not is_posted_by_own_group(stored):
            return False
        if not ids_always_unique and account not in (stored.transfer.debit_account, stored.transfer.credit_account):
            return False
    return True


def find_named_coordinator(transfers: Sequence[api.TransferAnswer], own_group: int) -> int | None:
    """Return the one other group that a group's records or claims name as the coordinator of all transfers, or None."""
    groups = {
        item.stored.coordinator
        if item.stored.HasField("coordinator")
        else _read_fault_group(item.fault.SerializeToString())
        for item in transfers
    }
    return groups.pop() if len(groups) == 1 and own_group not in groups else None


@lru_cache(maxsize=1024)
def _read_fault_group(status: bytes) -> int | None:
    fault = faults.fault_from_status(Status.FromString(status))
    return None if fault is None else fault.group


def is_posted_by_own_group(stored: StoredTransfer) -> bool:
    """Return whether the group that stores a transfer has decided to post it."""
    return stored.outcome == _POSTED and _is_coordinators_record(stored)


def _is_coordinators_record(stored: StoredTransfer) -> bool:
    """Return whether the group that stores a transfer has decided it."""
    return stored.HasField("coordinator") and stored.coordinator == stored.group


def _may_hide_post(stored: StoredTransfer) -> bool:
    """Return whether a record is a refusal whose id another group may have posted for a different transfer."""
    return is_conflict(stored.outcome) or stored.outcome == int(Outcome.CHAIN_FAILED)


def replace_page_token(query: ListTransfersRequest, page: ListTransfersResponse) -> bytes:
    """Give a home group's page the token that callers use, and return the bytes to append to its serialized form.

    The last value of a field wins, so the transfers need not be serialized again.
    """
    if not (token := page.next_page_token):
        return b""
    page.next_page_token = make_token(token_arguments(query), (page.read_at[0].group, token, 0, False))
    return ListTransfersResponse(next_page_token=page.next_page_token).SerializeToString()


def list_remote(page: ListTransfersResponse) -> list[StoredTransfer]:
    """Return the transfers on a home group's page that another group has coordinated."""
    home = page.read_at[0].group
    return [transfer for transfer in page.transfers[:] if transfer.coordinator != home]


def list_incomplete(
    query: ListTransfersRequest, page: ListTransfersResponse, remote: list[StoredTransfer]
) -> tuple[list[StoredTransfer], int]:
    """Fill in a page's reversed amounts, and return the `remote` transfers that still need their coordinators' records.

    Also returns the page's snapshot time, as `is_known_at_home` defines it.
    """
    snapshot_ns = 0 if has_passed(query.to_time - 1) else page.read_at[0].as_of
    add_reversed_amounts(query, page)
    incomplete = [
        listed
        for listed in remote
        if not (listed.HasField("reversed") and is_known_at_home(listed, query, snapshot_ns))
    ]
    return incomplete, snapshot_ns
