"""Whether callers may do what they ask, by the roles that the log has. What they lack is said in one sentence, counted,
and logged now and then.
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
"""What the same caller lacks is not logged more often."""
WARNED_MAX: Final = 1000
"""Callers and roles that are remembered for that."""
FEW: Final = 8
"""Up to so many transfers, Python's numbers are quicker than NumPy's arrays."""

UNNAMED: Final = -1
"""A ledger that no request names, as it is found out by what is read."""
_LEDGER_WORD: Final = 14
_META_WORD: Final = 15
_LOW_HALF: Final = np.uint64(0xFFFFFFFF)
_FORCE: Final = int(Flag.FORCE | Flag.LIMIT_EXEMPT) << 24
"""The flags that skip limits, and so need the role force."""
_NOWHERE: Final[frozenset[int]] = frozenset()
_NO_RIGHTS: Final[Mapping[Role, frozenset[int]]] = {}
_UNHEARD: Final = unavailable(
    Reason.NOT_READY, "this router has not heard yet what its callers may do, as no node answers; try again shortly"
)


class Access:
    """The roles of one server's callers."""

    def __init__(
        self, cluster_id: str, roles: Callable[[], Roles | None], heard: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """roles: what holds now, None while that is not known; heard: returns once it may be."""
        self._own = f"spiffe://{cluster_id}/"
        self._roles, self._heard = roles, heard
        self._read: Roles | None = None
        self._held: dict[str, dict[Role, frozenset[int]]] = {}
        self._warned: dict[tuple[str, Role], float] = {}
        self.denied: Counter[tuple[Role, Policy]] = Counter()
        """Calls and transfers that were denied, or would have been, by the role that was missing."""

    @property
    def is_known(self) -> bool:
        """Whether anybody can tell what callers may do."""
        return self._roles() is not None

    async def hear(self) -> None:
        """Return once the roles are known; raises `CallFailed` if that lasts."""
        if self._heard is not None:
            await self._heard()
        if not self.is_known:
            raise CallFailed(_UNHEARD)

    @property
    def policy(self) -> Policy:
        """What becomes of those who lack a role."""
        roles = self._roles()
        return Policy.OFF if roles is None else roles.policy

    def is_free(self, name: str, one_of: tuple[Role, ...]) -> bool:
        """Whether a caller has one of these roles in every ledger, or needs none."""
        if self.policy is Policy.OFF:
            return True
        held = self._held_by(name)
        return any(ALL_LEDGERS in held.get(role, _NOWHERE) for role in one_of)

    def require(self, name: str, one_of: tuple[Role, ...], ledgers: Iterable[int] = ()) -> bool:
        """Raise `CallFailed` unless a caller has one of these roles in each of the ledgers, or without any in some.

        `ALL_LEDGERS` among them stands for every ledger there may ever be. Return False instead where the policy is
        only tried.
        """
        held = self._held_by(name)
        lacks_all = not any(role in held for role in one_of)
        lacking = (one for one in ledgers if not any(_covers(held, role, one) for role in one_of))
        ledger = next(lacking, UNNAMED if lacks_all else None)
        if ledger is None:
            return True
        fault = self._noted(name, one_of[0], ledger)
        if fault is not None:
            raise CallFailed(fault)
        return False

    def ledgers_of(self, name: str, one_of: tuple[Role, ...]) -> frozenset[int]:
        """Return the ledgers in which a caller has one of these roles."""
        return _NOWHERE.union(*(self._held_by(name).get(role, _NOWHERE) for role in one_of))

    def posts_freely(self, name: str) -> bool:
        """Whether a caller may post whatever there is, so that nobody need look at it."""
        if self.policy is Policy.OFF:
            return True
        held = self._held_by(name)
        return _covers(held, Role.POST, ALL_LEDGERS) and _covers(held, Role.FORCE, ALL_LEDGERS)

    def denied_transfers(self, name: str, words: Words) -> list[Fault]:
        """Return a fault for each transfer, rows of shape (n, 16), that a caller may not post, and its chain.

        Raises `CallFailed` instead where it may post none of them.
        """
        if self.posts_freely(name):
            return []
        held = self._held_by(name)
        if len(words) <= FEW and _may_post(held, words):
            return []
        ledgers = words[:, _LEDGER_WORD] & _LOW_HALF
        lacking = {Role.POST: _outside(held, Role.POST, ledgers)}
        forced = (words[:, _META_WORD] & np.uint64(_FORCE)) != 0
        if forced.any():
            lacking[Role.FORCE] = forced & _outside(held, Role.FORCE, ledgers)
        faults: dict[int, Fault] = {}
        for role, rows in lacking.items():
            if not rows.any():
                continue
            fault = self._noted(name, role, int(ledgers[rows.argmax()]))
            if fault is not None:
                # Imported here: with it come the compiled kernels, and who only reads needs none.
                from engine.rpc.checks import spread_over_chains  # noqa: PLC0415

                items = np.flatnonzero(spread_over_chains(words, rows)).tolist()
                faults = {item: at_item(fault, item) for item in items} | faults
        if len(faults) == len(words):
            raise CallFailed(faults[0]._replace(item=None))
        return [faults[item] for item in sorted(faults)]

    # -- within

    def _held_by(self, name: str) -> Mapping[Role, frozenset[int]]:
        """Return in which ledgers a caller has each of its roles."""
        roles = self._roles()
        if roles is not self._read:
            held: dict[str, dict[Role, frozenset[int]]] = {}
            for one in () if roles is None else roles.grants:
                own = held.setdefault(one.name, {})
                own[one.role] = own.get(one.role, frozenset()) | {one.ledger}
            self._held, self._read = held, roles
        return self._held.get(name, _NO_RIGHTS)

    def _noted(self, name: str, role: Role, ledger: int) -> Fault | None:
        """Count and log what a caller lacks, and return the fault of its call; None where the policy is only tried."""
        policy = self.policy
        self.denied[role, policy] += 1
        whose = name.removeprefix(self._own)
        where = " for all ledgers" if role in self._held_by(name) else ""
        narrow = ""
        if ledger == UNNAMED:
            narrow = " --ledger LEDGER"
        elif ledger != ALL_LEDGERS:
            where, narrow = f" in ledger {ledger}", f" --ledger {ledger}"
        words = f"{whose} lacks the role {role}{where}"
        remedy = f"posting-engine roles grant {shlex.quote(whose)} {role}{narrow}"
        now_s = time.monotonic()
        if now_s - self._warned.get((name, role), -WARN_AGAIN_S) >= WARN_AGAIN_S:
            if len(self._warned) >= WARNED_MAX:
                self._warned.clear()
            self._warned[name, role] = now_s
            LOG.warning("%s %s", words, "and was denied" if policy is Policy.ENFORCED else "and would be denied")
        if policy is not Policy.ENFORCED:
            return None
        return Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, f"{words}: an administrator grants it by `{remedy}`")


