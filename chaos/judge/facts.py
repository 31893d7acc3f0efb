"""Derives from a history which payments took effect, and when each outcome became known.

A payment is a single transfer or a chain, sent one or more times under the same ids. It took effect at some point
between its first request and its first response. The checks assume nothing else about that point.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain
from typing import Any, Final

from chaos.history import BALANCES, POST, STATEMENT, History, LegResult, RecordedCall, RecordedLeg

NEVER: Final = 1 << 62
AMOUNT_ALL: Final = (1 << 128) - 1
NS_PER_S: Final = 10**9
SIDES: Final = ("debit", "credit")
POSTED: Final = "POSTED"
ABORTED: Final = "CHAIN_ABORTED"
"""The outcome of a cross-group transaction that was aborted because its route changed between two attempts."""
ID_REUSED_PREFIX: Final = "ID_REUSED_WITH_DIFFERENT_"


@dataclass(slots=True)
class ObservedPayment:
    """A transfer or chain, with the responses to all attempts to post it."""

    sent_legs: tuple[RecordedLeg, ...]
    first_sent_ns: int
    responses: list[tuple[int, list[LegResult]]] = field(default_factory=list)
    """The (arrival time, result per transfer) of each response to this payment, in order of arrival."""
    had_unknown_attempt: bool = False
    """Whether any attempt ended with an unknown outcome, so that the payment may have taken effect."""
    legs: tuple[RecordedLeg, ...] = ()
    """The effects of `sent_legs` (see `resolve_legs`)."""
    is_unsupported: bool = False
    """Whether the cluster reported that it can never run this payment, so that no attempt may have taken effect."""

    @property
    def first_response_ns(self) -> int:
        """When the first response arrived, or `NEVER` if there was none."""
        return self.responses[0][0] if self.responses else NEVER

    @property
    def first_results(self) -> list[LegResult] | None:
        """The first response, with one result per leg, or None if there was none."""
        return self.responses[0][1] if self.responses else None

    @property
    def leg_results(self) -> Iterator[tuple[RecordedLeg, LegResult]]:
        """Each leg with its result in the first response. An unanswered payment has no results."""
        return zip(self.legs, self.first_results or (), strict=False)

    @property
    def booked_ns(self) -> int:
        """The booking timestamp in the first response, or `NEVER` if there was no response."""
        return self.responses[0][1][0].timestamp if self.responses else NEVER

    @property
    def took_effect(self) -> bool | None:
        """Whether the payment was posted, or None if its outcome is unknown."""
        if self.responses:
            return self.responses[0][1][0].outcome == POSTED
        return None if self.had_unknown_attempt and not self.is_unsupported else False

    @property
    def may_have_posted(self) -> bool:
        """Whether the payment was posted or its outcome is unknown."""
        return self.took_effect is not False

    @property
    def outcome_text(self) -> str:
        """The first reported outcome of a payment that did not take effect, worded for use in a violation message."""
        return self.responses[0][1][0].outcome if self.responses else "an error saying that nothing was logged"

    def __str__(self) -> str:
        """Describe the payment by the kind, id, amount and accounts of its first transfer."""
        first_leg = self.legs[0]
        suffix = f", the first of {len(self.legs)}" if len(self.legs) > 1 else ""
        return (
            f"{first_leg.kind} {first_leg.id} ({first_leg.amount} from {first_leg.debit} to {first_leg.credit}{suffix})"
        )


class HistoryFacts:
    """The payments, reads and account properties derived from one history."""

    def __init__(self, history: History) -> None:
        """Group the history's posts into payments, and index them by transfer id and reservation id."""
        self.history = history
        payments: dict[tuple[RecordedLeg, ...], ObservedPayment] = {}
        for call in history.calls:
            if call.operation == POST:
                _add_attempt(payments.setdefault(call.legs, ObservedPayment(call.legs, call.sent_ns)), call)
        for payment in payments.values():
            payment.responses.sort(key=lambda answer: answer[0])
            payment.legs = resolve_legs(payment.sent_legs, payment.first_results)
        self.payments = list(payments.values())
        self.by_id: dict[str, list[ObservedPayment]] = {}
        """For each transfer id, all distinct payments that used it."""
        self.dependent_legs: dict[str, list[tuple[ObservedPayment, RecordedLeg]]] = {}
        """For each reservation id, the transfers that tried to commit or release it, each with the payment that
        contained it.
        """
        self.adjustments: dict[str, list[tuple[ObservedPayment, RecordedLeg]]] = {}
        self.reversals: dict[str, list[tuple[ObservedPayment, RecordedLeg]]] = {}
        indexes = {"ADJUST": self.adjustments, "REVERSE": self.reversals}
        for payment in self.payments:
            for leg in payment.legs:
                self.by_id.setdefault(leg.id, []).append(payment)
                if leg.of:
                    indexes.get(leg.kind, self.dependent_legs).setdefault(leg.of, []).append((payment, leg))
        self.forced_accounts = {leg.debit for payment in self.payments for leg in payment.legs if "FORCE" in leg.flags}
        """The accounts that may exceed their limits, because a transfer with FORCE has debited them."""
        self.multi_group_accounts = {
            call.names[0] for call in self.answered_calls(STATEMENT) if len({line.group for line in call.result}) > 1
        }
        """The accounts whose statement lines come from several groups, because they were split or moved."""
        self.split_accounts = self.multi_group_accounts | {
            name for _, name, balance in self.iter_read_results(BALANCES) if balance.overdraft is None
        }
        """Those accounts, and the accounts that a read has shown as split."""
        self.overdrafts = {name for _, name, balance in self.iter_read_results(BALANCES) if balance.overdraft}
        """The accounts whose balance reads showed an overdraft limit, which someone other than the chaos workload must
        have set.
        """
        booked_ids = (line.id for call in self.answered_calls(STATEMENT) for line in call.result)
        self.unrecorded_ids = (
            {id for id in booked_ids if id not in self.by_id} if history.was_interrupted else set[str]()
        )
        """The transfer ids that appear in statements but are missing from an interrupted history."""

    def answered_calls(self, do: str) -> Iterable[RecordedCall]:
        """Return the recorded calls of the operation `do`, such as "post" or "balances", that received a response."""
        return (call for call in self.history.calls if call.operation == do and call.result is not None)

    def iter_read_results(self, *operations: str) -> Iterator[tuple[RecordedCall, str, Any]]:
        """Yield the call, the name and the result for each account or transfer of the answered reads."""
        for call in chain.from_iterable(map(self.answered_calls, operations)):
            for name, result in zip(call.names, call.result, strict=True):
                yield call, name, result

    def find_posted_payment(self, id: str) -> ObservedPayment | None:
        """Return the payment that took effect under a transfer id, or None."""
        return next((payment for payment in self.by_id.get(id, ()) if payment.took_effect), None)

    def find_leg(self, id: str) -> RecordedLeg | None:
        """Return the recorded transfer that first used a transfer id, or None if the id was never sent."""
        payments = self.by_id.get(id)
        return next((leg for leg in payments[0].legs if leg.id == id), None) if payments else None

    def list_totals(self, reservation: RecordedLeg, from_ns: int = 0, until_ns: int = NEVER) -> list[int]:
        """Return each total that a reservation may have had in a period, given its adjustments."""
        adjustments = [pair for pair in self.adjustments.get(reservation.id, ()) if pair[0].may_have_posted]
        finished = (payment for payment, _ in adjustments if payment.first_response_ns < from_ns)
        replaced_ns = max((payment.first_sent_ns for payment in finished), default=-1)
        return [reservation.amount] * (replaced_ns < 0) + [
            leg.amount
            for payment, leg in adjustments
            if payment.first_sent_ns < until_ns and payment.first_response_ns >= replaced_ns
        ]

    def list_new_timeouts(self, reservation_id: str) -> list[tuple[ObservedPayment, RecordedLeg]]:
        """Return the adjustments that may have replaced a reservation's deadline."""
        adjustments = self.adjustments.get(reservation_id, ())
        return [(payment, leg) for payment, leg in adjustments if payment.may_have_posted and leg.expires_s]


