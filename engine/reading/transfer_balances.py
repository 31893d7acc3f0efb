"""Reads the balances of a transfer's accounts right after the transfer, for `with_balances` and GetTransferBalances.

The balances are not stored with the outcome. They are the running balances of the accounts' statements, which every
group can compute from its journal:

1. A transfer that moved money has an entry in both statements, and that entry holds the balance.
2. Any other transfer, such as a reservation, gets the balances at its booking time.

Both are past balances (GetBalanceAt). Only a split account needs the statement itself.

A group whose time is far from the coordinator's books the transfer at another time. Its entry is then found by id among
the newest entries of the statement. A transfer without an entry gets a fault, because its time there is unknown.

A balance is read only after no more transfers can be booked up to its time, and a router adds up the buckets of a
split account. The values therefore never change, and do not depend on the number of groups.

`Receipts` holds these rules. A batch first supplies the balances that it can read for many requests at once, and
`Receipts.read_missing` continues with the others.

A failure affects only the balances of the transfers concerned. It never hides an outcome.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final, TypeAlias

from engine.access.callers import denied_read, get_owner_scope
from engine.access.owner_rules import hide_balances
from engine.core.formats.words import LOW_64_BITS
from engine.core.outcomes import took_effect
from engine.core.roles import Role
from engine.messages.batch import BALANCES_TRANSFERS_MAX
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Logged,
    Reason,
    deadline_passed,
    fault_to_status,
    invalid,
    unavailable,
)
from engine.rpc.read_batches.internal_reads import ReadRpc, read_when_admitted
from engine.rpc.read_batches.queue import Read
from engine.rpc.wire.balances import NO_BALANCES, encode_transfer_balances
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer, TransferBalances, TransferKind, TransferResult
from postingengine.v1.types_pb2 import Int128

LOG: Final = logging.getLogger(__name__)

CheckLedger = Callable[[int], Fault | None]
"""A function that returns the reason why the caller may not read a ledger, or None if it may."""

CONCURRENT_READS: Final = 64
"""The number of balances that one call reads at a time. They share batches."""
ENTRIES_PER_TRANSFER: Final = 4
"""Statement entries read per wanted transfer, because other callers' transfers may be booked in between."""
SEARCHED_PAGE_SIZES: Final = (64, 1000, 8000, 8000)
"""The sizes of the statement pages, newest first, in which an entry with another booking time is searched."""
OWN_TIME_GAP_NS_MAX: Final = 60_000_000_000
"""How far a booking time may be from the time of a group that is apart, to count as a time of that group."""
_ENTRY_KINDS: Final = frozenset(
    {TransferKind.TRANSFER_KIND_POST, TransferKind.TRANSFER_KIND_COMMIT, TransferKind.TRANSFER_KIND_REVERSE}
)
_LATE: Final = deadline_passed("the balances could not be read before the deadline; request them again")
_UNDECIDED: Final = unavailable(Reason.NOT_READY, "the transfer has no outcome yet; request its balances again")
_AMOUNT_UNKNOWN: Final = unavailable(
    Reason.NOT_READY, "the transfer's group did not report the amount moved; call GetTransferBalances for the balances"
)
_BUG: Final = unavailable(
    Reason.NOT_READY, "the server has a bug and could not read the balances: see its log, and report the error"
)
_ENTRY_MISSING: Final = unavailable(
    Reason.MOMENT_UNKNOWN,
    "the transfer has its outcome, but its entry was not found at its booking time or among the newest entries; retry, "
    "or read the balance from the account's statement",
)
_TIME_UNKNOWN: Final = unavailable(
    Reason.MOMENT_UNKNOWN,
    "the transfer has its outcome, but it made no entry and the groups' times are apart, so its balances are unknown; "
    "read the accounts instead",
)


