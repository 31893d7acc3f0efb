"""The context of one call of PostPayments or GetPayment, and the base class of a payment that is ready to be posted."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Final, cast

from google.protobuf.message import Message

import postingengine.common.faults as client_faults
from engine.access.callers import charge_transfers, forget_amounts
from engine.core.payment_log import SetFact
from engine.messages.batch import BALANCES_TRANSFERS_MAX, Batch
from engine.messages.responses import serialize_post_response
from engine.messages.row_results import PostedRows, RowResult, Rows, list_row_results
from engine.payments.caller_session import CallerSession
from engine.payments.dry_run import DryRun
from engine.payments.group_messages import LogEntry, ReadFact, Result, Values
from engine.payments.groups import PaymentGroups
from engine.payments.results import build_result, require_outcomes
from engine.reading.transfer_balances import add_visible_balances
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, invalid, refused
from engine.rpc.groups.group_client import CALLER_KEY
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.read_batches.internal_reads import InternalContext
from postingengine.common.amounts import LedgerName
from postingengine.common.ledger_codes import LedgerCodes
from postingengine.common.ledgers import Ledger
from postingengine.common.rows import RECORD
from postingengine.v1.payment_pb2 import PaymentResult, PostPaymentsRequest
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.transfer_pb2 import Transfer

REQUEST_LEGS_MAX: Final = 10_000
"""The most legs and conditions of one request. Its response then stays below gRPC's limit on messages."""
PLANS_MAX: Final = 32
"""The most plans of one request whose refusals the groups withhold (`engine.core.replanning`)."""
UNPAUSED_LEGS_MAX: Final = 256
PAUSE_S: Final = 0.002
TOO_MANY_LEGS: Final = invalid(
    Reason.BATCH_TOO_LARGE,
    f"the payments of a request must have at most {REQUEST_LEGS_MAX:,} legs in all: send fewer payments per request",
    field="payments",
)
BASKET_NEEDS_LOG: Final = refused(
    Reason.CALL_UNKNOWN,
    "baskets need the payment log, which a group keeps only after its upgrade from 0.5.0 is final: finish "
    "`posting-engine upgrade`, with `--finalize` if it is reversible, and retry with the same id",
)
_TOO_MANY_BALANCES: Final = invalid(
    Reason.REQUEST_INVALID,
    f"with_balances is allowed for a payment of at most {BALANCES_TRANSFERS_MAX} legs: send the payment without it",
    field="with_balances",
)


class PaymentServer:
    """Everything that the calls of one server share."""

    def __init__(self, groups: PaymentGroups, ledgers: LedgerCodes) -> None:
        self.groups, self.ledgers = groups, ledgers
        self.handlers: Mapping[str, UnaryHandler] = {}
        """The server's handlers by RPC name, without their checks of the caller."""
        self.secured_handlers: Mapping[str, UnaryHandler] = {}

    async def read[Response: Message](
        self, rpc: str, request: Message, response_type: type[Response], deadline_s: float, /
    ) -> Response:
        """Serve a read without any check of roles. Implements `ReadRpc`."""
        context = cast(Context, InternalContext(deadline_s))
        return response_type.FromString(await self.handlers[rpc](request.SerializeToString(), context))


