"""Derives from a history which payments took effect, and when each outcome became known.

A payment is a single transfer or a chain, sent one or more times under the same ids. It took effect at some point
between its first request and its first response. The checks assume nothing else about that point.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

from chaos.history import BALANCES, POST, STATEMENT, Call, History, Leg, Told

NEVER: Final = 1 << 62
POSTED: Final = "POSTED"
REUSED: Final = "ID_REUSED_WITH_DIFFERENT_"


@dataclass(slots=True)
class Payment:
    """A transfer or chain, with the responses to all attempts to post it."""

    legs: tuple[Leg, ...]
    asked_ns: int
    answers: list[tuple[int, list[Told]]] = field(default_factory=list)
    """The (time, result per leg) of each response, in order of arrival."""
    is_open: bool = False
    """Whether any attempt ended with an unknown outcome, so that the payment may have taken effect."""

    @property
    def known_ns(self) -> int:
        """When the first response arrived, or `NEVER` if there was none."""
        return self.answers[0][0] if self.answers else NEVER

    @property
    def told(self) -> list[Told] | None:
        """The first response, with one result per leg, or None if there was none."""
        return self.answers[0][1] if self.answers else None

    @property
    def booked_ns(self) -> int:
        """The booking timestamp in the first response, or `NEVER` if there was no response."""
        return self.answers[0][1][0].timestamp if self.answers else NEVER

    @property
    def took_effect(self) -> bool | None:
        """Whether the payment was posted, or None if its outcome is unknown."""
        if self.answers:
            return self.answers[0][1][0].outcome == POSTED
        return None if self.is_open else False

    @property
    def may_have(self) -> bool:
        """Whether the payment was posted or its outcome is unknown."""
        return self.took_effect is not False

    @property
    def said(self) -> str:
        """The first reported outcome of a payment that did not take effect, worded for use in a finding."""
        return self.answers[0][1][0].outcome if self.answers else "an error saying that nothing was logged"

    def __str__(self) -> str:
        """Describe the payment by its first leg."""
        first = self.legs[0]
        more = f", the first of {len(self.legs)}" if len(self.legs) > 1 else ""
        return f"{first.kind} {first.id} ({first.amount} from {first.debit} to {first.credit}{more})"


class Facts:
    """The payments, reads and account properties derived from one history."""

    def __init__(self, history: History) -> None:
        """Group the history's posts into payments, and index them by transfer id and reservation id."""
        self.history = history
        payments: dict[tuple[Leg, ...], Payment] = {}
        for call in history.calls:
            if call.do == POST:
                _add(payments.setdefault(call.legs, Payment(call.legs, call.asked_ns)), call)
        for payment in payments.values():
            payment.answers.sort(key=lambda answer: answer[0])
        self.payments = list(payments.values())
        self.by_id: dict[str, list[Payment]] = {}
        """For each transfer id, all distinct payments that used it."""
        self.followers: dict[str, list[tuple[Payment, Leg]]] = {}
        """For each reservation id, the legs that tried to commit or release it, with their payments."""
        for payment in self.payments:
            for leg in payment.legs:
                self.by_id.setdefault(leg.id, []).append(payment)
                if leg.of:
                    self.followers.setdefault(leg.of, []).append((payment, leg))

        self.spread = {call.names[0] for call in self.reads(STATEMENT) if len({line.group for line in call.told}) > 1}
        """The accounts whose statement lines come from several groups, because they were split or moved."""
        self.overdrafts = {
            name
            for call in self.reads(BALANCES)
            for name, balance in zip(call.names, call.told, strict=True)
            if balance.overdraft
        }
        """The accounts that were given an overdraft from outside the run."""
        booked = (line.id for call in self.reads(STATEMENT) for line in call.told)
        self.lacking = {id for id in booked if id not in self.by_id} if history.is_cut else set[str]()
        """The transfer ids that appear in statements but are missing from an interrupted history."""

    def reads(self, do: str) -> Iterable[Call]:
        """Return the calls of one operation that received a response."""
        return (call for call in self.history.calls if call.do == do and call.told is not None)

    def effective(self, id: str) -> Payment | None:
        """Return the payment that took effect under a transfer id, or None."""
        return next((payment for payment in self.by_id.get(id, ()) if payment.took_effect), None)

    def leg(self, id: str) -> Leg | None:
        """Return the leg that first used a transfer id, or None if the id was never sent."""
        payments = self.by_id.get(id)
        return next((leg for leg in payments[0].legs if leg.id == id), None) if payments else None


class Sums:
    """A running total of timestamped amounts that can be queried at any time."""

    def __init__(self, dated: Iterable[tuple[int, int]]) -> None:
        """`dated` yields (time in nanoseconds, amount) pairs in any order."""
        ordered = sorted(dated)
        self._times = [time for time, _ in ordered]
        self._totals: Sequence[int] = [0, *accumulate(amount for _, amount in ordered)]

    def before(self, time_ns: int) -> int:
        """Return the sum of the amounts whose time is before `time_ns`."""
        return self._totals[bisect_left(self._times, time_ns)]


def moves(leg: Leg) -> bool:
    """Return whether a leg moves money, rather than only reserving or releasing it."""
    return leg.kind in ("POST", "COMMIT")


def _add(payment: Payment, call: Call) -> None:
    payment.asked_ns = min(payment.asked_ns, call.asked_ns)
    if call.told is not None and call.answered_ns is not None:
        payment.answers.append((call.answered_ns, call.told))
    elif call.unknown:
        payment.is_open = True
