"""Runs a scenario with payments and concurrent callers, and adds the payments to its serial history.

1. Each attempt of a payment must repeat the first outcome, amount and legs.
2. At the end, each payment's chain is read, and a stored payment is sent once more. A payment without an outcome, such
   as a dry run, must have stored nothing.
3. Each chain becomes a step with the amounts that its payment has reported, from its first attempt to its outcome.
   The search for a serial order then applies `rules.PaymentRules`.
4. A read or a dry run takes several lookups, so its amounts are checked only if no concurrent write could change them.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final
from unittest import mock

from chaos.generator.operations import Batch, Chain, Expire, Leg, Opening, Update
from engine.core.outcomes import Outcome
from engine.rpc.faults import NOT_FOUND, Fault
from postingengine import Flag, Kind
from postingengine.v1.payment_pb2 import PAYMENT_STATUS_PENDING, PAYMENT_STATUS_RESERVED
from postingengine.v1.posting_service_pb2 import GetChainRequest
from tests.checker import runner
from tests.checker.audit import Auditor
from tests.checker.caller import Attempt, Rejected, call
from tests.checker.history import History, Request, Step
from tests.checker.model import NS, summarize_results
from tests.checker.order import check_order
from tests.checker.payments.commands import GetPayment, Payment, PaymentCommand, PostPayments, parse_amount
from tests.checker.payments.results import PaymentResult, list_final_results, read_name, read_result
from tests.checker.payments.rules import PaymentRules, PaymentState, StoredPayment
from tests.checker.recorder import Recorder
from tests.checker.responses import _format_result
from tests.checker.scenario import Operation, Scenario
from tests.checker.violations import Violation, require_equal
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.names import id_of, name_of
from tests.equality.play import number
from tests.simulation.groups.virtual_time import BEGIN_NS

ID_TAKEN: Final = "an attempt with other legs has taken the id"


@dataclass(eq=False)
class _PaymentRequest(Request):
    """A request that keeps its results, because it has no steps of its own."""

    results: dict[Payment, PaymentResult | Fault] = field(default_factory=dict)
    last_attempt: Attempt | None = None

    def describe(self) -> str:
        results = (result.message if isinstance(result, Fault) else str(result) for result in self.results.values())
        return f"{super().describe()} {' ; '.join(results)}"


@dataclass
class _Payments:
    """The payments of one run."""

    steps: dict[Payment, Step] = field(default_factory=dict)
    """The step of each payment that was sent. Its item is empty until the last audit."""
    results: dict[Payment, PaymentResult] = field(default_factory=dict)


def run_payments(scenario: Scenario, seed: int) -> list[History]:
    """Run a scenario whose interruptions all have a position."""
    payments = _Payments()
    with mock.patch.multiple(
        runner,
        Recorder=partial(_PaymentRecorder, payments),
        Auditor=partial(_PaymentAuditor, payments),
        check_order=partial(_check_history, payments),
    ):
        return [runner.check(scenario, seed)]


class _PaymentRecorder(Recorder):
    def __init__(self, payments: _Payments, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._payments = payments

    def begin(self, operation: Operation) -> Request:
        if not isinstance(operation.command, PaymentCommand):
            return super().begin(operation)
        if isinstance(operation.command, PostPayments) and not operation.command.is_dry_run:
            for payment in operation.command.payments:
                self._payments.steps.setdefault(payment, Step((), self._loop.time()))
        self._history.requests.append(request := _PaymentRequest(operation, self._loop.time()))
        return request

    def _record(self, request: Request, attempt: Attempt) -> None:
        super()._record(request, attempt)
        command, payments = request.operation.command, self._payments
        if isinstance(command, GetPayment):
            request.last_attempt = attempt
        for payment, result in list_final_results(command, attempt) if isinstance(command, PostPayments) else ():
            request.results[payment], first = result, payments.results.get(payment)
            if first is None and not (command.is_dry_run or isinstance(result, Fault)):
                payments.results[payment], payments.steps[payment].end_s = result, self._loop.time()
            elif first is not None and result != first:
                # An attempt that began earlier may have got a fault, or a dry run's prediction, before the outcome.
                is_permanent = not (command.is_dry_run or isinstance(result, Fault))
                if is_permanent or attempt.start_s >= payments.steps[payment].end_s:
                    raise Violation("outcome of a payment changed", f"`{payment}` got {first}, and then {result}")

    async def _add_group(self, request: Request) -> None:
        """Count a cutover as an interruption, because it can reject a chain that another group has prepared."""
        self.calm_s = max(self.calm_s, self._loop.time())
        await super()._add_group(request)

    def _list_unexpected_faults(self, request: Request) -> list[Fault]:
        """Return a request's faults, except that it need not wait for another attempt or its payment."""
        ends_s = {payment.id: step.end_s for payment, step in self._payments.steps.items()}
        followed = [payment.of for payment in getattr(request.operation.command, "payments", ()) if payment.of]
        is_early = not all(0 < ends_s.get(id, 0) <= request.start_s for id in followed)
        messages = [*["the earlier payment has no outcome yet"] * is_early, ID_TAKEN]
        faults = super()._list_unexpected_faults(request)
        return [fault for fault in faults if not fault.message.startswith(tuple(messages))]


