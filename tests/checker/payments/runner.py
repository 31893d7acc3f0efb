"""Runs a scenario with payments and concurrent callers, and adds the payments to its serial history.

1. Each attempt of a payment must repeat the first outcome, amount and legs.
2. At the end, the routers must finish every open plan. Each call without a response is then sent again, and must get
   one. A payment without an outcome, such as a dry run, must have stored nothing.
3. Each stored chain becomes a step with the amounts that its payment has reported, from its first attempt to its
   outcome, and so does each rejection. The requests of one call that follow one payment keep their order. The search
   for a serial order then applies `rules.PaymentRules`.
4. A read or a dry run takes several lookups, so its amounts are checked only if no concurrent write could change them.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final
from unittest import mock

from chaos.generator.operations import Batch, Chain, Expire, Leg, Opening, Split, Update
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
from tests.checker.payments.commands import (
    GetPayment,
    Payment,
    PaymentCommand,
    PostPayments,
    derive_id,
    parse_amount,
    parse_parts,
)
from tests.checker.payments.model import list_destinations, list_weights
from tests.checker.payments.results import PaymentResult, list_final_results, read_name, read_result
from tests.checker.payments.rules import REJECTED, PaymentRules, PaymentState, StoredPayment
from tests.checker.recorder import Recorder
from tests.checker.responses import POSTED, _format_result
from tests.checker.scenario import Operation, Scenario
from tests.checker.violations import Violation, require_equal
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.names import id_of, name_of
from tests.equality.play import number
from tests.simulation.groups.virtual_time import BEGIN_NS

FINISH_S_MAX: Final = 12.0
"""The time within which the routers must finish a plan whose own router has crashed."""
_TOO_EARLY: Final = "the earlier payment has no outcome yet"
_UNREPORTED: Final = {"flags": Flag.NONE, "code": 0, "timeout": 0, "expects": 0}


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
    side_steps: dict[Payment, list[Step]] = field(default_factory=dict)
    """The chains that a payment has stored apart from its own, for an extension or a prevention."""
    rejections: list[tuple[Payment, Step]] = field(default_factory=list)
    """The final faults of later requests."""

    def find(self, id: str) -> Payment | None:
        """Return the payment with an id, if it has an outcome."""
        return next((payment for payment in self.results if payment.id == id), None)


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
            if isinstance(result, Fault) and payment.of and not command.is_dry_run:
                step = Step(PostPayments((payment,)), attempt.start_s, self._loop.time(), REJECTED)
                payments.rejections.append((payment, step))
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
        followed = [id for payment in _list_payments(request) for id in payment.followed_ids]
        is_early = not all(0 < ends_s.get(id, 0) <= request.start_s for id in followed)
        faults = super()._list_unexpected_faults(request)
        return [fault for fault in faults if not (is_early and fault.message.startswith(_TOO_EARLY))]


class _PaymentAuditor(Auditor):
    def __init__(self, payments: _Payments, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._payments = payments

    async def audit(self, *, is_last: bool = False) -> None:
        if is_last:
            await self._retry_abandoned_calls()
            await self._wait_until_settled()
            commands = (command for command in self._history.scenario.commands() if isinstance(command, PostPayments))
            for payment in dict.fromkeys(payment for command in commands for payment in command.payments):
                await self._resolve(payment)
        await super().audit(is_last=is_last)

    async def _retry_abandoned_calls(self) -> None:
        calls = [request for request in _list_real_calls(self._history) if _is_abandoned(request)]
        deadline_s = self._cluster.loop.time() + FINISH_S_MAX
        while calls and any(node.replica.machine.store.payments.open_plans for node in self._cluster.begun):
            if self._cluster.loop.time() > deadline_s:
                raise Violation("plan stays open", [str(request.operation) for request in calls])
            await asyncio.sleep(0.5)
        for request in calls:
            await self._recorder.complete(self._recorder.begin(Operation(request.operation.command)))

    async def _read_chain(self, id: str) -> Sequence[Any]:
        try:
            return (await call(self._cluster, ROUTER, GetChainRequest(id=id_of(id)))).legs
        except Rejected as rejection:
            if rejection.fault.code != NOT_FOUND:
                raise Violation("payment cannot be read", f"{id}: {rejection}") from None
            return ()

    async def _resolve(self, payment: Payment) -> None:
        """Give the step of a payment its stored chain and its response, and add the steps of its other chains."""
        if not (stored := await self._read_chain(payment.id)):
            if payment in self._payments.results:
                raise Violation("payment is not stored", payment)
            return
        if (step := self._payments.steps.get(payment)) is None:
            raise Violation("dry run is stored", payment)
        if (result := self._payments.results.get(payment)) is None:
            raise Violation("rejected payment is stored", payment)
        for command in (PostPayments((payment,)), *[GetPayment(payment.id)] * (not payment.of)):
            await self._recorder.complete(self._recorder.begin(Operation(command, OTHER_ROUTER)))
        side_chains = [chain for id in self._list_side_ids(payment) if (chain := await self._read_chain(id))]
        _compare_with_stored(payment, result, stored, side_chains)
        side_steps = self._payments.side_steps[payment] = [Step((), step.start_s, step.end_s) for _ in side_chains]
        for own_step, legs in zip((step, *side_steps), (stored, *side_chains), strict=True):
            own_step.item = chain = tuple(_read_leg(leg.transfer) for leg in legs)
            outcomes, moved = [leg.outcome for leg in legs], [number(leg.moved) for leg in legs]
            own_step.response = _format_result(chain, summarize_results(outcomes, moved))
            own_step.booked_s = (max(leg.timestamp for leg in legs) - BEGIN_NS) / NS
            self._history.requests.append(Request(Operation(Batch((chain,))), step.start_s, step.end_s, [own_step]))

    def _list_side_ids(self, payment: Payment) -> list[str]:
        """Return the ids under which a request can store transfers outside its chain."""
        if payment.action == "adjust" and payment.timeout:
            legs = self._payments.results[self._payments.find(payment.of)].legs
            return [derive_id(payment.id, f"extension:{index}") for index in range(len(legs))]
        is_prevented = any(other.prevent and other.of == payment.id for other in self._payments.steps)
        labels = ["rest"] * bool(payment.prevent) + ["prevention"] * is_prevented
        return [derive_id(payment.id, label, keeps_key="_k" in payment.id) for label in labels]


def _list_payments(request: Request) -> Sequence[Payment]:
    return getattr(request.operation.command, "payments", ())


def _list_real_calls(history: History) -> list[_PaymentRequest]:
    calls = (request for request in history.requests if _list_payments(request))
    return [request for request in calls if not request.operation.command.is_dry_run]


def _is_abandoned(request: Request) -> bool:
    return request.operation.is_sent_once and bool(request.faults)


def _compare_with_stored(
    payment: Payment, result: PaymentResult, stored: Sequence[Any], side_chains: Sequence[Sequence[Any]]
) -> None:
    """Require that a result reports what the ledger has stored, and that the legs have the request's fields."""
    own = [leg for leg in stored if not _is_condition(_read_leg(leg.transfer))]
    others = [leg for chain in side_chains for leg in chain if result.is_posted]
    others = [leg for leg in others if leg.outcome == Outcome.POSTED or payment.action == "adjust"]
    posted = [leg for leg in (*own, *others) if leg.outcome == Outcome.POSTED]
    stored_legs = tuple(
        replace(_read_leg(leg.transfer), amount=number(leg.moved) * (leg.outcome == Outcome.POSTED), **_UNREPORTED)
        for leg in (*own, *others)
    )
    if stored_legs != result.legs or all(leg.outcome != Outcome[result.outcome] for leg in stored):
        problem = "differs from its chain"
    elif any(leg.transfer.description != payment.description for leg in (*own, *others)):
        problem = "loses its description"
    elif payment.keyed_legs and any(leg.transfer.id[4:9] != id_of(payment.id)[4:9] for leg in own):
        problem = "has a leg without its placement key"
    elif payment.action == "adjust" and any(leg.transfer.timeout_s != payment.timeout for leg in posted):
        problem = "sets another deadline"
    else:
        return
    raise Violation(f"payment {problem}", f"`{payment}` got {result}, but stored {stored_legs}")


