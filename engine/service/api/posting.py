"""A node's PostingService, which decodes requests, submits them to the replica and encodes the results."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt
from google.protobuf.message import Message
from msgspec.structs import replace

from engine.access.callers import apply_caller_limits, limit_short_calls
from engine.core.accounts.velocity_limits import find_limit_commands, names_velocity_limits
from engine.core.formats.records import DEBIT, ID, RECORD_DTYPE, AccountFlag, Words
from engine.core.outcomes import Outcome
from engine.messages.account_codec import AccountCommands, encode_accounts, encode_updates
from engine.messages.batch import clamp_attempt, require_count
from engine.messages.near_ids import make_ids
from engine.messages.responses import BatchResponse, account_results, empty_results, log_indexes
from engine.pacing.waits import time_to_answer_s
from engine.peer.v1.peer_service_pb2 import SumAccountsRequest, SumAccountsResponse
from engine.reading.totals import TotalsHandler
from engine.reading.transfer_balances import add_visible_balances
from engine.rpc.faults import CallFailed, Fault, Reason, outcome_unknown, refused, with_item_index
from engine.rpc.grpc.server import Context, deadline_s
from engine.rpc.read_batches.internal_reads import InternalContext
from engine.rpc.read_batches.queue import LOOKUPS, Read, ReadQueue
from engine.rpc.streams import NumberedBatch, Streams
from engine.service.api.account_updates import post_updates
from engine.service.api.annotations import annotate_transfers
from engine.service.api.implied_limits import post_with_implied_limits
from engine.service.api.ledgers import find_inactive_ledger_faults
from engine.service.api.post_requests import (
    CountResults,
    SinglePostHandler,
    check_sender,
    fault_item_index,
    read_post_request,
    serve_post,
)
from engine.service.api.reads import build_read_queues
from engine.service.api.text_ids import find_text_id_faults
from engine.service.callers import (
    bind_to_placement,
    caller_identity,
    is_forwarded,
    name_sender,
    parse_request_metadata,
    require_placement,
)
from engine.service.in_doubt.controls import mask_stopped
from engine.service.limit_days import ensure_day_ends_logged, ensure_default_zone_logged, resolve_zone_numbers
from engine.service.pipeline.write import Caller, Priority, WriteScope
from engine.service.reading.account_sums import AccountSumReader
from engine.service.reading.atomic_reads import find_undecided
from engine.service.reading.receipts import serve_receipts
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.service.subscriptions.cursors import SubscriptionCursors
from engine.settings.ledgers import list_ledgers
from engine.settings.report_days import resolve_period
from engine.storage.cross_group.open_transactions import COORDINATOR_COLUMN, POSITION_COLUMN, OpenReferences
from postingengine.v1.account_pb2 import AccountResult
from postingengine.v1.annotation_pb2 import AnnotateTransfersRequest, AnnotateTransfersResponse
from postingengine.v1.event_pb2 import KeepPlaceRequest, KeepPlaceResponse
from postingengine.v1.posting_service_pb2 import (
    CreateAccountsRequest,
    CreateAccountsResponse,
    ListLedgersRequest,
    ListLedgersResponse,
    MakeIdsRequest,
    MakeIdsResponse,
    UpdateAccountsRequest,
    UpdateAccountsResponse,
)
from postingengine.v1.totals_pb2 import GetTotalsRequest, GetTotalsResponse
from postingengine.v1.types_pb2 import Consistency, GroupLogIndex

# A successful response to a freeze or close promises that nothing more is booked on the account.
#
# Within one group, that holds as soon as the update is applied. But a cross-group transfer may have been prepared
# earlier and be decided later. A freeze is therefore logged immediately, which blocks new transfers, and answered after
# the open ones have finished. Its timestamp is no earlier than any transfer on the account. An update that
# sets a block or a limit waits in the same way, but keeps the timestamp of its journal row. So does any other update of
# a frozen or blocked account, even if it is refused, because its outcome shows the account's version.

FREEZE_TIMES_MAX: Final = 4096
"""Maximum number of account freezes whose completion time is remembered for retries.

