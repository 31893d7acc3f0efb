"""Serves GetBalanceAt (`view_batches`): the balances at points in time, or right after transfers."""

from functools import partial
from typing import Final

from engine.core.bounds import ID_BYTES
from engine.core.formats.record_objects import NO_ID
from engine.messages.message_codec import ids_to_words
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.rpc.wire.balances import encode_past_balances
from engine.service.reading.finality import Attempt, FinalAccounts
from engine.service.reading.snapshot_reads import advance_log_time, find_changes_after, subtract_later_changes
from engine.service.reading.statements import StatementReader, parse_basis, require_account_id, require_found
from engine.service.reading.view_batches import HistoryQuery, ViewBatchReader, plan_jobs
from engine.service.replica import Replica
from engine.storage.views.queries.account_pages import DEPTH_MAX, FIRST_DEPTH_MAX
from engine.storage.views.queries.past_totals import BalancePoints, KnownTotals, PastTotals
from engine.storage.views.queries.query_types import (
    TIME_MAX,
    SideTotals,
    StatementBasis,
    ViewsProgress,
    encode_side_totals,
)
from engine.storage.views.views import Views
from postingengine.common.amounts import uint128
from postingengine.v1.posting_service_pb2 import GetBalanceAtRequest, GetBalanceAtResponse
from postingengine.v1.statement_pb2 import PostedBalance
from postingengine.v1.types_pb2 import Consistency

OLDER_POINTS_MAX: Final = 128
"""Maximum number of points before the views' tail that one batch computes, because each reads journal rows."""


class _BalanceQuery(HistoryQuery, kw_only=True):
    transfer_id: bytes
    with_reserved: bool
    snapshot_ns: int
    """The booking time after which a balance by value date excludes entries, or 0."""


class BalanceBatchReader(ViewBatchReader[GetBalanceAtRequest, _BalanceQuery]):
    """Reads past balances by booking time or by value date."""

    def __init__(self, replica: Replica, statements: StatementReader) -> None:
        super().__init__(replica, statements, GetBalanceAtRequest)

    def _parse(self, request: GetBalanceAtRequest, snapshot_ns: int) -> _BalanceQuery:
        account, transfer_id = require_account_id(request.account), request.after_transfer
        is_by_value = parse_basis(request.basis) is StatementBasis.VALUE
        if transfer_id and (is_by_value or len(transfer_id) != ID_BYTES):
            message = (
                f"after_transfer works only in a statement by booking time, and must be a transfer id of {ID_BYTES} "
                f"bytes; got {len(transfer_id)} bytes"
            )
            raise CallFailed(invalid(Reason.REQUEST_INVALID, message, field="after_transfer"))
        return _BalanceQuery(
            account,
            min(request.time, TIME_MAX - 1),
            is_by_value,
            is_slow=is_by_value or request.with_reserved or snapshot_ns not in (0, request.time),
            transfer_id=transfer_id or NO_ID,
            with_reserved=request.with_reserved and not is_by_value,
            snapshot_ns=snapshot_ns,
        )

    async def _read_slowly(self, query: _BalanceQuery, consistency: Consistency, deadline_s: float) -> bytes:
        await advance_log_time(self._replica, query.snapshot_ns, deadline_s)
        return await super()._read_slowly(query, consistency, deadline_s)

    async def _read(self, queries: list[_BalanceQuery], accounts: FinalAccounts, attempt: Attempt) -> dict[int, bytes]:
        points = BalancePoints(accounts.ids, accounts.times_ns, ids_to_words([query.transfer_id for query in queries]))
        progress, reserved = accounts.applied, None
        if attempt.is_slow:
            job = partial(_compute_slow_totals, queries[0], points, accounts)
            result, progress, reserved = await self._statements.run_on_thread(job, accounts, attempt)
        else:
            result = await compute_short_totals(self._statements, points, accounts.known)
        ending = GetBalanceAtResponse(read_at=self._statements.build_read_point(progress, attempt.consistency))
        if reserved is not None:
            debits, credits = map(uint128, reserved)
            ending.balance.CopyFrom(PostedBalance(debits_reserved=debits, credits_reserved=credits))
        balances, has_entry, responses = encode_past_balances(result.totals), result.has_entry.tolist(), {}
        is_split = accounts.mask_split().tolist()
        for item in result.is_computed.nonzero()[0].tolist():
            ending.is_split = is_split[item]
            ending.ledger, ending.has_entry = accounts.get_ledger(item), has_entry[item] and not is_split[item]
            responses[item] = balances[item] + ending.SerializeToString()
        if reserved is not None:  # Some protobuf libraries do not merge two occurrences of a message field.
            responses[0] = GetBalanceAtResponse.FromString(responses[0]).SerializeToString()
        if queries[0].is_by_value and 0 < queries[0].snapshot_ns <= accounts.applied.timestamp_ns:
            responses[0] = await self._rewind_to_snapshot(queries[0], responses[0], attempt.deadline_s)
        return responses

    async def _rewind_to_snapshot(self, query: _BalanceQuery, data: bytes, deadline_s: float) -> bytes:
        response = GetBalanceAtResponse.FromString(data)
        changes = await find_changes_after(self._replica, [query.account], query.snapshot_ns, deadline_s)
        subtract_later_changes(changes[query.account], query.until_ns, response.balance, response.read_at)
        response.read_at.as_of = query.snapshot_ns
        return response.SerializeToString()


def _compute_slow_totals(
    query: _BalanceQuery, points: BalancePoints, accounts: FinalAccounts, views: Views
) -> tuple[PastTotals, ViewsProgress, SideTotals | None]:
    """Return one query's posted totals, the part of the log that they cover, and any reserved amounts."""
    reserved = views.reserved_at(query.account, points.times_ns.item(0)) if query.with_reserved else None
    if accounts.required_index and not query.is_by_value:
        return views.compute_past_totals(points, accounts.known), accounts.applied, reserved
    # Later bookings can change a balance by value date or a stale balance, so it needs the views' exact progress.
    basis = StatementBasis.VALUE if query.is_by_value else StatementBasis.BOOKED
    posted, progress = require_found(views.balance_at(query.account, basis, query.until_ns), query.account)
    result = PastTotals.allocate(1)
    result.totals[0], result.is_computed[0] = encode_side_totals(posted), True
    return result, progress, reserved


async def compute_short_totals(
    statements: StatementReader, points: BalancePoints, known: KnownTotals, *, gives_way: bool = True
) -> PastTotals:
    """Compute the totals that need only short jobs, after the views have caught up. Raises `CallFailed`.

    Without `gives_way`, the first job runs before any waiting payments.
    """
    compute = partial(Views.compute_past_totals, points=points, known=known, is_short=True)
    result = await statements.run_short(compute, gives_way=gives_way)
    if result is None:
        return PastTotals.allocate(len(known.rows))
    for depth in (FIRST_DEPTH_MAX, DEPTH_MAX):
        (remaining,) = (~result.is_computed & (known.rows >= 0)).nonzero()
        if not 0 < len(remaining) <= OLDER_POINTS_MAX:
            break
        fill = partial(Views.fill_older_totals, depth=depth, points=points, known=known, result=result)
        for items, _, _ in plan_jobs((item, depth, None) for item in remaining.tolist()):
            await statements.run_short(partial(fill, items=items))
    return result
