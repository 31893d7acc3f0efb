"""Authorizes calls against the roles stored in the replicated log.

A denied call gets a fault that names the missing role. Denials are counted, and logged at a limited rate.
"""

import logging
import shlex
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError, Message

from engine.core.records import Flag, Words
from engine.core.roles import ALL_LEDGERS, Policy, Role, Roles
from engine.rpc.faults import PERMISSION_DENIED, CallFailed, Fault, Reason, at_item, fault_of, unavailable
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import posting_service_pb2 as posting
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest
from postingengine.v1.event_pb2 import KeepPlaceRequest, SubscribeRequest, SubscriptionAction
from postingengine.v1.finding_pb2 import ListAccountsResponse, ListTransfersResponse
from postingengine.v1.history_pb2 import GetTransferHistoryResponse

LOG: Final = logging.getLogger(__name__)

WARN_AGAIN_S: Final = 60.0
"""Minimum interval between warnings about the same caller and missing role."""
WARNED_MAX: Final = 1000
"""Maximum number of (caller, role) pairs remembered for rate-limiting warnings."""
FEW: Final = 8
"""Largest batch that is checked with Python integers, which are faster than NumPy arrays at this size."""

UNNAMED: Final = -1
"""Placeholder for a ledger that the request does not name, because only the response reveals the ledger."""
_LEDGER_WORD: Final = 14
_META_WORD: Final = 15
_LOW_HALF: Final = np.uint64(0xFFFFFFFF)
_FORCE: Final = int(Flag.FORCE | Flag.LIMIT_EXEMPT) << 24
"""Mask of the transfer flags that bypass limits and therefore require the `force` role."""
_NOWHERE: Final[frozenset[int]] = frozenset()
_NO_RIGHTS: Final[Mapping[Role, frozenset[int]]] = {}
_UNHEARD: Final = unavailable(
    Reason.NOT_READY, "this router cannot load its callers' roles yet, because no node responds; retry shortly"
)


