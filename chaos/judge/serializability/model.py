"""The ledger's rules, which translate each payment and linearizable read into changes and conditions on counters.

An account has the counters "debits", "credits", "reserved debits" and "reserved credits". Its "funds" are its
"balance" minus its reserved debits. Its "exposure" is its balance plus its reserved credits, which a maximum balance
limits. A day that the run locks has the counter "locked".
A transfer has the counters "posted" (0 or 1) and "reversed". A reservation also has "remaining" and "ended" (0 or 1).

The counters ignore expiries. A condition allows for them instead (see `ReservationEffects`).
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import starmap
from math import inf
from typing import Final

from chaos.history import (
    BALANCES,
    HOLDS,
    LOCK,
    LOOKUPS,
    Control,
    ObservedReservation,
    ObservedTransfer,
    RecordedCall,
    RecordedLeg,
)
from chaos.judge.control_periods import ControlPeriods
from chaos.judge.facts import (
    AMOUNT_ALL,
    NEVER,
    POSTED,
    HistoryFacts,
    ObservedPayment,
    Periods,
    is_variable,
    moves_money,
)
from chaos.judge.locks import is_covered
from chaos.judge.serializability.clocks import ClusterClock
from chaos.judge.serializability.operations import Condition, CounterKey, Operation
from chaos.judge.serializability.reservations import ReservationEffects

AT_MOST, AVAILABLE, NEGATIVE = 1, 2, 4
"""The bits of a condition's code, as transfer.proto defines them."""
BALANCE_QUANTITIES: Final = ("debits", "credits", "reserved debits", "reserved credits")
EXPIRY_EFFECTS: Final = {
    "reserved debits": ("debit", -1),
    "funds": ("debit", 1),
    "reserved credits": ("credit", -1),
    "exposure": ("credit", -1),
}
"""For each quantity that an expiry changes, the account's side of the reservation and the sign of the change."""