class _PaymentAuditor(Auditor):
    def __init__(self, payments: _Payments, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._payments = payments

    async def audit(self, *, is_last: bool = False) -> None:
        if is_last:
            await self._wait_until_settled()
            commands = (command for command in self._history.scenario.commands() if isinstance(command, PostPayments))
            for payment in dict.fromkeys(payment for command in commands for payment in command.payments):
                await self._resolve(payment)
        await super().audit(is_last=is_last)

    async def _resolve(self, payment: Payment) -> None:
        """Give the step of a payment its stored chain and its response."""
        try:
            stored = (await call(self._cluster, ROUTER, GetChainRequest(id=id_of(payment.id)))).legs
        except Rejected as rejection:
            if rejection.fault.code != NOT_FOUND or payment in self._payments.results:
                raise Violation("payment is not stored", f"`{payment}`: {rejection}") from None
            return
        if (step := self._payments.steps.get(payment)) is None:
            raise Violation("dry run is stored", payment)
        for command in (PostPayments((payment,)), *[GetPayment(payment.id)] * (not payment.of)):
            await self._recorder.complete(self._recorder.begin(Operation(command, OTHER_ROUTER)))
        if (result := self._payments.results.get(payment)) is None:
            raise Violation("stored payment has no outcome", payment)
        chain, outcomes = tuple(_read_leg(leg.transfer) for leg in stored), [leg.outcome for leg in stored]
        condition_count = len(payment.conditions.split(",")) * bool(payment.conditions)
        stored_legs, reported_legs = (
            [(leg.id, leg.kind, leg.debit, leg.credit, leg.of) for leg in legs]
            for legs in (chain[condition_count:], result.legs)
        )
        if stored_legs != reported_legs or Outcome[result.outcome] not in outcomes:
            raise Violation(
                "payment differs from its chain", f"`{payment}` got {result}, but stored {outcomes} {chain}"
            )
        moved = [0] * condition_count + [leg.amount for leg in result.legs]
        step.item, step.response = chain, _format_result(chain, summarize_results(outcomes, moved))
        step.booked_s = (max(leg.timestamp for leg in stored) - BEGIN_NS) / NS
        self._history.requests.append(Request(Operation(Batch((chain,))), step.start_s, step.end_s, [step]))


def _read_leg(transfer: Any) -> Leg:
    accounts = name_of(transfer.debit_account), name_of(transfer.credit_account)
    return Leg(
        Kind(transfer.kind),
        *accounts,
        number(transfer.amount),
        name_of(transfer.id),
        name_of(transfer.followed),
        Flag(sum(transfer.flags)) & ~Flag.LINKED,
        transfer.code,
        timeout=transfer.timeout_s,
        expects=number(transfer.expected_total),
    )


def _check_history(payments: _Payments, history: History) -> None:
    stored = dict[Chain, StoredPayment]()
    for payment, result in payments.results.items():
        step = payments.steps[payment]
        rivals = {other for other in _list_changes(history, payment.of) if other is not step and other.overlaps(step)}
        stored[step.chain] = StoredPayment(payment, result, bool(rivals), bool(rivals - {*payments.steps.values()}))
    for request in history.requests:
        if isinstance(command := request.operation.command, GetPayment):
            _add_read(payments, history, request)
        elif isinstance(command, PostPayments) and command.is_dry_run:
            _check_dry_run(payments, history, request)
    check_order(history, PaymentRules(stored).predict)


def _list_changes(history: History, payment_id: str) -> Iterator[Step]:
    """Yield the steps that store a payment, or that follow its legs directly or through a commit."""
    steps, ids = [step for step in history.steps if step.response is not None], {payment_id} - {""}
    for _ in ("legs", "commits"):
        ids |= {leg.id for step in steps if _touches(step, ids) for leg in step.chain}
    return (step for step in steps if _touches(step, ids))


def _touches(step: Step, ids: set[str]) -> bool:
    return any(leg.id in ids or leg.of in ids for leg in step.chain)


def _add_read(payments: _Payments, history: History, request: _PaymentRequest) -> None:
    command, attempt = request.operation.command, request.last_attempt
    read, response = Step(command, attempt.start_s, request.end_s), attempt.response
    payment = next((payment for payment in payments.results if payment.id == command.of), None)
    if response is None or response.status == PAYMENT_STATUS_PENDING:
        if payment is not None and payments.steps[payment].end_s <= read.start_s:
            raise Violation("read misses a payment", f"`{command}` got {attempt.fault or 'PENDING'}")
        return
    observed = read_result(response)._replace(amount=0)
    require_equal("payment", observed, payment and payments.results[payment]._replace(amount=0))
    require_equal("status", response.status == PAYMENT_STATUS_RESERVED, parse_amount(response.reserved) > 0)
    if not any(map(read.overlaps, _list_changes(history, command.of))):
        amounts = (parse_amount(getattr(response, name)) for name in PaymentState._fields[:-1])
        read.response = str(PaymentState(*amounts, tuple(sorted(read_name(change.id) for change in response.changes))))
        request.steps = [read]


def _check_dry_run(payments: _Payments, history: History, request: _PaymentRequest) -> None:
    """Compare a dry run with its payment, unless another write ran before the payment's outcome."""
    for payment, predicted in request.results.items():
        if (result := payments.results.get(payment)) is None:
            continue
        step = payments.steps[payment]
        span = Step((), request.start_s, step.end_s)
        writes = (other for other in history.steps if isinstance(other.item, tuple | Opening | Update | Expire))
        if not any(other is not step and other.response is not None and other.overlaps(span) for other in writes):
            # Across groups, a chain with several problems may report any of them.
            is_refused = isinstance(predicted, PaymentResult) and not (predicted.is_posted or result.is_posted)
            if predicted != result and not is_refused:
                raise Violation("dry run differs", f"`{payment}` got {result} instead of {predicted}")
