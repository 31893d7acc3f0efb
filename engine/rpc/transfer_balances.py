"""Reads the balances of a transfer's accounts right after the transfer, for `with_balances` and GetTransferBalances.

The balances are not stored with the outcome. They are the running balances of the accounts' statements, which every
group can compute from its journal:

1. A transfer that moved money has an entry in both statements, and that entry holds the balance.
2. Any other transfer, such as a reservation, gets the balances at its booking time.

Both are past balances (GetBalanceAt). Only a split account, or a group of an earlier release, needs the statement
itself.

A balance is read only after no more transfers can be booked up to its time, and a router adds up the buckets of a
split account. The values therefore never change, and do not depend on the number of groups.

A failure affects only the balances of the transfers concerned. It never hides an outcome.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final, NamedTuple

from engine.core.outcomes import took_effect
from engine.rpc.batch import BALANCES_TRANSFERS_MAX
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Logged,
    Reason,
    deadline_passed,
    fault_from_status,
    fault_to_status,
    invalid,
    unavailable,
)
from engine.rpc.internal_reads import ReadRpc, read_when_admitted
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.transfer_pb2 import Transfer, TransferBalances, TransferKind
from postingengine.v1.types_pb2 import Int128, Uint128

LOG: Final = logging.getLogger(__name__)

CheckLedger = Callable[[int], Fault | None]
"""A function that returns the reason why the caller may not read a ledger, or None if it may."""

CONCURRENT_READS: Final = 64
"""The number of balances that one call reads at a time. They share batches."""
ENTRIES_PER_TRANSFER: Final = 4
"""Statement entries read per wanted transfer, because other callers' transfers may be booked in between."""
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
    "the transfer has its outcome, but its balances are not available yet; retry, and check that the replicas' clocks "
    "are synchronized",
)


class _Booking(NamedTuple):
    """A transfer that took effect, as a point in the statements of its accounts."""

    timestamp: int
    transfer_id: bytes
    has_entry: bool


_ReadBookings = Callable[[bytes, Sequence[_Booking]], Awaitable[None]]


class _BalanceReader:
    """Collects the transfers of one call, and then reads their balances."""

    def __init__(self, read: ReadRpc, check_ledger: CheckLedger, deadline_s: float) -> None:
        self._read, self._check_ledger, self._deadline_s = read, check_ledger, deadline_s
        self._denials: dict[int, Fault | None] = {}
        self._wanted = list[tuple[Transfer, _Booking, TransferBalances]]()
        self._bookings_by_account = defaultdict[bytes, set[_Booking]](set)
        self._balances: dict[tuple[bytes, _Booking], Int128] = {}
        self._needs_statement = set[bytes]()
        self._faults: dict[bytes, Fault] = {}

    def add(self, transfer: Transfer, outcome: int, timestamp: int, moved: Uint128, output: TransferBalances) -> None:
        """Request the balances after a transfer, which `fill_in` writes to `output`."""
        output.SetInParent()
        if transfer.ledger not in self._denials:
            self._denials[transfer.ledger] = self._check_ledger(transfer.ledger)
        if fault := self._denials[transfer.ledger] or (None if outcome else _UNDECIDED):
            set_fault(output, fault)
        elif took_effect(outcome):
            booking = _Booking(timestamp, transfer.id, has_entries(transfer, moved))
            self._wanted.append((transfer, booking, output))
            self._bookings_by_account[transfer.debit_account].add(booking)
            self._bookings_by_account[transfer.credit_account].add(booking)

    async def fill_in(self) -> None:
        """Give each requested transfer both balances or a fault, by the deadline."""
        await self._read_all(
            self._read_point,
            [
                (account, [booking])
                for account, bookings in self._bookings_by_account.items()
                for booking in sorted(bookings)
            ],
        )
        unread = {
            account: sorted(booking for booking in bookings if (account, booking) not in self._balances)
            for account, bookings in self._bookings_by_account.items()
            if account in self._needs_statement
        }
        await self._read_all(self._read_statement, list(unread.items()))
        for transfer, booking, output in self._wanted:
            sides = transfer.debit_account, transfer.credit_account
            if missing := [account for account in sides if (account, booking) not in self._balances]:
                set_fault(output, self._faults.get(missing[0], _LATE))
            else:
                output.debit_balance.CopyFrom(self._balances[sides[0], booking])
                output.credit_balance.CopyFrom(self._balances[sides[1], booking])

    async def _read_all(self, read: _ReadBookings, work: list[tuple[bytes, list[_Booking]]]) -> None:
        remaining_work = iter(work)
        await asyncio.gather(*(self._read_in_turn(read, remaining_work) for _ in work[:CONCURRENT_READS]))

    async def _read_in_turn(self, read: _ReadBookings, work: Iterator[tuple[bytes, list[_Booking]]]) -> None:
        for account, bookings in work:
            if account in self._faults:
                continue
            try:
                async with asyncio.timeout_at(self._deadline_s):
                    await read(account, bookings)
            except TimeoutError:
                return
            except CallFailed as error:
                self._faults[account] = error.fault
            except Exception:  # The caller must still get its outcomes.
                LOG.exception(
                    "the balances after a transfer could not be read, which does not affect the transfer's outcome: "
                    "report this as a bug"
                )
                self._faults[account] = _BUG

    async def _read_point(self, account: bytes, bookings: Sequence[_Booking]) -> None:
        (booking,) = bookings
        if booking.has_entry and account in self._needs_statement:
            return
        after_transfer = booking.transfer_id if booking.has_entry else b""
        request = api.GetBalanceAtRequest(account=account, time=booking.timestamp, after_transfer=after_transfer)
        response = await read_when_admitted(
            self._read, "GetBalanceAt", request, api.GetBalanceAtResponse, self._deadline_s
        )
        if response.has_entry == booking.has_entry:
            self._balances[account, booking] = response.balance.balance
        else:
            self._needs_statement.add(account)

    async def _read_statement(self, account: bytes, bookings: Sequence[_Booking]) -> None:
        for index, booking in enumerate(bookings):
            if (account, booking) not in self._balances:
                await self._read_entries(account, bookings[index:])

    async def _read_entries(self, account: bytes, bookings: Sequence[_Booking]) -> None:
        """Read the statement until it shows the first of `bookings`, and keep the later balances on the same page."""
        request = api.ListEntriesRequest(
            account=account,
            from_time=bookings[0].timestamp,
            to_time=bookings[-1].timestamp + 1,
            page_size=ENTRIES_PER_TRANSFER * len(bookings),
        )
        while True:
            page = await read_when_admitted(
                self._read, "ListEntries", request, api.ListEntriesResponse, self._deadline_s
            )
            for entry in page.entries:
                self._balances[account, _Booking(entry.timestamp, entry.transfer_id, True)] = entry.running_balance
            if (account, bookings[0]) in self._balances:
                return
            if not page.next_page_token:
                raise CallFailed(_ENTRY_MISSING)
            request.page_token = page.next_page_token


