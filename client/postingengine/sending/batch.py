"""Records on their way in one call, and who waits for the answer of each."""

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

FOREVER_S: Final = float("inf")


class Waiter(Protocol):
    """Who waits for one answer: an `asyncio.Future` of this loop, or a `concurrent.futures.Future`."""

    def done(self) -> bool:
        """Whether it has been answered, or no longer waits."""

    def set_result(self, result: Result, /) -> None:
        """Answer."""

    def set_exception(self, fault: Fault, /) -> None:
        """Answer that there is no outcome."""


class Batch:
    """Rows 0 to n-1: record, waiter and deadline each; chains are whole."""

    __slots__ = (
        *("above", "attempts", "deadlines_s", "first_deadline_s"),
        *("may_be_logged", "packed", "texts", "told", "waiters"),
    )

    def __init__(self) -> None:
        self.packed = bytearray()
        self.texts: dict[bytes, bytes] = {}
        """What records refer to, by their references."""
        self.waiters: list[Waiter] = []
        self.deadlines_s: list[float] = []
        self.first_deadline_s = FOREVER_S
        self.attempts = 0
        self.may_be_logged = False
        """Whether any attempt so far may have been logged."""
        self.told: Told | None = None
        """Why the last attempt failed."""
        self.above: list[SpanContext] = []
        """The spans of those callers who are traced."""

    def __len__(self) -> int:
        """Return the number of rows."""
        return len(self.waiters)

    def add(self, record: bytes | bytearray, waiter: Waiter, deadline_s: float) -> None:
        """Append one row."""
        self.packed += record
        if isinstance(record, Record):
            self.texts[_reference_in(record)] = record.texts
        self.waiters.append(waiter)
        self.deadlines_s.append(deadline_s)
        self.first_deadline_s = min(self.first_deadline_s, deadline_s)

    def extend(self, other: "Batch", rows: Iterable[int]) -> None:
        """Append rows of another batch, and what is known about them."""
        for row in rows:
            record = other.packed[row * RECORD_BYTES : (row + 1) * RECORD_BYTES]
            self.add(record, other.waiters[row], other.deadlines_s[row])
            if other.texts and (name := _reference_in(record)) in other.texts:
                self.texts[name] = other.texts[name]
        if other.above and len(self.above) < LINKS_MAX:  # each once: they come again with every chain
            self.above = [*{id(one): one for one in (*self.above, *other.above[:LINKS_MAX])}.values()]
        self.attempts = max(self.attempts, other.attempts)
        self.may_be_logged |= other.may_be_logged
        self.told = other.told

    def open_rows(self) -> "Batch":
        """Return this batch without the chains that nobody waits for any more."""
        for waiter in self.waiters:
            if waiter.done():
                break
        else:
            return self
        rest = Batch()
        rest.extend(self, self.waiting_rows())
        return rest

    def halves(self) -> "list[Batch]":
        """Return two batches of half the chains each; none if this is one chain."""
        chains = list(self.chains(range(len(self))))
        if len(chains) == 1:
            return []
        first, second, cut = Batch(), Batch(), chains[len(chains) // 2].start
        first.extend(self, range(cut))
        second.extend(self, range(cut, len(self)))
        return [first, second]

    def waiting_rows(self) -> list[int]:
        """Return the rows of all chains that somebody waits for."""
        chains = self.chains(range(len(self)))
        return [row for chain in chains if any(not self.waiters[one].done() for one in chain) for row in chain]

    def chains(self, rows: Sequence[int]) -> Iterator[range]:
        """Yield the whole chain of each of these rows (ascending), each chain once."""
        end = 0
        for row in rows:
            if row >= end:
                chain = chain_of(self.packed, row)
                yield chain
                end = chain.stop

    def expire(self, now_s: float, told: Told, *, outcome_unknown: bool) -> None:
        """Answer those whose deadline has passed that there is no outcome, as told."""
        first = FOREVER_S
        for row, deadline_s in enumerate(self.deadlines_s):
            if deadline_s <= now_s:
                self.fail(row, told, outcome_unknown=outcome_unknown)
            elif deadline_s < first:
                first = deadline_s
        self.first_deadline_s = first

    def fail(self, row: int, told: Told, *, outcome_unknown: bool) -> None:
        """Answer one row that there is no outcome, unless it has an answer."""
        waiter = self.waiters[row]
        if not waiter.done():
            id = bytes(self.packed[row * RECORD_BYTES : row * RECORD_BYTES + ID_BYTES])
            waiter.set_exception(fault_of(told, outcome_unknown=outcome_unknown, attempts=self.attempts, ids=[id]))


def _reference_in(record: bytes | bytearray) -> bytes:
    return bytes(record[REFERENCE_AT : REFERENCE_AT + ID_BYTES])
