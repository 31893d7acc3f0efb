"""Corrects a timeline until it explains every operation, or finds a few operations that no order explains.

For each operation that the timeline does not explain:

1. Search for an order that meets the conditions of that operation alone. The order includes all concurrent payments
   that change the counters of those conditions.
2. If the order exists, adopt it. If other operations then stop fitting, undo it, add their conditions, and repeat.
3. If no order exists, drop each condition that the proof does not need, and report the remaining ones.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from chaos.judge.promises import SAMPLES_MAX
from chaos.judge.serializability.operations import Condition, CounterKey, Operation
from chaos.judge.serializability.timeline import Timeline
from chaos.serial_order import Conclusion, Span, find_serial_order

SEARCH_STEPS_MAX: Final = 3000
"""The budget of one search, in attempts to place an operation."""
STEPS_PER_OPERATION: Final = 20
"""The budget of all searches, per operation of the history. A short history gets `TOTAL_STEPS_MIN`."""
TOTAL_STEPS_MIN: Final = 10_000
EXCERPT_OPERATIONS_MAX: Final = 150

Requirement = tuple[Operation, Condition]


class Excerpt(NamedTuple):
    """Some conditions of a history, with everything that can affect them."""

    conditions: dict[Operation, list[Condition]]
    """The operations to order, each with its selected conditions."""
    initial_values: dict[CounterKey, int]
    """The values of the counters after the omitted payments, which ended before any selected condition began."""


class _CallIndex:
    """Finds the operations whose calls overlap a period."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        self._operations = sorted(operations, key=lambda operation: operation.sent_ns)
        self._latest_ends_ns = list(accumulate((operation.responded_ns for operation in self._operations), max))

    def iter_overlapping(self, from_ns: int, until_ns: int) -> Iterator[Operation]:
        start = bisect_left(self._latest_ends_ns, from_ns)
        end = bisect_right(self._operations, until_ns, key=lambda operation: operation.sent_ns)
        return (operation for operation in self._operations[start:end] if operation.responded_ns >= from_ns)


class OrderSearch:
    """The bounded search for a serial order of one history."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        """Build the first timeline."""
        self._operations, self._timeline = operations, Timeline(operations)
        self._steps_left = max(TOTAL_STEPS_MIN, STEPS_PER_OPERATION * len(operations))
        self._calls = _CallIndex(operation for operation in operations if operation.changes or operation.conditions)

    def run(self) -> tuple[list[Operation], list[Excerpt]]:
        """Return the operations that the best order does not explain, and up to `SAMPLES_MAX` counterexamples."""
        suspects = [operation for operation in self._operations if not self._timeline.explains(operation)]
        counterexamples = list[Excerpt]()
        # A short call overlaps few payments, so its search is the most likely to reach a conclusion.
        for suspect in sorted(suspects, key=lambda operation: operation.responded_ns - operation.sent_ns):
            if len(counterexamples) < SAMPLES_MAX and (requirements := self._fit(suspect)):
                counterexamples.append(self._build_excerpt(self._minimize(requirements)))
        return [suspect for suspect in suspects if not self._timeline.explains(suspect)], counterexamples

    def _fit(self, suspect: Operation) -> list[Requirement]:
        """Try to make the timeline explain one more operation. Return the conditions that contradict it, if any."""
        requirements, misfits = list[Requirement](), [] if self._timeline.explains(suspect) else [suspect]
        while misfits and self._steps_left > 0:
            requirements += [(operation, condition) for operation in misfits for condition in operation.conditions]
            conclusion, order = self._search(requirements)
            if conclusion is Conclusion.NOT_SERIALIZABLE:
                return requirements
            if conclusion is Conclusion.UNDECIDED:  # A single counter has far fewer payments to order.
                counters = dict.fromkeys(condition.counter for condition in suspect.conditions)
                parts = ([item for item in requirements if item[1].counter == counter] for counter in counters)
                return next(filter(self._is_contradictory, parts), [])
            misfits = self._try_order(order)
        return []

    def _try_order(self, order: Sequence[Operation]) -> list[Operation]:
        """Adopt an order, unless operations would stop fitting the timeline. Return those operations."""
        timeline = self._timeline
        moves = timeline.plan_moves(order)
        old_instants = {operation: timeline.instants[operation] for operation in moves}
        times_ns = [at_ns for at_ns, _ in (*moves.values(), *old_instants.values())]
        counters = {counter for operation in moves for counter in operation.changes}
        affected = [
            operation
            for operation in self._calls.iter_overlapping(min(times_ns), max(times_ns))
            if operation in moves or any(condition.counter in counters for condition in operation.conditions)
            if timeline.explains(operation)
        ]
        self._steps_left -= len(affected)
        timeline.move(moves)
        if misfits := [operation for operation in affected if not timeline.explains(operation)]:
            timeline.move(old_instants)
        return misfits

    def _minimize(self, requirements: list[Requirement]) -> list[Requirement]:
        for requirement in reversed(requirements):
            others = [other for other in requirements if other is not requirement]
            if others and self._is_contradictory(others):
                requirements = others
        return requirements

    def _is_contradictory(self, requirements: Sequence[Requirement]) -> bool:
        return self._steps_left > 0 and self._search(requirements)[0] is Conclusion.NOT_SERIALIZABLE

    def _build_excerpt(self, requirements: Sequence[Requirement]) -> Excerpt:
        conditions = defaultdict[Operation, list[Condition]](list)
        for operation, condition in requirements:
            conditions[operation].append(condition)
        start = min(operation.sent_ns for operation in conditions), 0
        until_ns = max(operation.responded_ns for operation in conditions)
        values = {counter: self._timeline.get_value(counter, start) for _, (counter, _, _) in requirements}
        for operation in self._calls.iter_overlapping(start[0], until_ns):
            for counter in operation.changes.keys() & values.keys():
                conditions.setdefault(operation, [])
                if self._timeline.instants[operation] < start:
                    values[counter] -= operation.changes[counter]
        return Excerpt(conditions, values)

    def _search(self, requirements: Sequence[Requirement]) -> tuple[Conclusion, list[Operation]]:
        conditions, initial_values = self._build_excerpt(requirements)
        self._steps_left -= len(conditions)
        if len(conditions) > EXCERPT_OPERATIONS_MAX:
            return Conclusion.UNDECIDED, []
        written = {operation: operation.changes.keys() & initial_values.keys() for operation in conditions}

        def apply(values: dict[CounterKey, int], operation: Operation) -> dict[CounterKey, int] | None:
            if not all(low <= values[counter] <= high for counter, low, high in conditions[operation]):
                return None
            return values | {counter: values[counter] + operation.changes[counter] for counter in written[operation]}

        spans = [
            Span(
                operation,
                operation.sent_ns,
                operation.responded_ns,
                is_read_only=not written[operation],
                keys=frozenset(written[operation] | {condition.counter for condition in conditions[operation]}),
                rank=self._timeline.instants[operation][0] if operation.changes else None,
            )
            for operation in conditions
        ]
        # Additions commute, so all orders of the same operations reach the same state.
        result = find_serial_order(spans, initial_values, apply, fingerprint=lambda _: 0, attempts_max=SEARCH_STEPS_MAX)
        self._steps_left -= result.attempts
        return result.conclusion, result.order