def has_entries(transfer: Transfer, moved: Uint128) -> bool:
    """Return whether a transfer that took effect appears in its accounts' statements."""
    return transfer.kind in _ENTRY_KINDS and bool(moved.low or moved.high)


def set_fault(output: TransferBalances, fault: Fault) -> None:
    """Record why a transfer's balances could not be read."""
    output.fault.CopyFrom(fault_to_status(fault._replace(item=None, logged=Logged.NO)))


async def add_balances(
    request: bytes, response: bytes, read: ReadRpc, check_ledger: CheckLedger, deadline_s: float
) -> bytes:
    """Add the balances to the serialized response of a typed PostTransfers request. It raises no `CallFailed`."""
    transfers, message = (
        api.PostTransfersRequest.FromString(request).transfers,
        api.PostTransfersResponse.FromString(response),
    )
    reader = _BalanceReader(read, check_ledger, deadline_s)
    for transfer, result in zip(transfers, message.results, strict=True):
        if result.HasField("moved"):
            reader.add(transfer, result.outcome, result.timestamp, result.moved, result.balances)
        elif result.outcome:
            set_fault(result.balances, _AMOUNT_UNKNOWN)
    await reader.fill_in()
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


async def get_transfer_balances(
    lookups: Sequence[api.TransferAnswer], read: ReadRpc, check_ledger: CheckLedger, deadline_s: float
) -> api.GetTransferBalancesResponse:
    """Return the balances after the transfers that were looked up.

    Raises `CallFailed` if the caller may read none of them.
    """
    response, reader = api.GetTransferBalancesResponse(), _BalanceReader(read, check_ledger, deadline_s)
    for lookup in lookups:
        output = response.balances.add()
        if lookup.HasField("stored"):
            stored = lookup.stored
            reader.add(stored.transfer, stored.outcome, stored.timestamp, stored.moved, output)
        else:
            output.fault.CopyFrom(lookup.fault)
    faults = [fault_from_status(output.fault) for output in response.balances]
    if faults[0] is not None and all(fault and fault.reason == Reason.ROLE_MISSING for fault in faults):
        raise CallFailed(faults[0])
    await reader.fill_in()
    return response