Only freezes that had to wait for open cross-group transfers are remembered. For older freezes, and after a leader
change, a retry gets the timestamp of the freeze's log record.
"""
_FROZEN_OR_CLOSED: Final = AccountFlag.FROZEN | AccountFlag.CLOSED
_FREEZE_PENDING_MESSAGE: Final = (
    "the account is now {}, but group {} has not reported the outcome of an earlier transfer; retry with the same id"
)


class FreezeWaiter:
    """Delays account freezes and closures until open cross-group transfers have finished.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._completed_ns = OrderedDict[bytes, int]()
        """The time at which each delayed account freeze completed, by update id.

        It is 0 while a transfer is still open.
        """

    async def wait_before_closures(self, words: Words, deadline_s: float) -> None:
        """Wait for open transactions on the accounts that these updates close, so that their balances are final.

        The updates have shape (n, 16). Raises `CallFailed` before anything is logged.
        """
        items = np.flatnonzero(words.view(RECORD_DTYPE).reshape(-1)["flags"] & AccountFlag.CLOSED)
        if not len(items):
            return
        replica, machine, accounts = self._replica, self._replica.machine, words[items, DEBIT : DEBIT + 2]
        open_transactions = await replica.applier.run(
            lambda: find_undecided(replica, machine.ledger_state.find_accounts(accounts))
        )
        await replica.transaction_waiter.require_finished(open_transactions, deadline_s)

    async def wait_for_freezes(self, rows: Words, answered: BatchResponse, deadline_s: float) -> BatchResponse:
        """Delay the results of freezes, closures and new limits until earlier cross-group transfers on those accounts
        finish.

        `rows` holds the account updates, shape (n, 16). Returns their final results. At `deadline_s` (event loop time),
        an update that is still waiting gets a fault that names the blocking group.
        """
        is_freeze_or_close = (rows.view(RECORD_DTYPE).reshape(-1)["flags"] & _FROZEN_OR_CLOSED) != 0
        restricts_transfers = is_freeze_or_close.copy()
        restricts_transfers[find_limit_commands(rows)] = True
        outcomes, ledger_state = answered.results["outcome"], self._replica.machine.ledger_state
        is_updated = outcomes == Outcome.ACCOUNT_UPDATED
        is_freeze_or_close &= is_updated
        must_wait = restricts_transfers & is_updated
        if ledger_state.open_transaction_count:
            accounts = rows[:, DEBIT : DEBIT + 2]
            is_stopped = await self._replica.applier.run(
                lambda: mask_stopped(ledger_state, ledger_state.find_accounts(accounts))
            )
            must_wait |= is_stopped & (is_updated | (outcomes == Outcome.ACCOUNT_VERSION_DIFFERS))
        if not len(items := np.flatnonzero(must_wait)):
            return answered
        results, faults = answered.results.copy(), list(answered.faults)
        earlier_by_update = await self._find_earlier_transactions(
            rows[items, DEBIT : DEBIT + 2], results["position"][items]
        )
        unfinished_transactions = await self._replica.transaction_waiter.wait_until_finished(
            np.concatenate(earlier_by_update), deadline_s
        )
        now_ns = self._replica.machine.ledger_state.last_timestamp_ns
        for item, earlier_transactions in zip(items.tolist(), earlier_by_update, strict=True):
            update_id = rows[item, ID : ID + 2].tobytes()
            is_open = np.isin(earlier_transactions[:, POSITION_COLUMN], unfinished_transactions[:, POSITION_COLUMN])
            if len(still_open := earlier_transactions[is_open]):
                if is_freeze_or_close[item]:
                    self._remember_completion(update_id, 0)
                results[item] = empty_results(1)[0]
                fault = _freeze_pending_fault(still_open, "frozen" if is_freeze_or_close[item] else "updated")
                faults.append(with_item_index(fault, item))
                continue
            if not is_freeze_or_close[item]:
                continue
            if len(earlier_transactions) or self._completed_ns.get(update_id) == 0:
                self._remember_completion(update_id, now_ns)
            results["timestamp"][item] = self._completed_ns.get(update_id, results["timestamp"][item])
        return BatchResponse(results, sorted(faults, key=fault_item_index), answered.log_indexes)

    def _remember_completion(self, update_id: bytes, completed_ns: int) -> None:
        self._completed_ns[update_id] = completed_ns
        if len(self._completed_ns) > FREEZE_TIMES_MAX:
            self._completed_ns.popitem(last=False)

    async def _find_earlier_transactions(
        self, accounts: Words, positions: npt.NDArray[np.uint64]
    ) -> list[OpenReferences]:
        """For each account update, return the account's open cross-group transactions that were logged before the
        update.

        `accounts` holds the account ids, shape (n, 2), and `positions` holds the journal positions of the updates.
        """
        machine = self._replica.machine

        def look() -> list[OpenReferences]:
            return [
                machine.open_queries.find_transactions_on(row)
                for row in machine.ledger_state.find_accounts(accounts).reshape(-1, 1)
            ]

        per_account = await self._replica.applier.run(look)
        return [
            transactions[transactions[:, POSITION_COLUMN] < position]
            for transactions, position in zip(per_account, positions.astype(np.int64), strict=True)
        ]


