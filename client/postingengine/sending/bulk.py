"""Sends a batch of transfers or accounts that the application assembled itself, and retries individual items until the
deadline.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Protocol

import grpc
from google.protobuf.message import DecodeError

from postingengine.common.faults import ErrorStatus, Fault
from postingengine.faults import copy_with_ids, fault_of
from postingengine.results import MOVED_BYTES, PACKED_RESULT, UNREPORTED, BatchResults, require_answers
from postingengine.sending.balancer import Endpoints
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.retry import Attempts, pause_s
from postingengine.sending.stream import AttemptFailed

RESULT_BYTES: Final = PACKED_RESULT.size
OUTAGE_PAUSE_S_PER_ITEM: Final = 0.0005
"""Makes a large batch a rare probe of a group that is down, because the router rejects each item separately."""
_UNREPORTED: Final = UNREPORTED.to_bytes(MOVED_BYTES, "little")


class AttemptResults(NamedTuple):
    """The results and errors from one attempt to send a batch, in the order of the items sent."""

    packed: bytes
    """24 bytes per item, as in `PostTransfersResponse.packed_results`."""
    statuses: dict[int, ErrorStatus]
    """Status of each item without an outcome, by its index in the attempt."""
    log_indexes: tuple[tuple[int, int], ...]
    """The (group, log index) pairs at which the outcomes were applied."""
    moved: bytes = b""
    """16 bytes per item or none, as in `PostTransfersResponse.packed_moved`."""


class BatchItems(Protocol):
    """The transfers, accounts or account updates of a batch call, each with an id that makes retries safe."""

    ids: Sequence[bytes]
    """The id of each item."""
    is_small_post: bool
    """Whether the items are transfers that fit into one message of a posting stream."""

    async def send(self, endpoint: Endpoint, items: Sequence[int], attempt: int, timeout_s: float) -> AttemptResults:
        """Send the items with these indexes to a server. Raise `AttemptFailed` if the call fails."""

    def chain_of(self, item: int) -> range:
        """Return the indexes of the items that succeed or fail together with this item."""


class BatchCall:
    """One batch call with its retries. `deadline_s` uses the event loop's clock."""

    def __init__(
        self, endpoints: Endpoints, items: BatchItems, deadline_s: float, first_attempt_s: float | None = None
    ) -> None:
        self._items = items
        self._attempts = Attempts(
            endpoints, deadline_s, changes=True, is_small_post=items.is_small_post, first_attempt_s=first_attempt_s
        )
        self._packed = bytearray(len(items.ids) * RESULT_BYTES)
        self._moved = bytearray()
        self._statuses: dict[int, ErrorStatus] = {}
        self._maybe_logged: set[int] = set()
        self.log_indexes: dict[int, int] = {}

    async def run(self) -> BatchResults:
        """Retry until every item has an outcome or a permanent fault, or until the deadline.

        Raises `Fault` if no attempt got a response.
        """
        pending_items: Sequence[int] = range(len(self._items.ids))
        rounds = 0
        while pending_items:
            try:
                await self._send_pending(pending_items)
            except Fault as fault:
                if not rounds:
                    raise copy_with_ids(fault, self._items.ids) from None
                self._statuses.update((item, fault.told) for item in pending_items)
                break
            rounds += 1
            pending_items = self._retryable_items()
            statuses = (self._statuses[item] for item in pending_items if item in self._statuses)
            status = min(statuses, key=lambda status: status.down_group is not None, default=None)
            if status is None or not await self._back_off(status, rounds, len(pending_items)):
                break
        return BatchResults(self._items.ids, bytes(self._packed), self._faults(), bytes(self._moved))

    async def _send_pending(self, pending: Sequence[int]) -> None:
        results = await self._attempts.run(
            lambda endpoint, attempt, timeout_s: self._attempt(endpoint, pending, attempt, timeout_s)
        )
        _store_items(self._packed, pending, results.packed, RESULT_BYTES)
        if results.moved or self._moved:
            self._moved = self._moved or bytearray(_UNREPORTED * len(self._items.ids))
            _store_items(self._moved, pending, results.moved or _UNREPORTED * len(pending), MOVED_BYTES)
        for item in pending if self._statuses else ():
            self._statuses.pop(item, None)
        for index, status in results.statuses.items():
            self._statuses[pending[index]] = status
            if status.may_be_logged:
                self._maybe_logged.add(pending[index])
        for group, log_index in results.log_indexes:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))

    async def _attempt(
        self, endpoint: Endpoint, pending: Sequence[int], attempt: int, timeout_s: float
    ) -> AttemptResults:
        """Send the pending items of the batch to one server, once, and return their results.

        A malformed response raises `AttemptFailed` just as a failed call does, because the items may have been posted.
        """
        try:
            results = await self._items.send(endpoint, pending, attempt, timeout_s)
            if len(results.packed) != len(pending) * RESULT_BYTES:
                raise ValueError(
                    f"the server's response has the wrong size: {len(results.packed)} bytes of results for "
                    f"{len(pending)} items; they may have taken effect, so retry with the same ids, and report this "
                    "as a bug"
                )
            require_answers(results.packed, len(results.statuses))
        except (ValueError, DecodeError) as error:
            raise AttemptFailed(ErrorStatus(grpc.StatusCode.UNKNOWN, f"{type(error).__name__}: {error}")) from None
        return results

    def _retryable_items(self) -> list[int]:
        """Return the sorted indexes of the batch items to retry. Linked transfers are only retried together."""
        chains = list[range]()
        for item in sorted(self._statuses):
            if not chains or item not in chains[-1]:
                chains.append(self._items.chain_of(item))
        return [item for chain in chains if self._all_transient(chain) for item in chain]

    def _all_transient(self, chain: Iterable[int]) -> bool:
        return all(self._statuses[item].is_transient for item in chain if item in self._statuses)

    async def _back_off(self, status: ErrorStatus, rounds: int, item_count: int) -> bool:
        """Wait before the next attempt, or return False if there will be none."""
        pause = pause_s(status, rounds, 1)
        if status.down_group is not None:
            pause = min(OUTAGE_PAUSE_S_PER_ITEM * item_count, self._attempts.left_s() / 2)
        return await self._attempts.back_off_after_item_error(status, pause)

    def _faults(self) -> dict[int, Fault]:
        """Return the fault of each item without an outcome, by ascending index."""
        return {
            item: fault_of(
                self._statuses[item]._replace(item=item),
                outcome_unknown=item in self._maybe_logged or self._attempts.may_be_logged,
                attempts=self._attempts.count,
                ids=[self._items.ids[item]],
            )
            for item in sorted(self._statuses)
        }


def _store_items(target: bytearray, items: Sequence[int], packed: bytes, item_bytes: int) -> None:
    """Copy the packed values of one attempt to the places of its `items` in the whole batch."""
    if len(packed) == len(target):
        target[:] = packed
        return
    for index, item in enumerate(items):
        target[item * item_bytes : (item + 1) * item_bytes] = packed[index * item_bytes : (index + 1) * item_bytes]
