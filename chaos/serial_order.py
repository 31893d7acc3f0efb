"""Searches for one serial order of concurrent operations that explains every response and respects real time.

A history is strictly serializable if such an order exists. The caller supplies the rules as a function from a state and
an operation to the next state, so this module knows nothing about ledgers.

The search is depth-first. Its *window* holds the unplaced operations that started before any unplaced operation ended,
because only those can come next. Three rules keep the search nearly linear while the window is small:

1. A read-only operation is placed as soon as the state explains it, because placing it later cannot help.
2. Otherwise the candidates are the operation that ends first, and the operations that shared keys connect to it. The
   others commute with all candidates, so they can wait.
3. No combination of a window and a state is explored twice.

For example, a deposit runs from time 1 to 9. One read sees the deposit from 2 to 3, and another misses it from 4 to 5.
The first window holds the deposit and the first read, which fit only in that order. The second read is then blocked.
"""

import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto


@dataclass(frozen=True, slots=True, eq=False)
class Span[Operation]:
    """An atomic operation, with the period in which it took effect. Spans that share an instant are concurrent."""

    operation: Operation
    start: float
    end: float = math.inf
    """The time of the first final response, or infinity if the operation may take effect at any later time."""
    is_read_only: bool = False
    """Whether the operation changes no state that explains its response."""
    is_optional: bool = False
    """Whether the outcome is unknown, so that the order may omit the operation."""
    keys: frozenset[Hashable] | None = None
    """The parts of the state that the operation reads or writes, or None for the whole state."""
    after: tuple[Span[Operation], ...] = ()
    """Concurrent spans that must come first, such as earlier items of a batch. They must not start later."""
    rank: float | None = None
    """A guess of when the operation took effect, which defaults to `end`. It affects only the search's speed."""


class Conclusion(Enum):
    """The way in which a search ended."""

    SERIALIZABLE = auto()
    NOT_SERIALIZABLE = auto()
    UNDECIDED = auto()
    """The search reached `attempts_max`."""


@dataclass(frozen=True, slots=True)
class SearchResult[Operation, State]:
    """A valid order, or the longest valid start of an order."""

    conclusion: Conclusion
    order: list[Operation]
    state: State
    """The state after `order`."""
    blocked: list[Operation]
    """The candidates for continuing an incomplete `order`, starting with the operation that ended first."""
    attempts: int
    """How often the search applied an operation."""


@dataclass(frozen=True, slots=True)
class _Prefix[Operation, State]:
    """The start of an order, as a linked list from its last operation."""

    previous: _Prefix[Operation, State] | None
    last: Span[Operation] | None
    """The span that this prefix adds, or None if the prefix is empty or omits an optional span."""
    state: State
    window: tuple[Span[Operation], ...]
    admitted_count: int
    """The number of spans, in the order of their starts, that are placed, omitted or in the window."""

    @property
    def progress(self) -> tuple[int, int]:
        """A value that grows with each placed span that is not optional."""
        return self.admitted_count, -sum(not span.is_optional for span in self.window)


def find_serial_order[Operation, State](
    spans: Sequence[Span[Operation]],
    initial_state: State,
    apply: Callable[[State, Operation], State | None],
    *,
    fingerprint: Callable[[State], Hashable] = lambda state: state,
    attempts_max: float = math.inf,
) -> SearchResult[Operation, State]:
    """Search for an order in which `apply` accepts every operation.

    `apply` returns the next state, or None if the operation's response is impossible in the given state. It must not
    change the given state. `fingerprint` must tell apart the states that different orders or omissions of the same
    operations can reach.
    """
    return _Search(spans, apply).run(initial_state, fingerprint, attempts_max)