def _is_condition(leg: Leg) -> bool:
    return leg.kind == Kind.POST and Flag.KEEP_REST in leg.flags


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
    split_names = {command.name for command in history.scenario.commands() if isinstance(command, Split)}
    for payment, result in payments.results.items():
        step, side_steps = payments.steps[payment], payments.side_steps[payment]
        if result.outcome == Outcome.RESERVATION_PREVENTED.name and (hold := payments.find(payment.of)):
            require_equal("outcome of a prevented hold", payments.results[hold].is_posted, expected=False)
        step.accounts, step.after = _list_accounts(payments, payment), _list_predecessors(payments, history, payment)
        if payment.prevent and side_steps:  # The prevention is complete only after it has released the other legs.
            (rest,) = side_steps
            rest.accounts, rest.after, step = step.accounts, (step,), rest
        conditions = payments.steps[payment].chain[: len(parse_parts(payment.conditions))]
        side_legs = tuple(leg for other in side_steps if other.response.startswith(POSTED) for leg in other.chain)
        has_split_source = not split_names.isdisjoint(payment.sources.split(","))
        is_contested = _is_contested(payments, history, payment)
        stored[step.chain] = StoredPayment(payment, result, conditions, side_legs, is_contested, has_split_source)
    for _, step in payments.rejections:
        history.requests.append(Request(Operation(step.item), step.start_s, step.end_s, [step]))
    for request in history.requests:
        if isinstance(command := request.operation.command, GetPayment):
            _add_read(payments, history, request)
        elif isinstance(command, PostPayments) and command.is_dry_run:
            _check_dry_run(payments, history, request)
    check_order(history, PaymentRules(stored).predict)


