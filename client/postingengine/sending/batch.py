"""A batch of packed transfers that is sent in one call, with the future that awaits each transfer's result."""

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from postingengine.common.faults import ErrorStatus, Fault
from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.rows import RECORD_BYTES, REFERENCE_AT
from postingengine.common.texts import Record
from postingengine.faults import fault_of
from postingengine.results import Result
from postingengine.tracing import LINKS_MAX
from postingengine.transfers import chain_of

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

    from postingengine.sending.endpoints import Endpoint

NO_DEADLINE_S: Final = float("inf")


class Waiter(Protocol):
    """A future for one result: an `asyncio.Future` of the client's loop, or a `concurrent.futures.Future`."""

    def done(self) -> bool:
        """Return whether the future is resolved or cancelled."""

    def set_result(self, result: Result, /) -> None:
        """Resolve the future with a result."""

    def set_exception(self, fault: Fault, /) -> None:
        """Fail the future with an error, because its transfer has no outcome."""


class Batch:
    """Packed 128-byte transfer records that are sent in one call, each with a future and a deadline.

    A chain of linked transfers is never split across batches.
    """

    __slots__ = (
        *("above", "attempts", "deadlines_s", "first_deadline_s", "longest_chain"),
        *("last_status", "may_be_logged", "packed", "router", "texts", "waiters"),
    )

    def __init__(self) -> None:
        self.packed = bytearray()
        self.texts: dict[bytes, bytes] = {}
        """Serialized descriptions and text references, keyed by the 16-byte reference field of the transfers that use
        them.
        """
        self.waiters: list[Waiter] = []
        self.deadlines_s: list[float] = []
        self.first_deadline_s = NO_DEADLINE_S
        self.attempts = 0
        self.longest_chain = 0
        """The number of legs in the longest chain of this batch, or of the batches that its transfers came from."""
        self.may_be_logged = False
        """Whether any attempt to send this batch may have reached the engine's log, so that its transfers may take
        effect.
        """
        self.last_status: ErrorStatus | None = None
        """Status of the last failed attempt."""
        self.router: Endpoint | None = None
        """The connection that the next attempt must use, because its router is still posting these transfers."""
        self.above: list[SpanContext] = []
        """Span contexts of the callers that are traced."""

    def __len__(self) -> int:
        """Return the number of transfers in the batch."""
        return len(self.waiters)

    def add(self, record: bytes | bytearray, waiter: Waiter, deadline_s: float) -> None:
        """Append one packed transfer, with its deadline and the future that awaits its result."""
        self.packed += record
        if isinstance(record, Record):
            self.texts[_reference_field(record)] = record.texts
        self.waiters.append(waiter)
        self.deadlines_s.append(deadline_s)
        if deadline_s < self.first_deadline_s:  # noqa: PLR1730 - `min` would cost a call per transfer
            self.first_deadline_s = deadline_s

    def extend(self, other: Batch, rows: Iterable[int]) -> None:
        """Append the transfers at the indexes `rows` of another batch, and merge that batch's attempt count, last
        status and trace links.
        """
        for row in rows:
            record = other.packed[row * RECORD_BYTES : (row + 1) * RECORD_BYTES]
            self.add(record, other.waiters[row], other.deadlines_s[row])
            if other.texts and (reference := _reference_field(record)) in other.texts:
                self.texts[reference] = other.texts[reference]
        # Deduplicate, because the same spans arrive with every chain.
        if other.above and len(self.above) < LINKS_MAX:
            self.above = [*{id(span): span for span in (*self.above, *other.above[:LINKS_MAX])}.values()]
        self.longest_chain = min(len(self), max(self.longest_chain, other.longest_chain))
        self.attempts = max(self.attempts, other.attempts)
        self.may_be_logged |= other.may_be_logged
        self.last_status = other.last_status

    def without_finished_chains(self) -> Batch:
        """Return this batch without the transfers that no caller is waiting for.

        A chain of linked transfers is dropped only if all of its futures are done.
        """
        for waiter in self.waiters:
            if waiter.done():
                break
        else:
            return self
        remaining_batch = Batch()
        remaining_batch.extend(self, self.waiting_rows())
        remaining_batch.router = self.router
        return remaining_batch

    def split_in_half(self) -> list[Batch]:
        """Split the batch in two without separating linked transfers.

        Return an empty list if the batch is a single transfer or chain.
        """
        chains = list(self.chains(range(len(self))))
        if len(chains) == 1:
            return []
        first_half, second_half, middle = Batch(), Batch(), chains[len(chains) // 2].start
        first_half.extend(self, range(middle))
        second_half.extend(self, range(middle, len(self)))
        return [first_half, second_half]

    def waiting_rows(self) -> list[int]:
        """Return the indexes of the transfers whose futures are still pending, together with all transfers linked to
        them.
        """
        chains = self.chains(range(len(self)))
        return [row for chain in chains if any(not self.waiters[leg].done() for leg in chain) for row in chain]

    def chains(self, rows: Sequence[int]) -> Iterator[range]:
        """Yield the index range of each chain of linked transfers that contains one of the indexes `rows`, once per
        chain.

        `rows` must be in ascending order.
        """
        end = 0
        for row in rows:
            if row >= end:
                chain = chain_of(self.packed, row)
                yield chain
                end = chain.stop

    def expire(self, now_s: float, status: ErrorStatus, *, outcome_unknown: bool) -> None:
        """Fail every transfer whose deadline has passed, using the given error status."""
        earliest_s = NO_DEADLINE_S
        for row, deadline_s in enumerate(self.deadlines_s):
            if deadline_s <= now_s:
                self.fail(row, status, outcome_unknown=outcome_unknown)
            elif deadline_s < earliest_s:
                earliest_s = deadline_s
        self.first_deadline_s = earliest_s

    def fail(self, row: int, status: ErrorStatus, *, outcome_unknown: bool) -> None:
        """Fail the transfer at index `row` with the given error status, unless its future is already done."""
        waiter = self.waiters[row]
        if not waiter.done():
            id = bytes(self.packed[row * RECORD_BYTES : row * RECORD_BYTES + ID_BYTES])
            waiter.set_exception(fault_of(status, outcome_unknown=outcome_unknown, attempts=self.attempts, ids=[id]))


def _reference_field(record: bytes | bytearray) -> bytes:
    return bytes(record[REFERENCE_AT : REFERENCE_AT + ID_BYTES])