def _covers(held: Mapping[Role, frozenset[int]], role: Role, ledger: int) -> bool:
    ledgers = held.get(role, _NOWHERE)
    return ALL_LEDGERS in ledgers or ledger in ledgers


def _may_post(held: Mapping[Role, frozenset[int]], words: Words) -> bool:
    """Whether a caller may post a few transfers, all of them."""
    posts, forces = held.get(Role.POST, _NOWHERE), held.get(Role.FORCE, _NOWHERE)
    for ledger_word, meta in words[:, _LEDGER_WORD:].tolist():
        ledger = ledger_word & 0xFFFFFFFF
        if ledger not in posts and ALL_LEDGERS not in posts:
            return False
        if meta & _FORCE and ledger not in forces and ALL_LEDGERS not in forces:
            return False
    return True


def _outside(held: Mapping[Role, frozenset[int]], role: Role, ledgers: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
    """Return which of some ledgers, shape (n,), a role is not held in."""
    allowed = held.get(role, _NOWHERE)
    if ALL_LEDGERS in allowed:
        return np.zeros(len(ledgers), np.bool_)
    outside = np.ones(len(ledgers), np.bool_)
    for ledger in allowed:  # one or two, mostly
        outside &= ledgers != np.uint64(ledger)
    return outside


# Which role each call needs, and in which ledgers: one table for nodes and routers.
#
# Most requests name the ledger. Who reads by ids has to hold the role in the ledgers of what is found. Transfers are
# looked at where their batch is read, so that no batch is read twice (`Access.denied_transfers`).

M = TypeVar("M", bound=Message)
Ledgers = Callable[[bytes], Iterable[int]]
"""The ledgers that a message is about."""


class Need(NamedTuple):
    """What a caller has to hold."""

    one_of: tuple[Role, ...]
    """Any of them will do; the first is named to who has none."""
    in_request: Ledgers | None = None
    in_answer: Ledgers | None = None
    account_of: Callable[[bytes], bytes] | None = None
    """Returns a request for the account whose ledger counts, where neither the request nor the answer names one."""
    part_of: Callable[[bytes, Collection[int]], bytes] | None = None
    """Of an answer about all ledgers, what is about some: to who has the role there."""


def everywhere(_: bytes) -> Iterable[int]:
    """Return what stands for every ledger."""
    return (ALL_LEDGERS,)


def _read(kind: type[M], data: bytes) -> M:
    """Read a message; what cannot be read is empty here, and refused by who serves it."""
    try:
        return kind.FromString(data)
    except DecodeError:
        return kind()


def _of(kind: type[Message], items: str) -> Ledgers:
    return lambda data: {one.ledger for one in getattr(_read(kind, data), items)}


def _of_accounts(answer: bytes) -> Iterator[int]:
    found = _read(posting.GetAccountsResponse, answer)
    return (one.state.account.ledger for one in found.accounts if one.HasField("state"))


def _of_transfers(answer: bytes) -> Iterator[int]:
    found = _read(posting.GetTransfersResponse, answer)
    return (
        stored.transfer.ledger
        for one in found.transfers
        for stored in ([one.stored] if one.HasField("stored") else []) + list(one.duplicates)
    )


def _of_found_accounts(answer: bytes) -> Iterator[int]:
    found = _read(ListAccountsResponse, answer)
    return (one.state.account.ledger for one in found.accounts if one.HasField("state"))


def _of_found_transfers(answer: bytes) -> Iterator[int]:
    return (one.transfer.ledger for one in _read(ListTransfersResponse, answer).transfers)


def _of_history(answer: bytes) -> Iterable[int]:
    return (_read(GetTransferHistoryResponse, answer).transfer.transfer.ledger,)


def _of_events(request: bytes) -> Iterable[int]:
    return _read(SubscribeRequest, request).ledgers or (ALL_LEDGERS,)


def _of_subscription(request: bytes) -> Iterable[int]:
    """Whose subscription is forgotten may follow other ledgers than are named."""
    asked = _read(KeepPlaceRequest, request)
    is_forgotten = asked.action == SubscriptionAction.SUBSCRIPTION_ACTION_FORGET
    return (ALL_LEDGERS,) if is_forgotten else asked.ledgers or (ALL_LEDGERS,)


def _account_of(kind: Any) -> Callable[[bytes], bytes]:
    def ask(data: bytes) -> bytes:
        request = _read(kind, data)
        asked = posting.GetAccountsRequest(ids=[request.account])
        if "consistency" in kind.DESCRIPTOR.fields_by_name:  # a stale read must not wait for a majority
            asked.consistency.CopyFrom(request.consistency)
        return asked.SerializeToString()

    return ask


def ledger_of_account(answer: bytes) -> int:
    """Return the ledger of the one account that was read; raises `CallFailed` if that was not found."""
    (found,) = _read(posting.GetAccountsResponse, answer).accounts
    if (fault := fault_of(found.fault)) is not None:
        raise CallFailed(fault._replace(item=None))
    return found.state.account.ledger


def _part_of_audit(answer: bytes, ledgers: Collection[int]) -> bytes:
    found = _read(admin.AuditResponse, answer)
    for group in found.groups:
        for balances in (group.trial_balances, group.transit_balances):
            _keep(balances, [one for one in balances if one.ledger in ledgers])
        _keep(group.reused_ids, [one for one in group.reused_ids if one.own.transfer.ledger in ledgers])
    return found.SerializeToString()


def _part_of_open(answer: bytes, ledgers: Collection[int]) -> bytes:
    found = _read(admin.ListOpenResponse, answer)
    _keep(found.reservations, [one for one in found.reservations if one.ledger in ledgers])
    _keep(found.chains, [one for one in found.chains if all(leg.ledger in ledgers for leg in one.legs)])
    return found.SerializeToString()


def _keep(items: Any, kept: list[Any]) -> None:
    if len(kept) < len(items):
        copies = [type(one).FromString(one.SerializeToString()) for one in kept]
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
"""By the path of the call. What is not here is for nodes and routers alone."""