class Access:
    """Checks the callers of one server against their granted roles."""

    def __init__(
        self, cluster_id: str, roles: Callable[[], Roles | None], heard: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """`roles` returns the current roles, or None while they are unknown.

        `wait_for_roles` waits for them to load.
        """
        self._own = f"spiffe://{cluster_id}/"
        self._roles, self._heard = roles, heard
        self._read: Roles | None = None
        self._held: dict[str, dict[Role, frozenset[int]]] = {}
        self._warned: dict[tuple[str, Role], float] = {}
        self.denied: Counter[tuple[Role, Policy]] = Counter()
        """Number of denials by missing role and policy, including denials that the policy did not enforce."""

    @property
    def is_known(self) -> bool:
        """Whether the roles have been loaded."""
        return self._roles() is not None

    async def hear(self) -> None:
        """Wait until the roles are loaded. Raises `CallFailed` if they are still unknown after the wait."""
        if self._heard is not None:
            await self._heard()
        if not self.is_known:
            raise CallFailed(_UNHEARD)

    @property
    def policy(self) -> Policy:
        """The policy for callers that are missing a role. It is `OFF` while the roles are unknown."""
        roles = self._roles()
        return Policy.OFF if roles is None else roles.policy

    def is_free(self, name: str, one_of: tuple[Role, ...]) -> bool:
        """Return whether the caller has one of the roles in every ledger, or the policy is off."""
        if self.policy is Policy.OFF:
            return True
        grants = self._held_by(name)
        return any(ALL_LEDGERS in grants.get(role, _NOWHERE) for role in one_of)

    def require(self, name: str, one_of: tuple[Role, ...], ledgers: Iterable[int] = ()) -> bool:
        """Check that the caller has one of the roles in each of `ledgers`, or in any ledger if `ledgers` is empty.

        `ALL_LEDGERS` stands for every present and future ledger. Returns True if the check passes. Otherwise raises
        `CallFailed`, or returns False if the policy is not enforced.
        """
        grants = self._held_by(name)
        has_no_role = not any(role in grants for role in one_of)
        denied_ledgers = (
            candidate for candidate in ledgers if not any(_covers(grants, role, candidate) for role in one_of)
        )
        ledger = next(denied_ledgers, UNNAMED if has_no_role else None)
        if ledger is None:
            return True
        fault = self._noted(name, one_of[0], ledger)
        if fault is not None:
            raise CallFailed(fault)
        return False

    def ledgers_of(self, name: str, one_of: tuple[Role, ...]) -> frozenset[int]:
        """Return the ledgers in which the caller has one of the roles."""
        return _NOWHERE.union(*(self._held_by(name).get(role, _NOWHERE) for role in one_of))

    def posts_freely(self, name: str) -> bool:
        """Return whether the caller may post any transfer, so that its batches need no inspection."""
        if self.policy is Policy.OFF:
            return True
        grants = self._held_by(name)
        return _covers(grants, Role.POST, ALL_LEDGERS) and _covers(grants, Role.FORCE, ALL_LEDGERS)

    def denied_transfers(self, name: str, words: Words) -> list[Fault]:
        """Return a fault for each transfer that the caller may not post, and for the transfers linked to it.

        `transfers` has shape (n, 16). Raises `CallFailed` instead if every transfer is denied.
        """
        if self.posts_freely(name):
            return []
        grants = self._held_by(name)
        if len(words) <= FEW and _may_post(grants, words):
            return []
        ledgers = words[:, _LEDGER_WORD] & _LOW_HALF
        denied_by_role = {Role.POST: _outside(grants, Role.POST, ledgers)}
        forced = (words[:, _META_WORD] & np.uint64(_FORCE)) != 0
        if forced.any():
            denied_by_role[Role.FORCE] = forced & _outside(grants, Role.FORCE, ledgers)
        faults: dict[int, Fault] = {}
        for role, rows in denied_by_role.items():
            if not rows.any():
                continue
            fault = self._noted(name, role, int(ledgers[rows.argmax()]))
            if fault is not None:
                # Imported here because the module loads the compiled kernels, which a read-only process does not need.
                from engine.rpc.checks import spread_over_chains  # noqa: PLC0415

                items = np.flatnonzero(spread_over_chains(words, rows)).tolist()
                faults = {item: at_item(fault, item) for item in items} | faults
        if len(faults) == len(words):
            raise CallFailed(faults[0]._replace(item=None))
        return [faults[item] for item in sorted(faults)]

    # -- internals

    def _held_by(self, name: str) -> Mapping[Role, frozenset[int]]:
        """Return the ledgers in which the caller has each of its roles."""
        roles = self._roles()
        if roles is not self._read:
            grants: dict[str, dict[Role, frozenset[int]]] = {}
            for grant in () if roles is None else roles.grants:
                caller_grants = grants.setdefault(grant.name, {})
                caller_grants[grant.role] = caller_grants.get(grant.role, frozenset()) | {grant.ledger}
            self._held, self._read = grants, roles
        return self._held.get(name, _NO_RIGHTS)

    def _noted(self, name: str, role: Role, ledger: int) -> Fault | None:
        """Count and log a missing role. Return the fault for the call, or None if the policy is not enforced."""
        policy = self.policy
        self.denied[role, policy] += 1
        short_name = name.removeprefix(self._own)
        scope = " for all ledgers" if role in self._held_by(name) else ""
        ledger_option = ""
        if ledger == UNNAMED:
            ledger_option = " --ledger LEDGER"
        elif ledger != ALL_LEDGERS:
            scope, ledger_option = f" in ledger {ledger}", f" --ledger {ledger}"
        problem = f"{short_name} lacks the role {role}{scope}"
        grant_command = f"posting-engine roles grant {shlex.quote(short_name)} {role}{ledger_option}"
        now_s = time.monotonic()
        if now_s - self._warned.get((name, role), -WARN_AGAIN_S) >= WARN_AGAIN_S:
            if len(self._warned) >= WARNED_MAX:
                self._warned.clear()
            self._warned[name, role] = now_s
            LOG.warning("%s %s", problem, "and was denied" if policy is Policy.ENFORCED else "and would be denied")
        if policy is not Policy.ENFORCED:
            return None
        return Fault(
            PERMISSION_DENIED, Reason.ROLE_MISSING, f"{problem}: an administrator can grant it with `{grant_command}`"
        )


def _covers(held: Mapping[Role, frozenset[int]], role: Role, ledger: int) -> bool:
    ledgers = held.get(role, _NOWHERE)
    return ALL_LEDGERS in ledgers or ledger in ledgers


def _may_post(held: Mapping[Role, frozenset[int]], words: Words) -> bool:
    """Return whether the grants allow every transfer of a small batch."""
    post_ledgers, force_ledgers = held.get(Role.POST, _NOWHERE), held.get(Role.FORCE, _NOWHERE)
    for ledger_word, meta in words[:, _LEDGER_WORD:].tolist():
        ledger = ledger_word & 0xFFFFFFFF
        if ledger not in post_ledgers and ALL_LEDGERS not in post_ledgers:
            return False
        if meta & _FORCE and ledger not in force_ledgers and ALL_LEDGERS not in force_ledgers:
            return False
    return True


def _outside(held: Mapping[Role, frozenset[int]], role: Role, ledgers: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
    """Return a mask, shape (n,), of the ledgers in which the role is not granted."""
    allowed = held.get(role, _NOWHERE)
    if ALL_LEDGERS in allowed:
        return np.zeros(len(ledgers), np.bool_)
    outside = np.ones(len(ledgers), np.bool_)
    for ledger in allowed:  # Usually one or two ledgers.
        outside &= ledgers != np.uint64(ledger)
    return outside


# The roles that each RPC requires, and in which ledgers. Nodes and routers share this table.
#
# Most requests name their ledgers. A read by id requires the role in the ledgers of the returned items. Transfers are
# checked where their batch is parsed (`AccessControl.denied_transfers`), so that no batch is parsed twice.

M = TypeVar("M", bound=Message)
Ledgers = Callable[[bytes], Iterable[int]]
"""A function that extracts the ledgers from a serialized message."""


class Need(NamedTuple):
    """The roles that an RPC requires, and how to find the ledgers in which the caller must have them."""

    one_of: tuple[Role, ...]
    """Any of these roles is sufficient. The error message for a denied caller names the first role."""
    in_request: Ledgers | None = None
    in_answer: Ledgers | None = None
    account_of: Callable[[bytes], bytes] | None = None
    """Builds a GetAccounts request for the account whose ledger is checked, if neither message names a ledger."""
    part_of: Callable[[bytes, Collection[int]], bytes] | None = None
    """Filters a response about all ledgers down to the ledgers in which the caller has the role."""


def everywhere(_: bytes) -> Iterable[int]:
    """Return `ALL_LEDGERS` for any request, for RPCs that require the role in every ledger."""
    return (ALL_LEDGERS,)


def _read(kind: type[M], data: bytes) -> M:
    """Parse a message. A malformed message is returned as empty, because the RPC's handler rejects it later."""
    try:
        return kind.FromString(data)
    except DecodeError:
        return kind()


def _of(kind: type[Message], items: str) -> Ledgers:
    return lambda data: {item.ledger for item in getattr(_read(kind, data), items)}


def _of_accounts(answer: bytes) -> Iterator[int]:
    parsed = _read(posting.GetAccountsResponse, answer)
    return (result.state.account.ledger for result in parsed.accounts if result.HasField("state"))


def _of_transfers(answer: bytes) -> Iterator[int]:
    parsed = _read(posting.GetTransfersResponse, answer)
    return (
        stored.transfer.ledger
        for result in parsed.transfers
        for stored in ([result.stored] if result.HasField("stored") else []) + list(result.duplicates)
    )


def _of_found_accounts(answer: bytes) -> Iterator[int]:
    parsed = _read(ListAccountsResponse, answer)
    return (result.state.account.ledger for result in parsed.accounts if result.HasField("state"))


def _of_found_transfers(answer: bytes) -> Iterator[int]:
    return (stored.transfer.ledger for stored in _read(ListTransfersResponse, answer).transfers)


def _of_history(answer: bytes) -> Iterable[int]:
    return (_read(GetTransferHistoryResponse, answer).transfer.transfer.ledger,)


def _of_events(request: bytes) -> Iterable[int]:
    return _read(SubscribeRequest, request).ledgers or (ALL_LEDGERS,)


def _of_subscription(request: bytes) -> Iterable[int]:
    """Return the ledgers of a KeepPlace request.

    Deleting a subscription requires all ledgers, because the subscription may cover ledgers that the request omits.
    """
    parsed = _read(KeepPlaceRequest, request)
    is_deletion = parsed.action == SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
    return (ALL_LEDGERS,) if is_deletion else parsed.ledgers or (ALL_LEDGERS,)


def _account_of(kind: Any) -> Callable[[bytes], bytes]:
    def ask(data: bytes) -> bytes:
        request = _read(kind, data)
        lookup = posting.GetAccountsRequest(ids=[request.account])
        if "consistency" in kind.DESCRIPTOR.fields_by_name:  # A stale read must not wait for a majority.
            lookup.consistency.CopyFrom(request.consistency)
        return lookup.SerializeToString()

    return ask


def ledger_of_account(answer: bytes) -> int:
    """Return the ledger of the only account in a GetAccounts response. Raises `CallFailed` if the lookup failed."""
    (result,) = _read(posting.GetAccountsResponse, answer).accounts
    if (fault := fault_of(result.fault)) is not None:
        raise CallFailed(fault._replace(item=None))
    return result.state.account.ledger


def _part_of_audit(answer: bytes, ledgers: Collection[int]) -> bytes:
    parsed = _read(admin.AuditResponse, answer)
    for group in parsed.groups:
        for balances in (group.trial_balances, group.transit_balances):
            _keep(balances, [balance for balance in balances if balance.ledger in ledgers])
        _keep(group.reused_ids, [reused for reused in group.reused_ids if reused.own.transfer.ledger in ledgers])
    return parsed.SerializeToString()


def _part_of_open(answer: bytes, ledgers: Collection[int]) -> bytes:
    parsed = _read(admin.ListOpenResponse, answer)
    _keep(parsed.reservations, [reservation for reservation in parsed.reservations if reservation.ledger in ledgers])
    _keep(
        parsed.chains,
        [transaction for transaction in parsed.chains if all(leg.ledger in ledgers for leg in transaction.legs)],
    )
    return parsed.SerializeToString()


def _keep(items: Any, kept: list[Any]) -> None:
    if len(kept) < len(items):
        copies = [type(item).FromString(item.SerializeToString()) for item in kept]
        del items[:]
        items.extend(copies)


_ANY: Final = (Role.READ, *(role for role in Role if role is not Role.READ))
_OPERATE: Final = Need((Role.OPERATE,), everywhere)
_POSTING: Final = "/postingengine.v1.PostingService/"
_ADMIN: Final = "/postingengine.v1.AdminService/"

NEEDS: Final[dict[str, Need]] = {
    _POSTING + "CreateAccounts": Need((Role.ACCOUNTS,), _of(posting.CreateAccountsRequest, "accounts")),
    _POSTING + "UpdateAccounts": Need((Role.ACCOUNTS,), _of(posting.UpdateAccountsRequest, "updates")),
    _POSTING + "PostTransfers": Need((Role.POST,)),
    _POSTING + "StreamTransfers": Need((Role.POST,)),
    _POSTING + "GetAccounts": Need((Role.READ,), in_answer=_of_accounts),
    _POSTING + "GetTransfers": Need((Role.READ,), in_answer=_of_transfers),
    _POSTING + "GetTransferHistory": Need((Role.READ,), in_answer=_of_history),
    _POSTING + "ListEntries": Need((Role.READ,), account_of=_account_of(posting.ListEntriesRequest)),
    _POSTING + "GetBalanceAt": Need((Role.READ,), account_of=_account_of(posting.GetBalanceAtRequest)),
    _POSTING + "ListTransfers": Need((Role.READ,), in_answer=_of_found_transfers),
    _POSTING + "ListAccounts": Need((Role.READ,), in_answer=_of_found_accounts),
    _POSTING + "ListLedgers": Need(_ANY),
    _POSTING + "MakeIds": Need(_ANY),
    _POSTING + "Subscribe": Need((Role.READ,), _of_events),
    _POSTING + "KeepPlace": Need((Role.READ,), _of_subscription),
    _ADMIN + "DescribeCluster": Need(_ANY),
    _ADMIN + "ListOpen": Need((Role.AUDIT, Role.OPERATE), part_of=_part_of_open),
    _ADMIN + "Audit": Need((Role.AUDIT,), part_of=_part_of_audit),
    _ADMIN + "ReadDays": Need(_ANY),
    _ADMIN + "CloseDay": _OPERATE,
    _ADMIN + "ReportDay": Need((Role.AUDIT,), everywhere),
    _ADMIN + "SumEntries": Need((Role.AUDIT,), lambda data: (_read(SumEntriesRequest, data).ledger,)),
    _ADMIN + "ChangeCalendar": _OPERATE,
    _ADMIN + "ReadSettings": Need((Role.AUDIT, Role.OPERATE, Role.ADMIN), everywhere),
    _ADMIN + "ReportHeat": Need((Role.OPERATE, Role.AUDIT), everywhere),
    _ADMIN + "SplitAccount": Need((Role.OPERATE,), account_of=_account_of(admin.SplitAccountRequest)),
    _ADMIN + "MergeAccount": Need((Role.OPERATE,), account_of=_account_of(admin.MergeAccountRequest)),
    _ADMIN + "TransferLeadership": _OPERATE,
    _ADMIN + "ChangeReplicas": _OPERATE,
    _ADMIN + "AddLedger": _OPERATE,
    _ADMIN + "RenameLedger": Need((Role.OPERATE,), lambda data: (_read(admin.RenameLedgerRequest, data).ledger,)),
    _ADMIN + "MarkTime": Need((Role.AUDIT,), everywhere),
    _ADMIN + "ReadJournal": Need((Role.AUDIT,), everywhere),
    _ADMIN + "NoteBackup": Need((Role.AUDIT,), everywhere),
    _ADMIN + "ChangeRoles": Need((Role.ADMIN,), everywhere),
}
"""The role requirement of each RPC, by method path. Only nodes and routers may call an RPC that is not listed."""
