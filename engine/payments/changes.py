"""Takes a commit, release, adjustment or refund through the steps that `engine.payments` lists.

Until an upgrade from release 0.5.0 is final, the groups keep no payment log. A request then posts its legs without a
stored plan, and the turns of its payment's leader are the only protection against concurrent requests.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from engine.access.callers import may_read_all_ledgers
from engine.core.formats.records import REFERENCE
from engine.core.formats.texts import encode_texts
from engine.core.outcomes import is_conflict
from engine.core.replanning import WITHHOLDING_FLAGS
from engine.messages.opaque_keys import choose_keys
from engine.messages.row_results import RowResult
from engine.messages.texts import select_referenced_texts
from engine.payments import basket_legs, change_legs, successors, unplanned_requests
from engine.payments.baskets import parse_named_amounts
from engine.payments.change_legs import REVERSALS_MAX, ChangeLegs, MoreCommitsNeeded, RefundedPayment
from engine.payments.group_messages import EndTurn, LogEntry, PaymentState, ReadPayment
from engine.payments.open_plans import Appending, append_plan, drop_plan, finish_plan, is_permanent, report_finished
from engine.payments.payment_call import BASKET_NEEDS_LOG, PLANS_MAX, PaymentCall, PlannedPayment
from engine.payments.payment_state import read_state, read_terms
from engine.payments.plans import Base, Plan, decode_plan, describe_change, find_conflict, list_followed_ids
from engine.payments.public_state import build_not_ready, list_commits
from engine.payments.request_fields import add_texts, build_chain, convert_conditions, pack_leg
from engine.payments.results import build_conflict, build_result, describe_result, is_withdrawn, unpack_rows
from engine.payments.stored_legs import Leg, has_several_payees
from engine.payments.terms import BASKET_LABEL, Basket, Terms, derive_terms, has_label
from engine.rpc.faults import (
    MONEY_MAY_HAVE_MOVED,
    NOT_FOUND,
    CallFailed,
    Fault,
    Logged,
    after_unknown,
    outcome_unknown,
)
from postingengine.common.faults import InvalidItem, invalid
from postingengine.common.ids import as_id
from postingengine.common.ledgers import Ledger
from postingengine.common.payments import Adjust, Commit, Payment, Refund
from postingengine.common.rows import RECORD_BYTES, Flag, Kind
from postingengine.common.spelling import format_id
from postingengine.v1.outcome_pb2 import OUTCOME_POSTED
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import PaymentResult

OTHER_PAYMENTS_MAX: Final = 15
"""The most further payments in one refund, because each costs a lookup."""
LOGS_MAX: Final = 64
"""The most payments that one plan is appended to. A chain from PostTransfers can commit the reservations of many."""
USUAL_COMMITS_MAX: Final = 4
"""The number of commits per reservation that a refund reads at first."""
_ID_IN_FLIGHT: Final = outcome_unknown(
    f"an attempt with other legs has taken the id, and has stored nothing yet; {MONEY_MAY_HAVE_MOVED}"
)


class Location(NamedTuple):
    """Where a later request finds its payments. Each payment is an id with the group that coordinates it."""

    named: list[tuple[bytes, int]]
    """The payments that the request names, in its order and with the ids that it uses."""
    logs: list[tuple[bytes, int]]
    """The payments whose plans order the request, ascending. The log of a commit is that of its reservation."""


async def locate_payments(call: PaymentCall, payment: Payment) -> Location:
    """Find the payments that a request follows, with the caller's roles. Raises `CallFailed` or `InvalidItem`."""
    ids, named, logs = list_followed_ids(payment), list[tuple[bytes, int]](), dict[bytes, int]()
    if len(ids) > 1 + OTHER_PAYMENTS_MAX:
        raise invalid(f"others must have at most {OTHER_PAYMENTS_MAX} ids; got {len(ids) - 1}", "others")
    for index, id in enumerate(ids):
        try:
            legs = _require_decided(await call.session.read_legs(id), id)
        except CallFailed as error:
            if error.fault.code != NOT_FOUND:
                raise
            if not index:
                message = f"the earlier payment {format_id(id)} was not found"
                raise CallFailed(error.fault._replace(message=message, field="payment")) from None
            field = f"others[{index - 1}]"
            raise invalid(f"{field} must be the id of a stored transfer; got {format_id(id)}", field) from None
        named.append((id, legs[0].coordinator))
        reservation_ids = _list_committed_reservations(payment, legs)
        if not reservation_ids or any(leg.kind in (Kind.POST, Kind.RESERVE) for leg in legs):
            logs[legs[0].id] = legs[0].coordinator
        while reservation_ids:
            hold = await call.own_session.read_legs(reservation_ids.pop(0))
            logs[hold[0].id], hold_ids = hold[0].coordinator, {leg.id for leg in hold}
            reservation_ids = [other for other in reservation_ids if other not in hold_ids]
            if len(logs) > LOGS_MAX:
                raise invalid(f"payment commits more than {LOGS_MAX} reservations: reverse its legs", "payment")
    return Location(named, sorted(logs.items()))