def _list_accounts(payments: _Payments, payment: Payment | None) -> frozenset[str]:
    """Return the accounts of a payment and of the payments that it follows."""
    if payment is None:
        return frozenset()
    names = frozenset([*(name for name, _, _ in parse_parts(payment.sources)), *list_destinations(payment)])
    return names.union(*(_list_accounts(payments, payments.find(id)) for id in payment.followed_ids))


def _list_predecessors(payments: _Payments, history: History, payment: Payment) -> tuple[Step, ...]:
    """Return the steps of the requests of the same payment that precede a request in every call that has sent it.

    A rejection is not stored, so a rejected request can take effect in a later attempt. A lost response can hide the
    rejection of an adjustment, a refund, a request of a basket, or a request that has overtaken its payment.
    """
    step, original = payments.steps[payment], payments.find(payment.of)
    calls = [
        call for call in _list_real_calls(history) if payment in _list_payments(call) and call.start_s < step.end_s
    ]
    earlier = [_list_payments(call)[: _list_payments(call).index(payment)] for call in calls]
    is_known = original is not None and not original.is_basket and payments.steps[original].end_s <= step.start_s
    return tuple(
        payments.steps[other]
        for other in earlier[0]
        if payment.of
        and payment.of in (other.of, other.id)
        and other in payments.results
        and all(other in others for others in earlier)
        and all(other != rejected for rejected, _ in payments.rejections)
        and ((is_known and other.action in ("commit", "release")) or not any(call.faults for call in calls))
    )


def _is_contested(payments: _Payments, history: History, payment: Payment) -> bool:
    """Return whether a concurrent transfer that does not wait for its turn has changed what a request reads.

    A later request reads the legs of its payment, and a balancing payment with shares reads its sources.
    """
    step = payments.steps[payment]
    rivals = [other for other in history.steps if other.response and other is not step and other.overlaps(step)]
    if not payment.of:
        sources = set(payment.sources.split(","))
        names = (name for other in rivals for leg in other.chain for name in (leg.debit, leg.credit))
        is_updated = any(isinstance(other.item, Update | Opening) and other.item.name in sources for other in rivals)
        reads_sources = Flag.BALANCING_DEBIT in payment.flags and list_weights(payment) is not None
        return reads_sources and (is_updated or not sources.isdisjoint(names))
    planned = {own for own in payments.steps.values() if not any(Flag.OR_PREVENT in leg.flags for leg in own.chain)}
    planned.update(*payments.side_steps.values())
    changes = {other for id in payment.followed_ids for other in _list_changes(history, id)}
    return any(other.response.startswith(POSTED) for other in changes.intersection(rivals) - planned)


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
    payment = payments.find(command.of)
    if response is None or response.status == PAYMENT_STATUS_PENDING:
        if payment is not None and payments.steps[payment].end_s <= read.start_s:
            raise Violation("read misses a payment", f"`{command}` got {attempt.fault or 'PENDING'}")
        return
    observed = read_result(response)._replace(amount=0)
    require_equal("payment", observed, payment and payments.results[payment]._replace(amount=0))
    require_equal("status", response.status == PAYMENT_STATUS_RESERVED, parse_amount(response.reserved) > 0)
    if not any(map(read.overlaps, _list_changes(history, command.of))):
        destinations = tuple((read_name(state.account), *_read_amounts(state)) for state in response.destinations)
        changes = sorted(read_name(change.id) for change in response.changes if parse_amount(change.amount))
        read.response = str(PaymentState(*_read_amounts(response), tuple(changes), destinations))
        request.steps = [read]


def _read_amounts(state: Any) -> Iterator[int]:
    return (parse_amount(getattr(state, name)) for name in PaymentState._fields[:-2])


def _check_dry_run(payments: _Payments, history: History, request: _PaymentRequest) -> None:
    """Compare a dry run with its payment, unless another write ran before the payment's outcome."""
    for payment, predicted in request.results.items():
        if (result := payments.results.get(payment)) is None:
            continue
        step = payments.steps[payment]
        span = Step((), request.start_s, step.end_s)
        writes = (other for other in history.steps if isinstance(other.item, tuple | Opening | Update | Expire))
        own_steps = (step, *payments.side_steps[payment])
        if not any(other not in own_steps and other.response is not None and other.overlaps(span) for other in writes):
            # Across groups, a chain with several problems may report any of them.
            is_refused = isinstance(predicted, PaymentResult) and not (predicted.is_posted or result.is_posted)
            if predicted != result and not is_refused:
                raise Violation("dry run differs", f"`{payment}` got {result} instead of {predicted}")