class LedgerModel:
    """Translates one history into operations."""

    def __init__(self, facts: HistoryFacts) -> None:
        """Collect the facts that the rules need beyond a single response."""
        self._facts, self._periods, self._clock = facts, ControlPeriods(facts), ClusterClock(facts)
        self._reservations = ReservationEffects(facts)
        groups = {result.group for payment in facts.payments for result in payment.first_results or ()}
        groups |= {balance.group or 0 for call in facts.answered_calls(BALANCES) for balance in call.result}
        self._has_several_groups = len(groups) > 1
        self._split_accounts = facts.split_accounts
        self._forced = _index_forced_legs(facts) if self._has_several_groups else {}
        self._changed_accounts = facts.overdrafts | _find_changed_accounts(facts)
        self._tested_accounts = {leg.debit for payment in facts.payments for leg in payment.legs if leg.is_condition}
        self._locks = sorted(facts.answered_calls(LOCK), key=lambda lock: lock.time)
        self._unknown_since_ns: dict[str, int] = {}
        """For each account or transfer id, when the first payment with an unknown effect on it was sent."""
        for payment in sorted(filter(_has_unknown_effect, facts.payments), key=lambda payment: payment.first_sent_ns):
            for leg in payment.legs:
                for subject in (leg.id, leg.of, leg.debit, leg.credit):
                    self._unknown_since_ns.setdefault(subject, payment.first_sent_ns)

    def iter_operations(self) -> Iterator[Operation]:
        """Yield an operation for each payment, each lock, each read of balances, and each id of a lookup."""
        for lock in self._locks:
            description, changes = f"call {lock.number} locked a day", {_name_counter(lock): 1}
            yield Operation(description, lock.sent_ns, lock.responded_ns or 0, changes=changes)
        for payment in self._facts.payments:
            if payment.responses or payment.may_have_posted:
                yield self._translate_payment(payment)
        yield from map(self._translate_balances, self._facts.answered_calls(BALANCES))
        yield from starmap(self._translate_lookup, self._facts.iter_read_results(HOLDS, LOOKUPS))

    def _require(self, operation: Operation, counter: CounterKey, low: float, high: float) -> None:
        """Add a condition on the value of a counter after the expiries and the operation's changes so far."""
        subject, quantity = counter
        if self._unknown_since_ns.get(subject, NEVER) <= operation.responded_ns:
            operation.is_skipped = True
            return
        if quantity in EXPIRY_EFFECTS:
            side, sign = EXPIRY_EFFECTS[quantity]
            expired = self._reservations.bound_expired(subject, side, operation.sent_ns, operation.responded_ns)
            change_min, change_max = sorted(sign * amount for amount in expired)
            low, high = low - change_max, high - change_min
        own_change = operation.changes.get(counter, 0)
        operation.conditions.append(Condition(counter, low - own_change, high - own_change))

    # Reads.

    def _translate_balances(self, call: RecordedCall) -> Operation:
        balances = list(zip(call.names, call.result, strict=True))
        description = f"call {call.number} read the balance of {', '.join(call.names)}"
        operation = Operation(description, call.sent_ns, call.responded_ns or 0)
        # Across groups, a read of several, split or busy accounts relies on the order of booking times.
        if self._has_several_groups and self._clock.skewed.overlap(operation.sent_ns, operation.responded_ns):
            operation.is_skipped = True
            return operation
        for name, balance in balances:
            for quantity, value in zip(BALANCE_QUANTITIES, balance, strict=False):
                self._require(operation, (name, quantity), value, value)
        return operation

    def _translate_lookup(
        self, call: RecordedCall, id: str, result: ObservedReservation | ObservedTransfer
    ) -> Operation:
        if isinstance(result, ObservedTransfer):
            text, values = result.outcome, dict[str, int]()
            if result.outcome != "UNSPECIFIED":
                values["posted"] = int(result.outcome == POSTED)
            if result.outcome == POSTED and result.reversed is not None:
                values["reversed"] = result.reversed
        else:
            text, values = f"{result.state} with {result.remaining} left", {"posted": int(result.state != "NONE")}
            # During its expiry, a reservation is shown as open with the amount that a lagging group still holds.
            if result.state != "EXPIRED" and not (result.state == "OPEN" and id in self._reservations.expiring_ids):
                values["remaining"] = result.remaining
            if result.state != "COMMITTED":  # Partial commits can also use up a reservation.
                values["ended"] = int(result.state == "RELEASED")
        operation = Operation(f"call {call.number} found {id} as {text}", call.sent_ns, call.responded_ns or 0)
        for quantity, value in values.items():
            self._require(operation, (id, quantity), value, value)
        return operation

    # Payments.

    def _translate_payment(self, payment: ObservedPayment) -> Operation:
        booked_ns = payment.booked_ns - self._clock.offset_ns
        operation = Operation(_describe(payment), payment.first_sent_ns, payment.first_response_ns, booked_ns)
        if _has_unknown_effect(payment):
            operation.is_skipped = True
        elif payment.took_effect:
            unpaid = 0
            for sent_leg, leg in zip(payment.sent_legs, payment.legs, strict=True):
                if leg.is_condition:
                    self._require_balance(operation, sent_leg, is_met=True)
                    self._add_changes(operation, leg, 0)
                    continue
                if lock := next((lock for lock in self._locks if is_covered(leg, lock)), None):
                    self._require(operation, _name_counter(lock), 0, 0)
                unpaid = (unpaid if "REMAINDER" in leg.flags else sent_leg.amount) - leg.amount
                self._require_original(operation, leg, takes_all=sent_leg.amount == AMOUNT_ALL)
                self._require_limits(operation, payment, leg, is_capped=unpaid > 0)
                self._add_changes(operation, leg, self._reservations.reserved_changes.get(leg.id, 0))
        else:
            self._explain_refusal(operation, payment)
            operation.changes.clear()
        return operation

    def _add_changes(self, operation: Operation, leg: RecordedLeg, reserved: int) -> None:
        moved = leg.amount if moves_money(leg) else 0
        for counter, change in (
            ((leg.debit, "debits"), moved),
            ((leg.debit, "reserved debits"), reserved),
            ((leg.debit, "funds"), -moved - reserved),
            ((leg.debit, "exposure"), -moved),
            ((leg.debit, "balance"), -moved * (leg.debit in self._tested_accounts)),
            ((leg.credit, "balance"), moved * (leg.credit in self._tested_accounts)),
            ((leg.credit, "credits"), moved),
            ((leg.credit, "reserved credits"), reserved),
            ((leg.credit, "funds"), moved),
            ((leg.credit, "exposure"), moved + reserved),
            ((leg.id, "posted"), 1),
            ((leg.of or leg.id, "remaining"), reserved),
            ((leg.of, "ended"), int(leg.id in self._reservations.ending_ids)),
            ((leg.of, "reversed"), moved if leg.kind == "REVERSE" else 0),
        ):
            if change:
                operation.changes[counter] = operation.changes.get(counter, 0) + change

    def _require_balance(self, operation: Operation, condition: RecordedLeg, *, is_met: bool) -> None:
        """Require that an account meets or misses a condition, unless a split or an overdraft limit may interfere."""
        if condition.debit in self._split_accounts or condition.debit in self._changed_accounts:
            return
        bound = -condition.amount if condition.code & NEGATIVE else condition.amount
        met, missed = (
            ((-inf, bound), (bound + 1, inf)) if condition.code & AT_MOST else ((bound, inf), (-inf, bound - 1))
        )
        counter = condition.debit, "funds" if condition.code & AVAILABLE else "balance"
        self._require(operation, counter, *(met if is_met else missed))

    def _require_original(self, operation: Operation, leg: RecordedLeg, *, takes_all: bool) -> None:
        """Require that the original of a posted leg exists, and that a reservation is open and covers a commit."""
        if leg.of:
            self._require(operation, (leg.of, "posted"), 1, 1)
        if leg.of and leg.kind != "REVERSE":
            self._require(operation, (leg.of, "ended"), 0, 0)
        if leg.kind == "COMMIT":
            self._require(operation, (leg.of, "remaining"), leg.amount, leg.amount if takes_all else inf)

    def _require_limits(
        self, operation: Operation, payment: ObservedPayment, leg: RecordedLeg, *, is_capped: bool
    ) -> None:
        """Require that a posted leg fits both accounts, and that a balancing leg could not have moved more."""
        if leg.kind in ("COMMIT", "RELEASE") or not self._knows_limits(leg):
            return
        amount = self._reservations.reserved_changes.get(leg.id, 0) if leg.kind == "ADJUST" else leg.amount
        period = operation.sent_ns, operation.responded_ns
        # FORCE does not wait for a prepared leg, so a concurrent one can take the funds or room that the leg has found.
        sides = self._forced.keys() & {(leg.debit, "debit"), (leg.credit, "credit")}
        is_forced = "FORCE" in leg.flags or any(self._forced[side].overlap(*period) for side in sides)
        # A balancing leg locks only one bucket of a split account.
        balances_debit = "BALANCING_DEBIT" in leg.flags and leg.debit not in self._split_accounts
        balances_credit = "BALANCING_CREDIT" in leg.flags and leg.credit not in self._split_accounts
        has_added_limit = self._periods.find_certain(Control.BALANCE_LIMIT, leg.debit, *period)
        is_limited = self._facts.history.accounts[leg.debit].is_limited or has_added_limit
        has_maximum = self._periods.find_certain(Control.BALANCE_MAX, leg.credit, *period)
        # Without a maximum, BALANCING_CREDIT stops at a balance of zero.
        maxima = self._list_maxima(payment, leg) + ([] if has_maximum else [0])
        if amount > 0 and (balances_debit or (is_limited and not is_forced)):
            self._require(operation, (leg.debit, "funds"), amount, inf)
        if amount > 0 and (balances_credit or (has_maximum and not is_forced)):
            self._require(operation, (leg.credit, "exposure"), -inf, max(maxima) - amount)
        if is_capped and balances_debit and "BALANCING_CREDIT" not in leg.flags:
            self._require(operation, (leg.debit, "funds"), -inf, amount)
        if is_capped and balances_credit and "BALANCING_DEBIT" not in leg.flags:
            self._require(operation, (leg.credit, "exposure"), min(maxima) - amount, inf)

    def _explain_refusal(self, operation: Operation, payment: ObservedPayment) -> None:
        """Require the reason of a refusal, unless it depends on amounts that a refused payment does not report."""
        for leg, result in zip(payment.legs, payment.responses[0][1], strict=True):
            if leg.is_condition:
                if result.outcome == "CONDITION_FAILED":
                    self._require_balance(operation, leg, is_met=False)
                continue
            if result.outcome in ("RESERVATION_ALREADY_COMMITTED", "RESERVATION_ALREADY_RELEASED"):
                self._require(operation, (leg.of, "remaining"), 0, 0)
            elif result.outcome == "AMOUNT_EXCEEDS_RESERVATION":
                self._require(operation, (leg.of, "remaining"), -inf, leg.amount - 1)
            if leg.kind in ("COMMIT", "RELEASE", "ADJUST") or is_variable(leg) or leg.amount == AMOUNT_ALL:
                return
            maxima = self._list_maxima(payment, leg)
            if result.outcome == "INSUFFICIENT_FUNDS" and self._knows_limits(leg):
                self._require(operation, (leg.debit, "funds"), -inf, leg.amount - 1)
            elif result.outcome == "CREDIT_LIMIT_EXCEEDED" and maxima and self._knows_limits(leg):
                self._require(operation, (leg.credit, "exposure"), min(maxima) - leg.amount + 1, inf)
            if result.outcome != "CHAIN_FAILED":
                return
            self._add_changes(operation, leg, leg.amount if leg.kind == "RESERVE" else 0)

    def _list_maxima(self, payment: ObservedPayment, leg: RecordedLeg) -> list[int]:
        return [update.balance_max for update in self._periods.list_possible(Control.BALANCE_MAX, leg.credit, payment)]

    def _knows_limits(self, leg: RecordedLeg) -> bool:
        """Return whether a leg's limits are known and exact. A bucket may not know that FORCE overdrew its account."""
        may_miss_debt = leg.debit in self._facts.forced_accounts and leg.debit in self._split_accounts
        return not may_miss_debt and self._changed_accounts.isdisjoint((leg.debit, leg.credit))