Point: TypeAlias = tuple[bytes, int, bytes]
"""An account, a booking time, and the id of the transfer after whose entry the balance is read, or b"" for no entry."""
TransferFields: TypeAlias = tuple[bytes, bytes, bytes, int, int]
"""A transfer's id, debit account, credit account, ledger and kind."""
_ReadPoints: TypeAlias = Callable[[ReadRpc, Sequence[Point], float], Awaitable[None]]


class Receipts:
    """The balances after the transfers of one request, while they are being read. Use it only on the event loop."""

    __slots__ = ("_check_ledger", "_denials", "_items", "_needs_statement", "balances", "faults")

    def __init__(self, check_ledger: CheckLedger) -> None:
        self._check_ledger = check_ledger
        self._denials: dict[int, Fault | None] = {}
        self._items: list[tuple[Point, Point] | bytes] = []
        """The debit and credit points of each transfer, or its serialized result if it has no balances."""
        self._needs_statement: set[bytes] = set()
        self.balances: dict[Point, Sequence[int] | None] = {}
        """The low and high word of each wanted balance, both unsigned, or None until it is read."""
        self.faults: dict[bytes, Fault] = {}
        """The reason why the remaining balances of an account cannot be read."""

    def add(self, fields: TransferFields, outcome: int, timestamp: int, *, has_moved: bool) -> None:
        """Add the request's next transfer."""
        transfer_id, debit, credit, ledger, kind = fields
        if ledger not in self._denials:
            self._denials[ledger] = self._check_ledger(ledger)
        if fault := self._denials[ledger] or (None if outcome else _UNDECIDED):
            self.add_fault(fault)
        elif took_effect(outcome):
            entry_id = transfer_id if has_moved and kind in _ENTRY_KINDS else b""
            points = (debit, timestamp, entry_id), (credit, timestamp, entry_id)
            self._items.append(points)
            self.balances[points[0]] = self.balances[points[1]] = None
        else:
            self._items.append(NO_BALANCES)

    def add_result(self, transfer: Transfer, result: StoredTransfer | TransferResult) -> None:
        """Do the work of `add` for protobuf messages."""
        fields = transfer.id, transfer.debit_account, transfer.credit_account, transfer.ledger, transfer.kind
        self.add(fields, result.outcome, result.timestamp, has_moved=bool(result.moved.low or result.moved.high))

    def add_fault(self, fault: Fault) -> None:
        """Add a transfer whose balances cannot be read."""
        self._items.append(_encode_fault(fault))

    def add_lookups(self, lookups: Sequence[api.TransferAnswer]) -> None:
        """Add the results of GetTransfers."""
        for lookup in lookups:
            if lookup.HasField("stored"):
                self.add_result(lookup.stored.transfer, lookup.stored)
            else:
                self._items.append(_encode_result(TransferBalances(fault=lookup.fault)))

    def accept(self, point: Point, balance: Sequence[int], *, has_entry: bool) -> None:
        """Take a past balance of a complete account, unless it does not stop at the point's entry."""
        if has_entry == bool(point[2]):
            self.balances[point] = balance
        else:
            self._needs_statement.add(point[0])

    def accept_response(self, point: Point, response: api.GetBalanceAtResponse) -> None:
        """Do the work of `accept` for the response to `build_point_request`."""
        read_at = response.read_at
        if read_at.is_unordered and not point[2] and abs(read_at.as_of - point[1]) > OWN_TIME_GAP_NS_MAX:
            self.faults[point[0]] = _TIME_UNKNOWN
        else:
            self.accept(point, _split_words(response.balance.balance), has_entry=response.has_entry)

    def finish(self, read: Read, read_rpc: ReadRpc) -> None:
        """Respond to a GetTransferBalances request. It leaves its batch if balances are missing."""
        if self.balances and None not in self.balances.values():
            read.finish(self.encode())
        else:
            read.continue_with(self.respond(read_rpc, read.deadline_s))

    async def respond(self, read: ReadRpc, deadline_s: float) -> bytes:
        """Complete the response to GetTransferBalances. Raises `CallFailed` if the caller may read no transfer."""
        denials = [fault for fault in self._denials.values() if fault and fault.reason == Reason.ROLE_MISSING]
        if denials and {*map(_encode_fault, denials)}.issuperset(self._items):
            raise CallFailed(denials[0]._replace(item=None, logged=Logged.NO))
        await self.read_missing(read, deadline_s)
        return self.encode()

    def encode(self) -> bytes:
        """Return a serialized GetTransferBalancesResponse, in which each transfer has both balances or neither."""
        results = []
        for item in self._items:
            if isinstance(item, bytes):
                results.append(item)
            elif (debit := self.balances[item[0]]) and (credit := self.balances[item[1]]):
                results.append(encode_transfer_balances(debit, credit))
            else:
                account, _, _ = item[1] if debit else item[0]
                results.append(_encode_fault(self.faults.get(account, _LATE)))
        return b"".join(results)

    async def read_missing(self, read: ReadRpc, deadline_s: float) -> None:
        """Read the missing balances through this server's other RPCs, until the deadline."""
        await self._read_all(self._read_point, [[point] for point in self._list_missing()], read, deadline_s)
        by_account = groupby(self._list_missing(), itemgetter(0))
        work = [[*points] for account, points in by_account if account in self._needs_statement]
        await self._read_all(self._read_statement, work, read, deadline_s)

    def _list_missing(self) -> list[Point]:
        return sorted(point for point, balance in self.balances.items() if balance is None)

    async def _read_all(self, step: _ReadPoints, work: list[list[Point]], read: ReadRpc, deadline_s: float) -> None:
        remaining = iter(work)
        await asyncio.gather(*(self._read_in_turn(step, remaining, read, deadline_s) for _ in work[:CONCURRENT_READS]))

    async def _read_in_turn(
        self, step: _ReadPoints, work: Iterator[list[Point]], read: ReadRpc, deadline_s: float
    ) -> None:
        for points in work:
            if (account := points[0][0]) in self.faults:
                continue
            try:
                async with asyncio.timeout_at(deadline_s):
                    await step(read, points, deadline_s)
            except TimeoutError:
                return
            except CallFailed as error:
                self.faults[account] = error.fault
            except Exception:  # The caller must still get its outcomes.
                LOG.exception(
                    "the balances after a transfer could not be read, which does not affect the transfer's outcome: "
                    "report this as a bug"
                )
                self.faults[account] = _BUG

    async def _read_point(self, read: ReadRpc, points: Sequence[Point], deadline_s: float) -> None:
        account, _, entry_id = point = points[0]
        if not (entry_id and account in self._needs_statement):
            request = build_point_request(point)
            response = await read_when_admitted(read, "GetBalanceAt", request, api.GetBalanceAtResponse, deadline_s)
            self.accept_response(point, response)

    async def _read_statement(self, read: ReadRpc, points: Sequence[Point], deadline_s: float) -> None:
        """Read one account's statement from each missing point on, and keep the later balances on the same pages."""
        account, last_ns, _ = points[-1]
        for index, point in enumerate(points):
            size = ENTRIES_PER_TRANSFER * (len(points) - index)
            request = api.ListEntriesRequest(account=account, from_time=point[1], to_time=last_ns + 1, page_size=size)
            while self.balances[point] is None:
                page = await read_when_admitted(read, "ListEntries", request, api.ListEntriesResponse, deadline_s)
                for entry in page.entries:
                    self.balances[account, entry.timestamp, entry.transfer_id] = _split_words(entry.running_balance)
                if self.balances[point] is None and not page.next_page_token:
                    await self._search_newest_entries(read, points[index:], deadline_s)
                request.page_token = page.next_page_token

    async def _search_newest_entries(self, read: ReadRpc, points: Sequence[Point], deadline_s: float) -> None:
        """Find one account's entries by id until the first point has its balance, or else raise `CallFailed`."""
        points_by_id = {point[2]: point for point in points if point[2] and self.balances[point] is None}
        request = api.ListEntriesRequest(account=points[0][0], newest_first=True)
        for size in SEARCHED_PAGE_SIZES:
            request.page_size = size
            page = await read_when_admitted(read, "ListEntries", request, api.ListEntriesResponse, deadline_s)
            for entry in page.entries:
                if point := points_by_id.pop(entry.transfer_id, None):
                    self.balances[point] = _split_words(entry.running_balance)
            if self.balances[points[0]] is not None:
                return
            if not page.next_page_token:
                break
            request.page_token = page.next_page_token
        raise CallFailed(_ENTRY_MISSING)


