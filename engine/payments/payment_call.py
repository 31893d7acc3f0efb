"""The context of one call of PostPayments or GetPayment, and the base class of a payment that is ready to be posted."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Final, cast

import postingengine.common.faults as client_faults
from engine.core.payment_log import SetFact
from engine.messages.batch import Batch, batch_from_request
from engine.payments.caller_session import CallerSession
from engine.payments.dry_run import DryRun
from engine.payments.group_messages import LogEntry, ReadFact, Result, Values
from engine.payments.groups import PaymentGroups
from engine.payments.results import build_result, find_fault
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, invalid
from engine.rpc.groups.group_client import CALLER_KEY
from engine.rpc.grpc.server import Context, UnaryHandler
from engine.rpc.read_batches.internal_reads import InternalContext
from postingengine.common.amounts import LedgerName
from postingengine.common.ledger_codes import LedgerCodes
from postingengine.common.ledgers import Ledger
from postingengine.v1.payment_pb2 import PaymentResult, PostPaymentsRequest
from postingengine.v1.posting_service_pb2 import PostTransfersRequest, PostTransfersResponse
from postingengine.v1.transfer_pb2 import Transfer, TransferResult
from postingengine.v1.types_pb2 import GroupLogIndex

REQUEST_LEGS_MAX: Final = 10_000
"""The most legs and conditions of one request. Its response then stays below gRPC's limit on messages."""
UNPAUSED_LEGS_MAX: Final = 256
PAUSE_S: Final = 0.002
TOO_MANY_LEGS: Final = invalid(
    Reason.BATCH_TOO_LARGE,
    f"the payments of a request must have at most {REQUEST_LEGS_MAX:,} legs in all: send fewer payments per request",
    field="payments",
)


class PaymentServer:
    """Everything that the calls of one server share."""

    def __init__(self, groups: PaymentGroups, ledgers: LedgerCodes) -> None:
        self.groups, self.ledgers = groups, ledgers
        self.handlers: Mapping[str, UnaryHandler] = {}
        """The server's handlers by RPC name, without their checks of the caller."""
        self.secured_handlers: Mapping[str, UnaryHandler] = {}


class PaymentCall:
    """One call, with its caller, its deadline and its options. Its coroutines raise `CallFailed`."""

    def __init__(
        self, server: PaymentServer, context: Context, deadline_s: float, options: PostPaymentsRequest
    ) -> None:
        """`deadline_s` is in event loop time. The payments of `options` are ignored."""
        self._server, self.context, self.deadline_s, self.groups = server, context, deadline_s, server.groups
        self.session = CallerSession(server.secured_handlers, context, deadline_s)
        self.is_dry_run, self.with_balances, self._attempt = options.dry_run, options.with_balances, options.attempt
        self.log_indexes, self._legs_left = list[GroupLogIndex](), REQUEST_LEGS_MAX
        self._unpaused_legs, self._pause_lock = 0, asyncio.Lock()

    @cached_property
    def caller(self) -> str:
        """The name under which the journal records the caller's transfers."""
        names = (value for key, value in self.context.invocation_metadata() or () if key == CALLER_KEY)
        return str(next(names, "") or self.context.peer())

    @cached_property
    def own_session(self) -> CallerSession:
        """The server's handlers without any check of roles, for facts that the response does not reveal."""
        return self.act_for(self.caller)

    def act_for(self, caller: str) -> CallerSession:
        """Return the server's handlers for transfers that were checked before, and that are recorded for `caller`."""
        context = cast(Context, InternalContext(self.deadline_s, ((CALLER_KEY, caller),)))
        return CallerSession(self._server.handlers, context, self.deadline_s)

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
        self._legs_left -= count

    async def give_way(self, leg_count: int) -> None:
        """Let other callers run before this call works on some legs, if it has worked on many since its last pause."""
        async with self._pause_lock:
            if self._unpaused_legs + leg_count > UNPAUSED_LEGS_MAX:
                self._unpaused_legs = 0
                await asyncio.sleep(PAUSE_S)
            self._unpaused_legs += leg_count

    async def check(self, transfers: Sequence[Transfer]) -> Batch:
        """Fail unless the transfers are valid and the caller may post them, and return their rows."""
        batch = batch_from_request(PostTransfersRequest(transfers=transfers, with_balances=self.with_balances))
        if faults := await self.groups.cluster.find_faults(batch, self.context, self.deadline_s):
            raise CallFailed(min(faults, key=lambda fault: fault.reason == "CHAIN_INVALID")._replace(item=None))
        return batch

    async def read_fact(self, account: bytes, payment: bytes, name: bytes) -> bytes | None:
        """Return a fact from the group of an account, or None if it is not stored."""
        operation = ReadFact(account, payment, name)
        result = await self.groups.cluster.run_at_owner(
            account, lambda group: self.groups.read(group, operation, self.deadline_s), self.deadline_s
        )
        return _get_value(result)

    async def set_fact(self, account: bytes, fact: SetFact) -> bytes:
        """Store a fact in the group of an account unless it exists, and return its value. A dry run only reads it."""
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
        value = _get_value(result)
        return fact.value if value is None else value

    async def send(self, transfers: Sequence[Transfer]) -> Sequence[TransferResult]:
        """Post the transfers of several payments as one batch, or predict their results."""
        if self.is_dry_run:
            return await DryRun(self.session, self.context).predict(transfers)

        request = PostTransfersRequest(transfers=transfers, attempt=self._attempt, with_balances=self.with_balances)
        response = await self.session.call("PostTransfers", request, PostTransfersResponse)
        self.log_indexes += response.log_indexes[:]
        return response.results[:]

    async def post(self, transfers: Sequence[Transfer]) -> Sequence[TransferResult]:
        """Do the work of `send` for one payment, and fail unless every transfer gets an outcome."""
        return require_outcomes(await self.send(transfers))


def require_outcomes(results: Sequence[TransferResult]) -> Sequence[TransferResult]:
    """Return the results of a payment's transfers. Raises `CallFailed` if any of them has a fault."""
    if fault := find_fault(results):
        raise CallFailed(fault)
    return results


def _get_value(result: Result | None) -> bytes | None:
    return result.items[0] if isinstance(result, Values) and result.items else None


class PlannedPayment:
    """A payment whose transfers are known. A subclass may have more work after their outcomes."""

    def __init__(self, ledger: Ledger, transfers: list[Transfer], condition_count: int = 0) -> None:
        """`transfers` join the batch of their request. They start with the payment's conditions."""
        self.ledger, self.transfers, self.condition_count = ledger, transfers, condition_count

    async def complete(self, results: Sequence[TransferResult]) -> PaymentResult:
        """Return the payment's result, after its transfers have got outcomes. Raises `CallFailed`."""
        return build_result(self.ledger, self.transfers, results, self.condition_count)

    async def fail(self, fault: Fault) -> Fault:
        """Return the payment's fault, after its transfers or `complete` have got `fault`."""
        return fault

    def close(self) -> None:
        """Let other requests of the same payment continue. This is called once, whatever has happened."""