class RunningTotal:
    """A running total of timestamped amounts that can be queried at any time."""

    def __init__(self, dated: Iterable[tuple[int, int]]) -> None:
        """Build the running total from (time in nanoseconds, amount) pairs, which `dated` may yield in any order."""
        ordered_amounts = sorted(dated)
        self._times = [time for time, _ in ordered_amounts]
        self._totals: Sequence[int] = [0, *accumulate(amount for _, amount in ordered_amounts)]

    def before(self, time_ns: int) -> int:
        """Return the sum of the amounts whose time is before `time_ns`."""
        return self._totals[bisect_left(self._times, time_ns)]


class Periods:
    """A set of periods, each given by its first and last nanosecond."""

    def __init__(self, periods: Sequence[tuple[int, int]]) -> None:
        """Index the periods, which may overlap and may come in any order."""
        self._starts = RunningTotal((start_ns, 1) for start_ns, _ in periods)
        self._ends = RunningTotal((end_ns, 1) for _, end_ns in periods)

    def overlap(self, from_ns: int, until_ns: int) -> bool:
        """Return whether any of the periods shares an instant with the given one."""
        return self._starts.before(until_ns + 1) > self._ends.before(from_ns)


def moves_money(leg: RecordedLeg) -> bool:
    """Return whether a leg moves money, rather than only reserving or releasing it."""
    return leg.kind in ("POST", "COMMIT", "REVERSE")


def is_permanent(result: LegResult) -> bool:
    """Return whether the outcome is stored permanently under the transfer's id."""
    return result.outcome != ABORTED and not result.outcome.startswith(ID_REUSED_PREFIX)


def is_variable(leg: RecordedLeg) -> bool:
    """Return whether the accounts' balances determine a leg's amount."""
    return "BALANCING" in leg.flags or "REMAINDER" in leg.flags


def resolve_legs(legs: Sequence[RecordedLeg], results: Sequence[LegResult] | None) -> tuple[RecordedLeg, ...]:
    """Return legs whose `debit` is the paying account, even in a reversal, and whose `amount` is the amount moved.

    A leg that is not known to be posted keeps its requested amount, which is an upper bound.
    """
    resolved = [leg._replace(debit=leg.credit, credit=leg.debit) if leg.kind == "REVERSE" else leg for leg in legs]
    for index, (leg, result) in enumerate(zip(legs, results or (), strict=False)):
        if result.outcome == POSTED and result.moved is not None and (leg.amount == AMOUNT_ALL or is_variable(leg)):
            resolved[index] = resolved[index]._replace(amount=result.moved)
    return tuple(resolved)


def _add_attempt(payment: ObservedPayment, call: RecordedCall) -> None:
    payment.first_sent_ns = min(payment.first_sent_ns, call.sent_ns)
    if call.result is not None and call.responded_ns is not None:
        payment.responses.append((call.responded_ns, call.result))
    elif call.unsupported:
        payment.is_unsupported = True
    elif call.unknown:
        payment.had_unknown_attempt = True
