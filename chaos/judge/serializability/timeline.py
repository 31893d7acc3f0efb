"""A candidate serial order, which gives each posted payment one time between its request and its response."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import accumulate, count

from chaos.judge.serializability.operations import CounterKey, Operation

Instant = tuple[int, int]
"""Nanoseconds on the run's clock, and a positive number that breaks ties."""


class Timeline:
    """The values of all counters over time. Its order respects real time, because each time lies within its call."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        """Place each posted payment as close to its booking time as its call allows."""
        self._tie_breakers = count(1)
        self.instants: dict[Operation, Instant] = {}
        self.writers = defaultdict[CounterKey, list[Operation]](list)
        """The operations that change each counter, in the timeline's order."""
        for operation in sorted(operations, key=lambda operation: operation.booked_ns):
            if operation.changes:
                at_ns = min(max(operation.booked_ns, operation.sent_ns), operation.responded_ns)
                self.instants[operation] = at_ns, next(self._tie_breakers)
            for counter in operation.changes:
                self.writers[counter].append(operation)
        self._values: dict[CounterKey, list[int]] = {}
        for counter, writers in self.writers.items():
            writers.sort(key=self.instants.__getitem__)
            self._values[counter] = list(accumulate((writer.changes[counter] for writer in writers), initial=0))

    def explains(self, operation: Operation) -> bool:
        """Return whether a posted payment's conditions hold at its time, or another operation's during its call."""
        if operation.changes:
            return self._holds_before(operation, self.instants[operation])
        start, end = (operation.sent_ns, 0), (operation.responded_ns + 1, 0)
        return self._holds_before(operation, end) or any(
            self._holds_before(operation, self.instants[writer])
            for counter, _, _ in operation.conditions
            for writer in self.writers[counter][self._count_before(counter, start) : self._count_before(counter, end)]
        )

    def get_value(self, counter: CounterKey, before: Instant) -> int:
        """Return the value of a counter just before an instant."""
        return self._values[counter][self._count_before(counter, before)] if counter in self._values else 0

    def plan_moves(self, order: Sequence[Operation]) -> dict[Operation, Instant]:
        """Return the new instants that put some operations into an order, which must respect real time."""
        deadlines_ns = list(accumulate((operation.responded_ns for operation in reversed(order)), min))
        moves, previous = dict[Operation, Instant](), (0, 0)
        for operation, deadline_ns in zip(order, reversed(deadlines_ns), strict=True):
            if not operation.changes:
                previous = max(previous, (operation.sent_ns, 0))
                continue
            instant = self.instants[operation]
            if instant < previous or instant[0] > deadline_ns:
                instant = moves[operation] = min(max(instant[0], previous[0]), deadline_ns), next(self._tie_breakers)
            previous = instant
        return moves

    def move(self, moves: Mapping[Operation, Instant]) -> None:
        """Give operations new instants, and recompute the values between their old and new ones."""
        for operation, instant in moves.items():
            for counter in operation.changes:
                writers, values = self.writers[counter], self._values[counter]
                old_index = self._count_before(counter, self.instants[operation])
                del writers[old_index]
                new_index = self._count_before(counter, instant)
                writers.insert(new_index, operation)
                for index in range(min(old_index, new_index), max(old_index, new_index)):
                    values[index + 1] = values[index] + writers[index].changes[counter]
            self.instants[operation] = instant

    def _count_before(self, counter: CounterKey, instant: Instant) -> int:
        return bisect_left(self.writers[counter], instant, key=self.instants.__getitem__)

    def _holds_before(self, operation: Operation, instant: Instant) -> bool:
        return all(low <= self.get_value(counter, instant) <= high for counter, low, high in operation.conditions)