class PaymentCall:
    """One call, with its caller, its deadline and its options. Its coroutines raise `CallFailed`."""

    def __init__(
        self, server: PaymentServer, context: Context, deadline_s: float, options: PostPaymentsRequest
    ) -> None:
        """`deadline_s` is in event loop time. The payments of `options` are ignored."""
        self._server, self.context, self.deadline_s, self.groups = server, context, deadline_s, server.groups
        self.is_dry_run, self.with_balances, self._attempt = options.dry_run, options.with_balances, options.attempt
        self.log_indexes, self._legs_left = dict[int, int](), REQUEST_LEGS_MAX
        """For each group, a log index that includes the outcomes of the call."""
        self._unpaused_legs, self.is_shared = 0, options.shared

    @cached_property
    def session(self) -> CallerSession:
        """The server's handlers with the checks of the caller's roles."""
        return CallerSession(self._server.secured_handlers, self.context, self.deadline_s)

    @cached_property
    def _pause_lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    @cached_property
    def caller(self) -> str:
        """The name under which the journal records the caller's transfers."""
        names = (value for key, value in self.context.invocation_metadata() or () if key == CALLER_KEY)
        return str(next(names, "") or self.context.peer())

    @cached_property
    def own_session(self) -> CallerSession:
        """The server's handlers without any check of roles, for facts that the response does not reveal."""
        return CallerSession(self._server.handlers, self._act_for(self.caller), self.deadline_s)

    def _act_for(self, caller: str) -> Context:
        return cast(Context, InternalContext(self.deadline_s, ((CALLER_KEY, caller),)))

    async def find_ledger(self, name: LedgerName) -> Ledger:
        """Return a ledger. A refused transfer can name a number that no ledger has, which then serves as its code.

        Raises the client's `Fault`.
        """
        try:
            return await self._server.ledgers.find(name, self.deadline_s)
        except client_faults.InvalidItem:
            if isinstance(name, str):
                raise
            return Ledger(name, str(name), 0)

    def count_legs(self, count: int) -> None:
        """Count a payment's transfers against `REQUEST_LEGS_MAX`, before anything of that payment is logged."""
        if count > self._legs_left:
            raise CallFailed(TOO_MANY_LEGS)
        if self.with_balances and count > BALANCES_TRANSFERS_MAX and not self.is_dry_run:
            raise CallFailed(_TOO_MANY_BALANCES)
        charge_transfers(self.context, count - 1)  # The size of the request has paid for one leg.
        self._legs_left -= count

    async def give_way(self, leg_count: int) -> None:
        """Let other callers run before this call works on some legs, if it has worked on many since its last pause."""
        self._unpaused_legs += leg_count
        if self._unpaused_legs > UNPAUSED_LEGS_MAX:
            async with self._pause_lock:
                await asyncio.sleep(PAUSE_S)
                self._unpaused_legs = leg_count

    async def check(self, rows: Rows) -> Batch:
        """Fail unless the rows are valid and the caller may post them, and return them as a batch."""
        batch = rows.to_batch(is_shared=self.is_shared)
        if faults := await self.groups.cluster.find_faults(batch, self.context, self.deadline_s):
            raise CallFailed(min(faults, key=lambda fault: fault.reason == "CHAIN_INVALID")._replace(item=None))
        return batch

    def replace_legs(self, old_rows: bytes, new_rows: bytes) -> None:
        """Let only the new plan of a payment count against the caller's thresholds. Call it before `check`."""
        old_ids, new_ids = ({id for id, *_ in RECORD.iter_unpack(rows)} for rows in (old_rows, new_rows))
        forget_amounts(self.context, old_ids - new_ids)

    async def read_fact(self, account: bytes, payment: bytes, name: bytes) -> bytes | None:
        """Return a fact from the group of an account, or None if it is not stored."""
        operation = ReadFact(account, payment, name)
        result = await self.groups.cluster.run_at_owner(
            account, lambda group: self.groups.read(group, operation, self.deadline_s), self.deadline_s
        )
        return _get_value(result)

    async def set_fact(self, account: bytes, fact: SetFact, *, needs_log: bool = False) -> bytes:
        """Store a fact in the group of an account unless it exists, and return its value. A dry run only reads it.

        If that group has no payment log yet, nothing is stored, and `needs_log` makes this fail.
        """
        if self.is_dry_run:
            value = await self.read_fact(account, fact.payment, fact.name)
            return fact.value if value is None else value
        entry = LogEntry(fact, account)
        try:
            result = await self.groups.cluster.run_at_owner(
                account, lambda group: self.groups.log(group, entry, self.deadline_s), self.deadline_s
            )
        except CallFailed as error:  # Whatever happened to the fact, no leg was sent.
            fault = error.fault
            if fault.reason == Reason.FATE_UNKNOWN:
                fault = fault._replace(
                    reason=Reason.NOT_READY, message="the payment was not posted: retry with the same id"
                )
            raise CallFailed(fault._replace(logged=Logged.NO)) from error
        if (value := _get_value(result)) is None and needs_log:
            raise CallFailed(BASKET_NEEDS_LOG)
        return fact.value if value is None else value

    async def send(self, rows: Rows) -> Sequence[RowResult]:
        """Post the rows of several payments as one batch, or predict their results."""
        if self.is_dry_run:
            return await DryRun(self.session, self.context).predict(rows.to_batch())
        posted = await self.groups.cluster.post(rows, self._attempt, self.deadline_s, self.context)
        for group, log_index in posted[0].log_indexes:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))
        results = list_row_results(posted)
        if self.with_balances:
            await self._add_balances(rows, posted, results)
        return results

    async def claim(self, rows: Rows) -> bool:
        """Claim the ids of a chain that has passed `check`, and return whether the chain holds them all."""
        return await self.groups.cluster.claim(rows, self.deadline_s, self._act_for(self.caller))

    async def _add_balances(self, rows: Rows, posted: PostedRows, results: Sequence[RowResult]) -> None:
        transfers = [
            Transfer(id=id, debit_account=debit, credit_account=credit, ledger=ledger, kind=kind)
            for id, debit, credit, *_, ledger, _, _, kind, _, _ in RECORD.iter_unpack(rows.packed)
        ]
        response = await add_visible_balances(
            PostTransfersRequest(transfers=transfers).SerializeToString(),
            serialize_post_response(*posted, is_packed=False),
            self._server.read,
            self.deadline_s,
            self.context,
        )
        for result, message in zip(results, PostTransfersResponse.FromString(response).results, strict=True):
            result.balances = message.balances

    async def post(self, rows: Rows) -> Sequence[RowResult]:
        """Do the work of `send` for one payment, and fail unless every row gets an outcome."""
        return require_outcomes(await self.send(rows))

    async def post_for(self, caller: str, rows: Rows, attempt: int = 1) -> Sequence[RowResult]:
        """Do the work of `post` for rows that need no check of roles, and that the journal records for `caller`."""
        posted = await self.groups.cluster.post(rows, attempt, self.deadline_s, self._act_for(caller))
        return require_outcomes(list_row_results(posted))


def _get_value(result: Result | None) -> bytes | None:
    return result.items[0] if isinstance(result, Values) and result.items else None


class PlannedPayment:
    """A payment whose transfers are known. A subclass may have more work after their outcomes."""

    def __init__(self, ledger: Ledger, rows: Rows, condition_count: int = 0) -> None:
        """`rows` join the batch of their request. They start with the payment's conditions."""
        self.ledger, self.rows, self.condition_count = ledger, rows, condition_count

    async def complete(self, results: Sequence[RowResult]) -> PaymentResult:
        """Return the payment's result, after its transfers have got outcomes. Raises `CallFailed`."""
        return build_result(self.ledger, self.rows.packed, results, self.condition_count)

    async def post_again(self, call: PaymentCall, results: Sequence[RowResult]) -> PaymentResult:
        """Do the work of `complete` after a group has withheld a refusal (`engine.core.replanning`).

        These rows have no other plan. Another payment of their batch has brought the flag.
        """
        return await self.complete(await call.post(self.rows))

    async def fail(self, fault: Fault) -> Fault:
        """Return the payment's fault, after its transfers or `complete` have got `fault`."""
        return fault

    def close(self) -> None:
        """Let other requests of the same payment continue. This is called once, whatever has happened."""
