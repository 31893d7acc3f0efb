"""Reads the accounts that a user has named, and reports those that are unknown or unavailable."""

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from engine.exit_codes import EngineStopped
from engine.rpc.faults import Reason, fault_from_status
from operations.common.account_names import format_typed_id
from operations.common.connection import STALE, Server, is_group_unavailable
from postingengine.common.totals import STATEMENT_LEDGER_SUFFIX
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from postingengine.v1.types_pb2 import Consistency


def read_accounts(
    server: Server, ids: Iterable[bytes], *, consistency: Consistency | None = None, buckets: bool = False
) -> list[AccountAnswer]:
    """Read accounts. The read is linearizable unless `consistency` allows a stale result.

    Raises `EngineStopped` for the first account that does not exist. An account whose group is unavailable is returned
    with a fault, so that the caller can print the others before it calls `require_all_available`.
    """
    request = GetAccountsRequest(ids=ids, consistency=consistency, with_buckets=buckets)
    answers = list(server.call(server.posting.GetAccounts, request).accounts)
    for account_id, answer in zip(request.ids, answers, strict=True):
        if answer.HasField("fault") and not is_group_unavailable(answer.fault):
            raise server.build_item_error(f"account {format_typed_id(account_id)}", answer.fault)
    return answers


def read_available_buckets(server: Server, account: bytes) -> AccountAnswer | None:
    """Return a stale read of a split account without its unavailable buckets, or None if no bucket is left out."""
    request = GetAccountsRequest(ids=[account], consistency=STALE, return_partial_success=True)
    (answer,) = server.call(server.posting.GetAccounts, request).accounts
    return answer if answer.missing else None


def require_all_available(server: Server, answers: Sequence[AccountAnswer], ids: Sequence[bytes] = ()) -> None:
    """Raise `EngineStopped` if any account could not be read because its group is unavailable.

    `ids` are the requested account ids, in the order of `answers`. After a search, `ids` is empty, so the error gives
    only the number of accounts.
    """
    faults = [answer.fault for answer in answers if answer.HasField("fault")]
    if faults:
        names = [format_typed_id(id) for id, answer in zip(ids, answers, strict=False) if answer.HasField("fault")]
        subject = ", ".join(names) or ("an account" if len(faults) == 1 else f"{len(faults)} accounts")
        reasons = "; ".join(dict.fromkeys(fault.message for fault in faults))
        raise EngineStopped(server.without_group, f"{subject} could not be read: {reasons}")


def fetch_account_ledger(server: Server, account: bytes) -> int:
    """Return the number of an account's ledger.

    A stale read is enough because the ledger never changes, and it avoids waiting for transfers in flight.
    """
    request = GetAccountsRequest(ids=[account], consistency=STALE)
    (answer,) = server.call(server.posting.GetAccounts, request).accounts
    if answer.HasField("fault") and not is_group_unavailable(answer.fault):
        (answer,) = read_accounts(server, [account])  # The account may be new and the replica may lag.
    require_all_available(server, [answer], [account])
    return answer.state.account.ledger


LEDGER_SUFFIX: Final = STATEMENT_LEDGER_SUFFIX


def is_statement_ledger(ledger: str) -> bool:
    """Return whether the ledger code names an internal ledger for imported bank statements, rather than one of the
    user's own ledgers.
    """
    return ledger.endswith(LEDGER_SUFFIX)


def require_accounts_exist(server: Server, ids: Collection[bytes]) -> None:
    """Raise `EngineStopped` for the first account that does not exist.

    Accounts in unavailable groups are not checked.
    """
    if not ids:
        return
    answers = server.call(server.posting.GetAccounts, GetAccountsRequest(ids=ids, consistency=STALE)).accounts
    unknown_ids = [id for id, answer in zip(ids, answers, strict=True) if _is_account_not_found(answer)]
    if unknown_ids:  # The accounts may be new and the replica may lag, so confirm with a linearizable read.
        current_answers = server.call(server.posting.GetAccounts, GetAccountsRequest(ids=unknown_ids)).accounts
        for id, answer in zip(unknown_ids, current_answers, strict=True):
            if _is_account_not_found(answer):
                raise server.build_item_error(f"account {format_typed_id(id)}", answer.fault)


def _is_account_not_found(answer: AccountAnswer) -> bool:
    fault = fault_from_status(answer.fault) if answer.HasField("fault") else None
    return fault is not None and fault.reason == Reason.ACCOUNT_NOT_FOUND


def fetch_tenant(server: Server, account: bytes) -> str:
    """Return the owner to give to the accounts that a command keeps for this account, or "" unless a tenant runs it."""
    if not server.is_tenant:
        return ""
    (answer,) = read_accounts(server, [account])
    require_all_available(server, [answer], [account])
    return answer.state.account.owner
