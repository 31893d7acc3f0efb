"""Caches long chains of reservations, because each commit, release and expiry of one leg needs its chain again."""

from bisect import bisect_right, insort
from typing import Final, NamedTuple

from engine.core.cross_group.excerpts import is_long_held_chain
from engine.core.cross_group.states import TransactionState

CACHED_LEGS_MAX: Final = 1 << 17
"""The most legs in the cache, which then takes about 40 MB."""


class StateSpan(NamedTuple):
    """A transaction's state, and the journal positions of one of its steps or of its local rows."""

    state: TransactionState
    positions: range


class HeldChainCache:
    """The states of long chains of reservations by journal position, without the states of the reservations.

    The state HELD is final, so only a cutover outdates an entry. The oldest entries are evicted first.
    """

    def __init__(self) -> None:
        self._spans_by_start, self._sorted_starts, self._leg_count = dict[int, StateSpan](), list[int](), 0

    def find(self, position: int) -> StateSpan | None:
        """Return the cached span that includes a journal position, if there is one."""
        if not (index := bisect_right(self._sorted_starts, position)):
            return None
        span = self._spans_by_start[self._sorted_starts[index - 1]]
        return span if position in span.positions else None

    def add(self, span: StateSpan) -> StateSpan:
        """Cache a span if it describes a long chain of reservations, and return it."""
        if is_long_held_chain(span.state) and span.positions.start not in self._spans_by_start:
            self._spans_by_start[span.positions.start] = span
            insort(self._sorted_starts, span.positions.start)
            self._leg_count += span.state.transaction.leg_count
            while self._leg_count > CACHED_LEGS_MAX:
                oldest_start = next(iter(self._spans_by_start))
                self._leg_count -= self._spans_by_start.pop(oldest_start).state.transaction.leg_count
                self._sorted_starts.remove(oldest_start)
        return span