class _Search[Operation, State]:
    """One search. It keeps its own stack, because a history can be far longer than Python's recursion limit."""

    def __init__(self, spans: Sequence[Span[Operation]], apply: Callable[[State, Operation], State | None]) -> None:
        self._spans = sorted(spans, key=lambda span: span.start)
        self._apply = apply
        self._attempts = 0

    def run(
        self, state: State, fingerprint: Callable[[State], Hashable], attempts_max: float
    ) -> SearchResult[Operation, State]:
        longest: _Prefix[Operation, State] = _Prefix(None, None, state, *self._fill_window([], 0))
        stack: list[Iterator[_Prefix[Operation, State]]] = [iter([longest])]
        visited: set[Hashable] = set()
        while stack and self._attempts <= attempts_max:
            prefix = next(stack[-1], None)
            if prefix is None:
                stack.pop()
                continue
            if prefix.progress == (len(self._spans), 0):
                return self._build_result(Conclusion.SERIALIZABLE, prefix)
            if prefix.progress > longest.progress:
                longest = prefix
            if len(prefix.window) > 1:
                position = prefix.admitted_count, prefix.window, fingerprint(prefix.state)
                if position in visited:
                    continue
                visited.add(position)
            stack.append(self._extend(prefix))
        return self._build_result(Conclusion.UNDECIDED if stack else Conclusion.NOT_SERIALIZABLE, longest)

    def _extend(self, prefix: _Prefix[Operation, State]) -> Iterator[_Prefix[Operation, State]]:
        """Yield the prefixes that place or omit one more span, the most likely first."""
        candidates = _list_candidates(prefix.window)
        for span in sorted(candidates, key=_get_priority):
            self._attempts += 1
            state = self._apply(prefix.state, span.operation)
            if state is not None:
                yield _Prefix(prefix, span, state, *self._remove(prefix, span))
                if span.is_read_only:
                    return
        for span in candidates:
            # Any other optional span stays in the window, where it delays nothing.
            if span.is_optional and (span.end < math.inf or any(span in other.after for other in prefix.window)):
                yield _Prefix(prefix, None, prefix.state, *self._remove(prefix, span))

    def _remove(
        self, prefix: _Prefix[Operation, State], span: Span[Operation]
    ) -> tuple[tuple[Span[Operation], ...], int]:
        return self._fill_window([other for other in prefix.window if other is not span], prefix.admitted_count)

    def _fill_window(
        self, window: list[Span[Operation]], admitted_count: int
    ) -> tuple[tuple[Span[Operation], ...], int]:
        first_end = min((span.end for span in window), default=math.inf)
        while admitted_count < len(self._spans) and (span := self._spans[admitted_count]).start <= first_end:
            window.append(span)
            first_end = min(first_end, span.end)
            admitted_count += 1
        return tuple(window), admitted_count

    def _build_result(
        self, conclusion: Conclusion, prefix: _Prefix[Operation, State]
    ) -> SearchResult[Operation, State]:
        order, link = [], prefix
        while link.previous is not None:
            if link.last is not None:
                order.append(link.last.operation)
            link = link.previous
        blocked = [] if conclusion is Conclusion.SERIALIZABLE else _list_candidates(prefix.window)
        return SearchResult(conclusion, order[::-1], prefix.state, [span.operation for span in blocked], self._attempts)


def _get_priority[Operation](span: Span[Operation]) -> tuple[bool, float]:
    return not span.is_read_only, span.end if span.rank is None else span.rank


def _list_candidates[Operation](window: Sequence[Span[Operation]]) -> list[Span[Operation]]:
    """Return the span that ends first and the spans connected to it, except those that must wait for another."""
    first, *others = sorted(window, key=lambda span: (span.end, span.is_optional))
    connected = [first]
    for span in connected:  # The list grows during the loop.
        unconnected: list[Span[Operation]] = []
        for other in others:
            commutes = span.keys is not None and other.keys is not None and span.keys.isdisjoint(other.keys)
            (unconnected if commutes and other not in span.after else connected).append(other)
        others = unconnected
    return [span for span in connected if not any(earlier in window for earlier in span.after)]