def _name_counter(lock: RecordedCall) -> CounterKey:
    return f"the day before {lock.time}", "locked"


def _has_unknown_effect(payment: ObservedPayment) -> bool:
    if not payment.took_effect:
        return payment.took_effect is None
    results = zip(payment.sent_legs, payment.responses[0][1], strict=True)
    return any(result.moved is None and (is_variable(leg) or leg.amount == AMOUNT_ALL) for leg, result in results)


def _index_forced_legs(facts: HistoryFacts) -> dict[tuple[str, str], Periods]:
    """Return the calls of the posted legs with FORCE, by account and side."""
    calls = defaultdict[tuple[str, str], list[tuple[int, int]]](list)
    for payment in facts.payments:
        for leg in payment.legs:
            if payment.took_effect and "FORCE" in leg.flags:
                for side in ((leg.debit, "debit"), (leg.credit, "credit")):
                    calls[side].append((payment.first_sent_ns, payment.first_response_ns))
    return {side: Periods(periods) for side, periods in calls.items()}


def _find_changed_accounts(facts: HistoryFacts) -> set[str]:
    """Return the accounts whose versions show an update from outside the run, which may have changed their limits."""
    updates = {(call.names[0], call.update.version) for call in facts.history.calls if call.update}
    update_counts = Counter(name for name, _ in updates)
    return {name for _, name, balance in facts.iter_read_results(BALANCES) if balance.version > 1 + update_counts[name]}


def _describe(payment: ObservedPayment) -> str:
    return "; ".join(
        f"{leg.kind} {leg.id} of {leg.amount} from {leg.debit} to {leg.credit}"
        f"{leg.flags and f' ({leg.flags})'}: {result.outcome}"
        for leg, result in payment.leg_results
    )
