"""Derives how each transfer changed its reservation, and which amounts may have expired at a given time."""

from bisect import bisect_right
from collections import defaultdict

from chaos.history import BALANCES, RecordedLeg
from chaos.judge.facts import NEVER, SIDES, HistoryFacts, ObservedPayment, RunningTotal


class ReservationEffects:
    """The effects of a history's posted reservations, adjustments, commits and releases.

    An expiry has no request that bounds its time, and the cluster's clocks may be wrong. A reservation that no transfer
    ended may therefore have expired at any time after its last use, until a read proves that it has.
    """

    def __init__(self, facts: HistoryFacts) -> None:
        """Follow each posted reservation from its start to its end."""
        self.reserved_changes: dict[str, int] = {}
        """The change to the reserved amount, by transfer id."""
        self.ending_ids: set[str] = set()
        """The ids of the transfers that ended a reservation."""
        self.expiring_ids: set[str] = set()
        """The ids of the reservations that were left to expire."""
        self._reads = defaultdict[tuple[str, str], list[tuple[int, int, int]]](list)
        for call in sorted(facts.answered_calls(BALANCES), key=lambda call: call.sent_ns):
            for name, balance in zip(call.names, call.result, strict=True):
                for side, reserved in zip(SIDES, (balance.debits_reserved, balance.credits_reserved), strict=True):
                    self._reads[name, side].append((call.sent_ns, call.responded_ns or 0, reserved))
        expiries = defaultdict[tuple[str, str], list[tuple[int, int, int]]](list)
        for payment in facts.payments:
            for leg in payment.legs:
                if leg.kind != "RESERVE" or not payment.took_effect:
                    continue
                uses = [(payment, leg), *_list_uses(facts, leg.id)]
                if remaining := self._follow([use for _, use in uses]):
                    self.expiring_ids.add(leg.id)
                    earliest_ns = max(user.first_sent_ns for user, _ in uses)
                    used_ns = max(user.first_response_ns for user, _ in uses)
                    for key in zip((leg.debit, leg.credit), SIDES, strict=True):
                        expiries[key].append((earliest_ns, self._find_proof_ns(key, used_ns, remaining), remaining))
        self._expired = {
            key: (RunningTotal(row[1:] for row in rows), RunningTotal(row[::2] for row in rows))
            for key, rows in expiries.items()
        }

    def bound_expired(self, name: str, side: str, from_ns: int, until_ns: int) -> tuple[int, int]:
        """Return the lowest and highest total that can have expired on one side of an account during a period."""
        if (name, side) not in self._expired:
            return 0, 0
        certain, possible = self._expired[name, side]
        return certain.before(from_ns), possible.before(until_ns + 1)

    def _follow(self, legs: list[RecordedLeg]) -> int:
        """Record the changes of one reservation's transfers, and return the amount that they leave to expire."""
        total = remaining = 0
        for leg in legs:
            if leg.kind in ("RESERVE", "ADJUST"):
                change, total = leg.amount - total, leg.amount
            elif leg.keep_rest:
                change = -leg.amount
            else:
                change = -remaining
                self.ending_ids.add(leg.id)
            self.reserved_changes[leg.id] = change
            remaining += change
        return remaining if any(leg.expires_s for leg in legs) else 0

    def _find_proof_ns(self, key: tuple[str, str], after_ns: int, amount: int) -> int:
        """Return when a read that was sent after `after_ns` showed less than `amount` as reserved, or `NEVER`."""
        reads = self._reads[key]
        later_reads = (reads[index] for index in range(bisect_right(reads, (after_ns, NEVER, 0)), len(reads)))
        return next((responded_ns for _, responded_ns, reserved in later_reads if reserved < amount), NEVER)


def _list_uses(facts: HistoryFacts, id: str) -> list[tuple[ObservedPayment, RecordedLeg]]:
    """Return a reservation's posted adjustments in their journal's order, then its partial commits and its end."""
    adjustments = [use for use in facts.adjustments.get(id, ()) if use[0].took_effect]
    adjustments.sort(key=lambda use: (use[0].booked_ns, use[0].responses[0][1][0].position or 0))
    others = [use for use in facts.dependent_legs.get(id, ()) if use[0].took_effect]
    return adjustments + sorted(others, key=lambda use: not use[1].keep_rest)