def _freeze_pending_fault(still_open: OpenReferences, status: str) -> Fault:
    groups = " and ".join(str(group) for group in sorted(set(still_open[:, COORDINATOR_COLUMN].tolist())))
    return outcome_unknown(_FREEZE_PENDING_MESSAGE.format(status, groups))


_ROUTER_REQUIRED: Final = refused(
    Reason.ROUTER_REQUIRED, "this node has only some of the accounts: connect to a router for balances and totals"
)
RAW_METHODS: Final = frozenset({"PostTransfers"})


class PostingServicer:
    """Serves PostingService for the accounts of one group."""

    def __init__(self, replica: Replica, statements: StatementReader, streams: Streams) -> None:
        self._replica, self._statements, self._streams = replica, statements, streams
        self._freezes, self._cursors = FreezeWaiter(replica), SubscriptionCursors(replica)
        self.read_queues = build_read_queues(replica, statements)
        self.account_sums = AccountSumReader(replica, statements)
        self._totals = TotalsHandler(self._read, self._sum_own_group, self._resolve_period)
        limits = replica.identity.config.limits
        self._post_timeout_s = limits.post_deadline_ms_default / 1000
        self._read_timeout_s = limits.read_deadline_ms_default / 1000
        self.read_queues["GetTransferBalances"] = ReadQueue(
            self._serve_receipts, LOOKUPS, self._read_timeout_s, turns=replica.pipeline.turns
        )

    def PostTransfers(self, data: bytes, context: Context) -> Awaitable[bytes]:  # noqa: N802 - the contract's name
        """Post one batch of transfers. The request and response are serialized protobuf messages."""
        return self._post_batch(data, context, deadline_s(context, self._post_timeout_s), None, None)

    def post_planned(self, data: bytes, context: Context, deadline: float, plan_flags: int) -> Awaitable[bytes]:
        """Serve PostTransfers for this node's own payments, with the flags of `engine.core.replanning`."""
        return self._post_batch(data, context, deadline, None, None, plan_flags)

    async def StreamTransfers(self, context: Context) -> None:  # noqa: N802
        """Post a pipelined stream of batches.

        Batches without their own timeout use the bulk queue, so that they stay in order.
        """

        count = self._replica.identity.direct_post_metrics.transfers.count_results

        async def post_one(numbered: NumberedBatch) -> bytes:
            deadline = deadline_s(context, self._post_timeout_s)
            if not numbered.timeout_ms:
                return await self._post_batch(numbered.batch, context, deadline, Priority.BULK, count)
            deadline = asyncio.get_running_loop().time() + time_to_answer_s(numbered.timeout_ms / 1000)
            return await self._post_batch(numbered.batch, context, deadline, None, count)

        short_handler = limit_short_calls(context, SinglePostHandler(self._replica, count).accept)
        await self._streams.serve(context, apply_caller_limits(context, post_one), short_handler)

    async def CreateAccounts(self, request: CreateAccountsRequest, context: Context) -> CreateAccountsResponse:  # noqa: N802
        """Create accounts through the log."""
        require_count(len(request.accounts), "accounts")
        deadline = deadline_s(context, self._post_timeout_s)
        zones = await resolve_zone_numbers(self._replica, request.accounts, caller_identity(context), deadline)
        commands = encode_accounts(request.accounts, zones)
        commands = commands.with_faults(find_inactive_ledger_faults(self._replica.settings(), commands.rows))
        commands = commands.with_faults(await find_text_id_faults(self._replica, request.accounts, deadline))
        results, indexes = await self._post_accounts(post_with_implied_limits, commands, request.attempt, context)
        return CreateAccountsResponse(results=results, log_indexes=indexes)

    async def UpdateAccounts(self, request: UpdateAccountsRequest, context: Context) -> UpdateAccountsResponse:  # noqa: N802
        """Update accounts through the log."""
        require_count(len(request.updates), "updates")
        deadline = deadline_s(context, self._post_timeout_s)
        zones = await resolve_zone_numbers(self._replica, request.updates, caller_identity(context), deadline)
        send = partial(post_updates, request.updates)
        commands = encode_updates(request.updates, zones)
        results, indexes = await self._post_accounts(send, commands, request.attempt, context)
        return UpdateAccountsResponse(results=results, log_indexes=indexes)

    async def AnnotateTransfers(self, request: AnnotateTransfersRequest, context: Context) -> AnnotateTransfersResponse:  # noqa: N802
        """Annotate or redact transfers that this group coordinates."""
        return await annotate_transfers(self._replica, request, context, deadline_s(context, self._post_timeout_s))

    async def _serve_receipts(self, reads: list[Read]) -> None:
        """Read the balances right after transfers, if this is the cluster's only group."""
        self._require_all_accounts()
        await serve_receipts(self._replica, self._statements, self._read, reads)

    async def GetTotals(self, request: GetTotalsRequest, context: Context) -> GetTotalsResponse:  # noqa: N802
        """Add up the balances of many accounts, if this is the cluster's only group."""
        return await self._totals.get_totals(request, deadline_s(context, self._read_timeout_s))

    async def ListLedgers(self, request: ListLedgersRequest, context: Context) -> ListLedgersResponse:  # noqa: N802
        """Read the ledgers from the settings."""
        return list_ledgers(self._replica.settings(), request)

    async def MakeIds(self, request: MakeIdsRequest, context: Context) -> MakeIdsResponse:  # noqa: N802
        """Generate account ids that hash to the same group as a given id."""
        return await asyncio.to_thread(make_ids, self._replica.settings(), request)

    async def KeepPlace(self, request: KeepPlaceRequest, context: Context) -> KeepPlaceResponse:  # noqa: N802
        """Store the cursor of a named subscription."""
        return await self._cursors.handle_request(
            request, caller_identity(context), deadline_s(context, self._read_timeout_s)
        )

    async def _post_batch(
        self,
        data: bytes,
        context: Context,
        deadline: float,
        priority: Priority | None,
        count: CountResults | None,
        plan_flags: int = 0,
    ) -> bytes:
        metadata, caller = check_sender(self._replica, context, priority)
        caller = replace(caller, plan_flags=plan_flags) if plan_flags else caller
        request = read_post_request(self._replica, data, context, metadata, caller)
        turns, sender = self._replica.pipeline.turns, name_sender(request.sender, context)
        arrived_s = turns.begin_post(sender)
        try:
            response = await serve_post(self._replica, request, deadline, count)
        finally:
            turns.end_post(sender, arrived_s, len(request.batch.words))
        # A router reads the balances itself, because only the router can check its caller's roles.
        if request.batch.with_balances and not is_forwarded(request.sender, context):
            return await add_visible_balances(data, response, self._read, deadline, context)
        return response

    async def _read[Response: Message](
        self, rpc: str, request: Message, response_type: type[Response], deadline: float, /
    ) -> Response:
        """Serve a read for a computation over the whole cluster. Implements `ReadRpc`."""
        self._require_all_accounts()
        if (queue := self.read_queues.get(rpc)) is not None:
            response = response_type.FromString(await queue.call(request.SerializeToString(), deadline))
        else:
            response = await getattr(self, rpc)(request, InternalContext(deadline))
        self._require_all_accounts()  # A cutover during the read may have left the response incomplete.
        return response

    async def _sum_own_group(self, request: SumAccountsRequest, deadline: float) -> list[SumAccountsResponse]:
        """Add up this group's accounts, if they are all accounts of the cluster. Implements `SumGroups`."""
        response = await self.account_sums.sum_accounts(request, deadline)
        self._require_all_accounts()
        return [response]

    async def _resolve_period(self, query: GetTotalsRequest, deadline: float) -> tuple[int, int]:
        """Resolve a period by this group's calendar. Implements `ResolvePeriod`."""
        return resolve_period((await self._replica.read(Consistency(), deadline, self._replica.settings)).days, query)

    def _require_all_accounts(self) -> None:
        if self._replica.settings().only_group != self._replica.identity.group:
            raise CallFailed(_ROUTER_REQUIRED)

    async def _post_accounts(
        self,
        send: Callable[[Replica, AccountCommands, Caller, float], Awaitable[BatchResponse]],
        commands: AccountCommands,
        attempt: int,
        context: Context,
    ) -> tuple[list[AccountResult], list[GroupLogIndex]]:
        rows, sender = commands.rows, parse_request_metadata(context)
        require_placement(sender, self._replica)
        names_limits = names_velocity_limits(rows)
        caller = Caller(caller_identity(context), clamp_attempt(attempt), epoch=sender.epoch)
        caller = bind_to_placement(caller, self._replica)
        deadline = deadline_s(context, self._post_timeout_s)
        await self._freezes.wait_before_closures(rows, deadline)
        if names_limits:
            await ensure_day_ends_logged(self._replica, caller.identity, deadline)
            await ensure_default_zone_logged(self._replica, caller.identity, deadline)
        with WriteScope():
            response = await send(self._replica, commands, caller, deadline)
            if names_limits:  # a concurrent calendar change may not have seen these limits
                await ensure_day_ends_logged(self._replica, caller.identity, deadline)
            response = await self._freezes.wait_for_freezes(rows, response, deadline)
        return account_results(response), log_indexes(response.log_indexes)
