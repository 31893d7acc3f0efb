"""Relates the cluster's booking times to the run's clock, and detects when the groups' clocks disagree."""

from itertools import accumulate
from typing import Final

from chaos.history import CLOCK_FAULT
from chaos.judge.facts import NEVER, HistoryFacts, Periods

SKEW_MARGIN_NS: Final = 5 * 10**9
"""The clocks count as wrong for this long before and after a payment whose booking time lies outside its call."""


class ClusterClock:
    """The offset between booking times and the run's clock that fits the most payments."""

    def __init__(self, facts: HistoryFacts) -> None:
        """Estimate the offset, given that each posted payment was booked between its request and its response."""
        payments = [payment for payment in facts.payments if payment.took_effect]
        bounds = [(payment.booked_ns - payment.first_response_ns, 1) for payment in payments]
        bounds += [(payment.booked_ns - payment.first_sent_ns + 1, -1) for payment in payments]
        bounds.sort()
        fitting_counts = list(accumulate(step for _, step in bounds))
        self.offset_ns = 0
        if bounds:
            best = fitting_counts.index(max(fitting_counts))
            self.offset_ns = (bounds[best][0] + bounds[best + 1][0]) // 2
        periods = [
            (payment.first_sent_ns - SKEW_MARGIN_NS, payment.first_response_ns + SKEW_MARGIN_NS)
            for payment in payments
            if not payment.first_sent_ns <= payment.booked_ns - self.offset_ns <= payment.first_response_ns
        ]
        # A group's time never goes back, so it can stay ahead long after a clock fault was undone.
        periods += [(note.at_ns, NEVER) for note in facts.history.notes if note.kind == CLOCK_FAULT]
        self.skewed = Periods(periods)
        """The periods in which a group's clock may have been wrong."""