def build_point_request(point: Point) -> api.GetBalanceAtRequest:
    """Return the request for the balance at a point."""
    return api.GetBalanceAtRequest(account=point[0], time=point[1], after_transfer=point[2])


def _split_words(amount: Int128) -> tuple[int, int]:
    return amount.low, amount.high & LOW_64_BITS


def _encode_fault(fault: Fault) -> bytes:
    return _encode_result(TransferBalances(fault=fault_to_status(fault._replace(item=None, logged=Logged.NO))))


def _encode_result(result: TransferBalances) -> bytes:
    return api.GetTransferBalancesResponse(balances=[result]).SerializeToString()


async def add_visible_balances(
    request: bytes, response: bytes, read: ReadRpc, deadline_s: float, context: object
) -> bytes:
    """Add the balances that a caller may read to the response of a typed PostTransfers request, without failing."""
    if (scope := get_owner_scope(context, Role.READ, deadline_s)) is None:
        return await _add_balances(request, response, read, partial(denied_read, context), deadline_s)
    return await hide_balances(scope, request, await _add_balances(request, response, read, lambda _: None, deadline_s))


async def _add_balances(
    request: bytes, response: bytes, read: ReadRpc, check_ledger: CheckLedger, deadline_s: float
) -> bytes:
    transfers, message = (
        api.PostTransfersRequest.FromString(request).transfers,
        api.PostTransfersResponse.FromString(response),
    )
    receipts, outputs = Receipts(check_ledger), []
    for transfer, result in zip(transfers, message.results, strict=True):
        if result.HasField("moved"):
            receipts.add_result(transfer, result)
        elif result.outcome:
            receipts.add_fault(_AMOUNT_UNKNOWN)
        else:
            continue
        outputs.append(result.balances)
    await receipts.read_missing(read, deadline_s)
    results = api.GetTransferBalancesResponse.FromString(receipts.encode()).balances
    for output, balances in zip(outputs, results, strict=True):
        output.CopyFrom(balances)
    return message.SerializeToString()


def check_balances_request(request: api.GetTransferBalancesRequest) -> None:
    """Raise `CallFailed` unless the request has an allowed number of ids, and a group for each id or for none."""
    count = len(request.ids)
    if not count:
        raise CallFailed(invalid(Reason.BATCH_EMPTY, "ids is empty; send at least one transfer id", field="ids"))
    if count > BALANCES_TRANSFERS_MAX:
        message = f"ids has {count} items, more than {BALANCES_TRANSFERS_MAX}; split it into several requests"
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message, field="ids"))
    if len(request.groups) not in (0, count):
        message = f"groups has {len(request.groups)} items for {count} ids; send one group per id, or none"
        raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="groups"))


async def get_transfer_balances(lookups: Sequence[api.TransferAnswer], read: Read, read_rpc: ReadRpc) -> bytes:
    """Return the response to a GetTransferBalances request, given its transfers. Raises `CallFailed`."""
    receipts = Receipts(partial(denied_read, read.context))
    receipts.add_lookups(lookups)
    return await receipts.respond(read_rpc, read.deadline_s)