def _require_decided(legs: list[Leg], named_id: bytes) -> list[Leg]:
    if not all(leg.outcome for leg in legs):
        raise build_not_ready("the earlier payment has no outcome yet")
    if not any(leg.id == named_id for leg in legs):
        raise invalid(f"payment must be the id of a payment; {format_id(named_id)} is that of a condition", "payment")
    return legs


def _list_committed_reservations(payment: Payment, legs: Sequence[Leg]) -> list[bytes]:
    is_refund = isinstance(payment.action, Refund)
    return [leg.followed for leg in legs if is_refund and leg.kind == Kind.COMMIT and leg.is_posted]


class PlannedChange(PlannedPayment):
    """A later request on its way to an outcome. Its coroutines raise `CallFailed` or the client's `Fault`."""

    _plan: Plan
    _amount: int
    _states: list[PaymentState]
    """The state of each named payment."""

    def __init__(self, call: PaymentCall, payment: Payment, location: Location | None) -> None:
        """Without a `location`, the request finds its payments itself."""
        self._call, self._payment, self._location, self._id = call, payment, location, as_id(payment.id)
        self._followed_ids, self._destinations = list_followed_ids(payment), getattr(payment.action, "destinations", ())
        self._commits_max = USUAL_COMMITS_MAX if isinstance(payment.action, Refund) else 0
        self._turn: tuple[bytes, int, bytes] | None = None
        self._only_group: int | None = None
        self._is_stored = self._is_first_attempt = self._is_finished = False
        self._counted_legs = 0
        self._withdrawn_plans = list[Plan]()

    @property
    def _name(self) -> bytes:
        """The name of the request's current plan in the payment log, and of its turn."""
        return self._withdrawn_plans[-1].successor if self._withdrawn_plans else self._id

    async def plan(self) -> PlannedChange | PaymentResult:
        """Return this request with its transfers, or its conflict. The caller must call `close` in any case."""
        call = self._call
        while True:
            logs = await self._read()
            await call.give_way(sum(len(state.legs) for state in self._states))
            self.ledger = ledger = await self._find_ledger()
            change = describe_change(self._payment, ledger)
            self._amount = int(change.amounts[0])
            if own_plan := next((decode_plan(state.own_plan) for state in logs if state.own_plan), None):
                may_be_partial = len(own_plan.bases) > 1 and not call.is_dry_run
                if may_be_partial and await append_plan(call, own_plan) is Appending.OUTDATED:
                    continue
                if conflict := find_conflict(change, own_plan.change):
                    return build_conflict(conflict, ledger)
                self._is_stored = True
                if not await successors.has_successor(call, own_plan):
                    return self._adopt(own_plan)
                self._leave_behind(own_plan)
                continue
            open_plan = next((decode_plan(state.open_plan) for state in logs if state.open_plan), None)
            if open_plan is not None and not call.is_dry_run:
                await self._finish_earlier(open_plan)
                continue
            template = Plan(self._name, change, (), (), 0, (), False, "0", call.caller)
            if any(state.has_request for state in logs) and (match := await self._match_stored_legs()) is not None:
                return self._adopt_match(template, match)
            try:
                plan = await self._build_plan(template)
            except MoreCommitsNeeded:
                self._read_more_commits()
                continue
            if call.is_dry_run or await self._append(plan, logs):
                return self._adopt(self._plan if self._is_stored else replace(plan, has_alternatives=False))

    async def _build_plan(self, template: Plan) -> Plan:
        """Return the plan for the current state. After a withdrawal, that may be the same legs, to be refused."""
        if successors.has_alternatives(self._payment, self._states):
            template = replace(template, has_alternatives=True)
        if not self._withdrawn_plans:
            return self._fill(template, await self._build_legs())
        last = self._withdrawn_plans[-1]
        with suppress(InvalidItem):
            plan = self._fill(template, await self._build_legs())
            is_new = plan.chain != last.chain and len(self._withdrawn_plans) < PLANS_MAX
            if is_new and await successors.may_replace(self._call, self._payment, last):
                return replace(plan, is_replanned=True)
        return replace(successors.confirm(last), caller=template.caller)

    def _leave_behind(self, plan: Plan) -> None:
        """End the turn of a withdrawn plan, so that the next steps concern its successor."""
        self.close()
        self._withdrawn_plans.append(plan)
        self._is_finished = self._is_first_attempt = False

    async def _read(self) -> list[PaymentState]:
        """Read the versions of the payments, and then or at the same time their states. Return the former."""
        call, ids = self._call, self._followed_ids
        self._only_group = await call.groups.cluster.find_only_group(call.deadline_s)
        is_direct = self._location is None and len(ids) == 1 and may_read_all_ledgers(call.context)
        if is_direct and (group := await self._find_coordinator(ids[0])) is not None:  # No roles must be checked.
            state = await self._read_log(ids[0], group, self._commits_max, is_first=True)
            legs = state.legs
            if legs and legs[0].coordinator == group and not _list_committed_reservations(self._payment, legs):
                _require_decided(legs, ids[0])
                self._states = [state]
                return self._states
        location = self._location = self._location or await locate_payments(call, self._payment)
        if len(location.named) == len(location.logs) == 1 and location.named == location.logs:
            self._states = [await self._read_log(*location.logs[0], self._commits_max, is_first=True)]
            logs = self._states
        else:
            logs = [await self._read_log(*log, 0, is_first=log is location.logs[0]) for log in location.logs]
            self._states = [
                await read_state(call, group, ReadPayment(id, commits_max=self._commits_max))
                for id, group in location.named
            ]
        if not all(state.legs for state in (*logs, *self._states)):
            raise build_not_ready("the coordinator of the earlier payment does not have that payment")
        return logs

    async def _find_coordinator(self, id: bytes) -> int | None:
        if self._only_group is not None:
            return self._only_group
        return next((leg.coordinator for leg in await self._call.own_session.look_up([id])), None)

    async def _read_log(self, id: bytes, group: int, commits_max: int, *, is_first: bool) -> PaymentState:
        takes_turn = is_first and not self._call.is_dry_run
        if takes_turn and self._turn != (id, group, self._name):
            self.close()
            self._turn = id, group, self._name
        return await read_state(self._call, group, ReadPayment(id, self._name, takes_turn, commits_max))

    def _read_more_commits(self) -> None:
        if self._commits_max > REVERSALS_MAX:
            problem = f"the refund would reverse more than {REVERSALS_MAX:,} commits and posts"
            raise invalid(f"{problem}: refund it in smaller amounts", "amount")
        self._commits_max = REVERSALS_MAX + 1

    async def _find_ledger(self) -> Ledger:
        call, named_id = self._call, self._followed_ids[0]
        ledger = await call.find_ledger(next(leg.ledger for leg in self._states[0].legs if leg.id == named_id))
        if self._payment.ledger is not None and (stated := await call.find_ledger(self._payment.ledger)) != ledger:
            raise invalid(f"ledger must be {ledger.code}, as in the earlier payment; got {stated.code}", "ledger")
        return ledger

    async def _finish_earlier(self, plan: Plan) -> None:
        try:
            await finish_plan(self._call, plan)
        except CallFailed as error:
            cause = "" if error.fault.group is None else f", because group {error.fault.group} does not respond"
            fault = build_not_ready(f"an earlier request of the payment has no outcome yet{cause}: retry later").fault
            raise CallFailed(fault._replace(group=error.fault.group)) from None

    async def _read_terms(self, state: PaymentState, legs: Sequence[Leg]) -> Terms:
        if len(legs) < len(state.legs):
            return derive_terms(legs)
        if state.terms is None and Flag.FORCE in self._payment.flags:  # An excess may be due to a further destination.
            return await read_terms(self._call, legs)
        is_read = self._only_group is not None or not has_several_payees(legs)
        return await read_terms(self._call, legs, state.terms, is_read=is_read)

    async def _build_legs(self) -> ChangeLegs:
        payment, action, ids = self._payment, self._payment.action, self._followed_ids
        amount = self._amount
        if self._destinations:
            return await self._build_destination_legs()
        if isinstance(action, Refund):
            refunded = list[RefundedPayment]()
            for index, (id, state) in enumerate(zip(ids, self._states, strict=True)):
                change_legs.require_whole_payment(state.legs, id, f"others[{index - 1}]" if index else "payment")
                terms = await self._read_terms(state, state.legs) if action.backwards else None
                if type(terms) is Basket:
                    problem = "backwards cannot be used for a basket, because its fees follow in proportion"
                    raise invalid(f"{problem}: name the destinations to refund", "backwards")
                refunded.append(RefundedPayment(state.legs, list_commits(state), terms))
            legs = change_legs.list_refundable_legs(refunded, self.ledger)
            return change_legs.build_refund(payment.id, action, legs, amount, self.ledger)
        hold = change_legs.select_hold(self._states[0].legs, ids[0])
        change_legs.require_whole_payment(hold, ids[0], "payment")
        if isinstance(action, Adjust):
            if len(hold) > 1 and has_label(hold, BASKET_LABEL):
                hold = basket_legs.overlook_ended_legs(hold)
            return change_legs.build_adjustment(payment.id, action, hold, amount, self.ledger)
        terms = await self._read_terms(self._states[0], hold) if isinstance(action, Commit) else None
        if type(terms) is Basket:
            return basket_legs.build_whole_commit(payment, hold, terms, amount)
        return change_legs.build_ending(payment, hold, terms, amount)

    async def _build_destination_legs(self) -> ChangeLegs:
        payment, ledger, (state,), (id,) = self._payment, self.ledger, self._states, self._followed_ids
        is_refund = isinstance(payment.action, Refund)
        legs = state.legs if is_refund else change_legs.select_hold(state.legs, id)
        change_legs.require_whole_payment(legs, id, "payment")
        named, terms = (
            parse_named_amounts(payment, self._destinations, ledger.scale),
            await self._read_terms(state, legs),
        )
        if is_refund:
            refunded = RefundedPayment(legs, list_commits(state), None)
            return basket_legs.build_refund(payment, refunded, terms, named, ledger)
        return basket_legs.build_ending(payment, legs, terms, named, ledger)

    async def _match_stored_legs(self) -> ChangeLegs | Outcome | None:
        """Compare the request with the legs that its id has in the ledger. Return None if the id has none."""
        call, payment, action = self._call, self._payment, self._payment.action
        if not (stored := await call.session.read_legs_if_stored(self._id)):
            return None
        if stored[0].id != self._id or self._destinations:  # A request with destinations always has a plan.
            return Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
        amount = self._amount
        if isinstance(action, Refund):
            originals = await call.own_session.look_up([leg.followed for leg in stored if leg.kind == Kind.REVERSE])
            payments = [state.legs for state in self._states]
            return unplanned_requests.match_refund(action, amount, payments, stored, originals)
        hold = change_legs.select_hold(self._states[0].legs, self._followed_ids[0])
        if isinstance(action, Adjust):
            return unplanned_requests.match_adjustment(action, amount, hold, stored, self.ledger)
        return unplanned_requests.match_ending(payment, amount, hold, stored)

    def _fill(self, template: Plan, legs: ChangeLegs) -> Plan:
        """Return a plan with the transfers of some legs."""
        payment, conditions = self._payment, convert_conditions(self._payment, self.ledger)
        chain = build_chain(conditions, change_legs.add_request_fields(payment, legs.chain))
        extensions = change_legs.add_request_fields(payment, legs.extensions, are_linked=False)
        return replace(
            template,
            chain=chain,
            condition_count=len(conditions),
            extensions=tuple(pack_leg(leg, is_linked=False) for leg in extensions),
            extends_first=legs.extends_first,
            other_total=str(legs.other_total),
        )

    async def _append(self, plan: Plan, logs: Sequence[PaymentState]) -> bool:
        """Check a new plan and append it. Return False if another plan was first."""
        call, payment = self._call, self._payment
        self._count_legs(plan)
        rows = add_texts(plan.chain + plan.extensions, plan.condition_count, payment.description, payment.metadata)
        if self._withdrawn_plans:
            earlier = (row.data for old in self._withdrawn_plans for row in old.chain + old.extensions)
            call.replace_legs(b"".join(earlier), rows.packed)
        batch = await call.check(rows)
        if any(state.version is None for state in logs):
            if self._destinations:
                raise CallFailed(BASKET_NEEDS_LOG)
            return True
        bases = tuple(Base(state.legs[0].id, state.legs[0].coordinator, state.version or 0) for state in logs)
        plan, texts = replace(plan, bases=bases), b""
        if payment.description or payment.metadata:
            # The text gets the key that the chain will give it, so that a redaction of the chain erases it.
            first_leg = choose_keys(replace(batch, words=batch.words[plan.condition_count : plan.condition_count + 1]))
            texts = encode_texts(select_referenced_texts(first_leg.words, first_leg.texts).items())
            text_key = first_leg.words[0, REFERENCE : REFERENCE + 2].tobytes()
            plan = replace(plan, text_key=text_key, text_group=await self._find_text_group(plan))
            if plan.text_group != bases[0].group:
                await call.groups.log(plan.text_group, LogEntry(None, texts=texts), call.deadline_s)
                texts = b""
        appending = await append_plan(call, plan, texts)
        if appending is Appending.NO_LOG and self._destinations:
            raise CallFailed(BASKET_NEEDS_LOG)
        self._plan, self._is_first_attempt = plan, appending is Appending.NEW
        self._is_stored = appending in (Appending.NEW, Appending.REPEATED)
        return appending is not Appending.OUTDATED

    async def _find_text_group(self, plan: Plan) -> int:
        """Return a group that will store the plan's chain: the coordinator of the original of its first leg."""
        if self._only_group is not None:
            return self._only_group
        ((_, _, _, followed, _),) = unpack_rows(plan.chain[plan.condition_count].data)
        legs = [leg for state in self._states for leg in state.legs if leg.id == followed]
        return (legs or await self._call.own_session.look_up([followed]))[0].coordinator

    def _count_legs(self, plan: Plan) -> None:
        count = len(plan.chain) + len(plan.extensions)
        try:
            self._call.count_legs(count - self._counted_legs)
        except CallFailed as error:
            raise CallFailed(error.fault._replace(logged=Logged.UNKNOWN) if self._is_stored else error.fault) from None
        self._counted_legs = count

    def _adopt_match(self, template: Plan, match: ChangeLegs | Outcome) -> PlannedChange | PaymentResult:
        if isinstance(match, ChangeLegs):
            return self._adopt(self._fill(template, match))
        return build_conflict(match, self.ledger)

    def _adopt(self, plan: Plan) -> PlannedChange:
        self._plan = plan
        self._count_legs(plan)
        self.rows = plan.list_first_rows(self._payment.description, self._payment.metadata)
        return self

    async def post(self) -> PaymentResult:
        """Post the planned transfers by themselves, and return the request's result."""
        results = await self._call.post(self.rows)
        return await (self.post_again(self._call, results) if is_withdrawn(results) else self.complete(results))

    async def post_again(self, call: PaymentCall, results: Sequence[RowResult]) -> PaymentResult:
        """Plan and post again, after a group has withheld a refusal (`engine.core.replanning`)."""
        if not (self._plan.has_alternatives and is_withdrawn(results[-1:])):
            self.rows = self.rows._replace(plan_flags=self.rows.plan_flags & ~WITHHOLDING_FLAGS)
            return await self.post()
        self._is_finished = True
        return await self._post_successor()

    async def _post_successor(self) -> PaymentResult:
        self._leave_behind(self._plan)
        planned = await self.plan()
        return planned if isinstance(planned, PaymentResult) else await self.post()

    async def complete(self, results: Sequence[RowResult]) -> PaymentResult:
        """Post any remaining extensions, and return the request's result."""
        plan, payment, start = self._plan, self._payment, len(results) - len(self._plan.chain)
        chain = self.rows.packed[start * RECORD_BYTES :]
        result = build_result(self.ledger, chain, results[start:], plan.condition_count, int(plan.other_total))
        if result.outcome == OUTCOME_POSTED and plan.extensions:
            extensions = add_texts(plan.extensions, 0, payment.description, payment.metadata)
            extension_results = results[:start] or await self._call.post(extensions)
            for row, item in zip(unpack_rows(extensions.packed), extension_results, strict=True):
                result.legs.append(describe_result(row, item, item.moved or 0, self.ledger))
        self._is_finished = True
        if is_conflict(result.outcome):
            return await self._resolve_conflict(result)
        if self._is_stored:  # Another request may have posted these legs first, so only the plan identifies a retry.
            result.replayed = not self._is_first_attempt
        return result

    async def _resolve_conflict(self, conflict: PaymentResult) -> PaymentResult:
        """Return the result of another plan of this request, or of an attempt without a plan, that has taken the id."""
        if not self._call.is_dry_run and await successors.has_successor(self._call, self._plan):
            return await self._post_successor()
        other_plans = [plan for plan in self._withdrawn_plans if plan.chain != self._plan.chain]
        if posted_plan := await successors.find_stored_plan(self._call, self._id, other_plans):
            self.close()
            self._withdrawn_plans, self._is_first_attempt = [], False
            return await self._adopt(replace(posted_plan, has_alternatives=False, is_replanned=True)).post()
        if (match := await self._match_stored_legs()) is None and not (self._is_stored or self._call.is_dry_run):
            raise CallFailed(_ID_IN_FLIGHT)
        if not isinstance(match, ChangeLegs) or (stored := self._fill(self._plan, match)).chain == self._plan.chain:
            return conflict
        chain = add_texts(stored.chain, stored.condition_count, self._payment.description, self._payment.metadata)
        results = await self._call.post(chain)
        return build_result(self.ledger, chain.packed, results, stored.condition_count, match.other_total)

    async def fail(self, fault: Fault) -> Fault:
        """Drop the plan if its transfers can never be posted. Otherwise another server may still post them."""
        if not (self._is_stored or self._withdrawn_plans) or self._call.is_dry_run:
            return fault
        if self._is_finished or self._plan.request != self._name or not is_permanent(fault):
            return after_unknown(fault)
        try:
            await drop_plan(self._call, self._plan)
        except CallFailed as error:
            return after_unknown(error.fault)
        return fault

    def close(self) -> None:
        """End the request's turn, and report its plan as finished if it is."""
        if self._turn is None:
            return
        (id, group, name), self._turn = self._turn, None
        if self._is_finished and self._is_stored and self._plan.request == name:
            report_finished(self._call, self._plan, id)
        else:
            self._call.groups.end_turn(group, EndTurn(id, name))
