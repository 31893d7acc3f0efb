"""A batch of packed records that is sent in one call, with the future that awaits each result."""

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from postingengine.faults import Fault, Told, fault_of
from postingengine.ids import ID_BYTES
from postingengine.results import Result
from postingengine.texts import Record
from postingengine.tracing import LINKS_MAX
from postingengine.transfers import RECORD_BYTES, REFERENCE_AT, chain_of

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

NO_DEADLINE_S: Final = float("inf")


class Waiter(Protocol):
    """A future for one result: an `asyncio.Future` of the client's loop, or a `concurrent.futures.Future`."""

    def done(self) -> bool:
        """Return whether the future is resolved or cancelled."""

    def set_result(self, result: Result, /) -> None:
        """Resolve the future with a result."""

    def set_exception(self, fault: Fault, /) -> None:
        """Fail the future, because the record has no outcome."""


class Batch:
    """Packed records with a future and a deadline per row. A chain is never split across batches."""

    __slots__ = (
        *("above", "attempts", "deadlines_s", "first_deadline_s"),
        *("may_be_logged", "packed", "texts", "told", "waiters"),
    )

    def __init__(self) -> None:
        self.packed = bytearray()
        self.texts: dict[bytes, bytes] = {}
        """Serialized texts, keyed by the reference field of the records that use them."""
        self.waiters: list[Waiter] = []
        self.deadlines_s: list[float] = []
        self.first_deadline_s = NO_DEADLINE_S
        self.attempts = 0
        self.may_be_logged = False
        """Whether any attempt so far may have been logged."""
        self.told: Told | None = None
        """Status of the last failed attempt."""
        self.above: list[SpanContext] = []
        """Span contexts of the callers that are traced."""

    def __len__(self) -> int:
        """Return the number of rows."""
        return len(self.waiters)

    def add(self, record: bytes | bytearray, waiter: Waiter, deadline_s: float) -> None:
        """Append one row."""
        self.packed += record
        if isinstance(record, Record):
            self.texts[_reference_field(record)] = record.texts
        self.waiters.append(waiter)
        self.deadlines_s.append(deadline_s)
        self.first_deadline_s = min(self.first_deadline_s, deadline_s)

    def extend(self, other: "Batch", rows: Iterable[int]) -> None:
        """Append rows of another batch, and merge its attempt count, last status and trace links."""
        for row in rows:
            record = other.packed[row * RECORD_BYTES : (row + 1) * RECORD_BYTES]
            self.add(record, other.waiters[row], other.deadlines_s[row])
            if other.texts and (reference := _reference_field(record)) in other.texts:
                self.texts[reference] = other.texts[reference]
        # Deduplicate, because the same spans arrive with every chain.
        if other.above and len(self.above) < LINKS_MAX:
            self.above = [*{id(span): span for span in (*self.above, *other.above[:LINKS_MAX])}.values()]
        self.attempts = max(self.attempts, other.attempts)
        self.may_be_logged |= other.may_be_logged
        self.told = other.told

    def without_finished_chains(self) -> "Batch":
        """Return this batch without the chains whose futures are all done."""
        for waiter in self.waiters:
            if waiter.done():
                break
        else:
            return self
        remaining = Batch()
        remaining.extend(self, self.waiting_rows())
        return remaining

    def split_in_half(self) -> "list[Batch]":
        """Split the batch into two at a chain boundary, or return an empty list if it is a single chain."""
        chains = list(self.chains(range(len(self))))
        if len(chains) == 1:
            return []
        first, second, middle = Batch(), Batch(), chains[len(chains) // 2].start
        first.extend(self, range(middle))
        second.extend(self, range(middle, len(self)))
        return [first, second]

    def waiting_rows(self) -> list[int]:
        """Return the rows of every chain that still has a pending future."""
        chains = self.chains(range(len(self)))
        return [row for chain in chains if any(not self.waiters[leg].done() for leg in chain) for row in chain]

    def chains(self, rows: Sequence[int]) -> Iterator[range]:
        """Yield each chain that contains one of `rows`, once. `rows` must be in ascending order."""
        end = 0
        for row in rows:
            if row >= end:
                chain = chain_of(self.packed, row)
                yield chain
                end = chain.stop

    def expire(self, now_s: float, status: Told, *, outcome_unknown: bool) -> None:
        """Fail every row whose deadline has passed with the given status."""
        earliest_s = NO_DEADLINE_S
        for row, deadline_s in enumerate(self.deadlines_s):
            if deadline_s <= now_s:
                self.fail(row, status, outcome_unknown=outcome_unknown)
            elif deadline_s < earliest_s:
                earliest_s = deadline_s
        self.first_deadline_s = earliest_s

    def fail(self, row: int, status: Told, *, outcome_unknown: bool) -> None:
        """Fail one row with the given status, unless its future is already done."""
        waiter = self.waiters[row]
        if not waiter.done():
            id = bytes(self.packed[row * RECORD_BYTES : row * RECORD_BYTES + ID_BYTES])
            waiter.set_exception(fault_of(status, outcome_unknown=outcome_unknown, attempts=self.attempts, ids=[id]))


def _reference_field(record: bytes | bytearray) -> bytes:
    return bytes(record[REFERENCE_AT : REFERENCE_AT + ID_BYTES])
