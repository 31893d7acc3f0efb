"""Serves GetTotals by running the Python client's `TotalsReader` on this server's own read handlers."""

import asyncio
from typing import Final

from google.protobuf.message import Message

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.rpc import faults
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.internal_reads import ReadRpc, Response, read_when_admitted
from postingengine.faults import Fault as ClientFault
from postingengine.reading import Reader, item_faults
from postingengine.statements import Basis
from postingengine.totals import ACCOUNTS_MAX, Totals, TotalsReader
from postingengine.v1 import totals_pb2, types_pb2
from postingengine.v1.finding_pb2 import ListAccountsRequest

CONCURRENT_TOTALS_MAX: Final = 4
"""The number of totals that are computed at a time, because each keeps its accounts in memory. Other calls wait."""
_TIME_MAX: Final = (1 << 63) - 1
_BASES: Final = {
    types_pb2.BASIS_UNSPECIFIED: Basis.BOOKED,
    types_pb2.BASIS_BOOKED: Basis.BOOKED,
    types_pb2.BASIS_VALUE: Basis.VALUE,
}
_LATE: Final = faults.deadline_passed(
    "the totals could not be read before the deadline; allow a longer deadline, or select fewer accounts"
)


class _ServerReader(Reader):
    """Gives `TotalsReader` the reads of this server. Failed reads raise `CallFailed`."""

    def __init__(self, read: ReadRpc) -> None:
        super().__init__(dict)
        self._read = read

    async def read(self, path: str, request: Message, kind: type[Response], deadline_s: float) -> Response:
        """Serve a read. An item that could not be read fails it, because the totals would be incomplete."""
        response = await read_when_admitted(self._read, path.rpartition("/")[2], request, kind, deadline_s)
        for status in item_faults(response):
            if status.code != faults.NOT_FOUND:
                raise CallFailed((faults.fault_from_status(status) or _LATE)._replace(item=None))
        return response


class TotalsHandler:
    """Serves GetTotals for a server whose reads cover the whole cluster. Use it only on the event loop."""

    def __init__(self, read: ReadRpc) -> None:
        self._reader, self._permits = _ServerReader(read), asyncio.Semaphore(CONCURRENT_TOTALS_MAX)

    async def get_totals(self, request: totals_pb2.GetTotalsRequest, deadline_s: float) -> totals_pb2.GetTotalsResponse:
        """Return the totals by a deadline in event loop time. Raises `CallFailed`."""
        if request.basis not in _BASES:
            message = f"basis {request.basis} is unknown: use booking time or value date"
            raise CallFailed(faults.invalid(Reason.VALUE_OUT_OF_RANGE, message, field="basis"))
        until_ns = min(request.time or _TIME_MAX, _TIME_MAX)
        if request.from_time > until_ns:
            message = "the period starts after it ends: choose an earlier start or a later end"
            raise CallFailed(faults.invalid(Reason.REQUEST_INVALID, message, field="from_time"))
        limit = BATCH_TRANSFERS_MAX if request.with_accounts else ACCOUNTS_MAX
        search = ListAccountsRequest(name=request.name, codes=request.codes, ledger=request.ledger, with_kept=True)
        search.visible_ledgers.extend(request.visible_ledgers)
        reader = TotalsReader(self._reader, search, min(request.accounts_max or limit, limit), lambda: deadline_s)
        try:
            async with asyncio.timeout_at(deadline_s), self._permits:
                totals = await reader.read(request.from_time, until_ns, _BASES[request.basis])
        except TimeoutError:
            raise CallFailed(_LATE) from None
        except ClientFault as fault:
            status = fault.told
            raise CallFailed(
                faults.Fault(faults.status_code_number(status.code), status.reason, status.message, field=status.field)
            ) from None
        return _build_response(totals, with_accounts=request.with_accounts)


def _build_response(totals: Totals, *, with_accounts: bool) -> totals_pb2.GetTotalsResponse:
    ledgers = [
        totals_pb2.LedgerTotal(
            ledger=types_pb2.Ledger(ledger=total.ledger.ledger, code=total.ledger.code, scale=total.ledger.scale),
            accounts=total.accounts,
            opening=str(total.opening),
            debits=str(total.debits),
            credits=str(total.credits),
            debit_balance=str(total.debit_balance),
            credit_balance=str(total.credit_balance),
            balance=str(total.balance),
        )
        for total in totals.ledgers.values()
    ]
    accounts = [
        totals_pb2.AccountTotal(
            id=bytes(account.id),
            name=account.name,
            ledger=account.ledger,
            code=account.code,
            opening=str(account.opening),
            debits=str(account.debits),
            credits=str(account.credits),
            balance=str(account.balance),
        )
        for account in (totals.accounts if with_accounts else ())
    ]
    return totals_pb2.GetTotalsResponse(time=totals.at, ledgers=ledgers, accounts=accounts)
