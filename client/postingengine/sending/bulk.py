"""Sends an application's explicit batch, and retries individual items until the deadline."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, Protocol

import grpc
from google.protobuf.message import DecodeError

from postingengine.faults import Fault, Told, fault_of
from postingengine.results import PACKED_RESULT, BatchResults, require_answers
from postingengine.sending.endpoints import Endpoint, Endpoints
from postingengine.sending.retry import ATTEMPT_S_MIN, Attempts, pause_s
from postingengine.sending.stream import NotAnswered

RESULT_BYTES: Final = PACKED_RESULT.size


class Answers(NamedTuple):
    """The results and faults of one attempt, in the order of the items sent."""

    packed: bytes
    """24 bytes per item, as in `PostTransfersResponse.packed_results`."""
    told: dict[int, Told]
    """Status of each item without an outcome, by its index in the attempt."""
    log_indexes: tuple[tuple[int, int], ...]
    """The (group, log index) pairs at which the outcomes were applied."""


class Items(Protocol):
    """The items of a batch call, each with an id that makes retries safe."""

    ids: Sequence[bytes]
    """The id of each item."""

    async def ask(self, endpoint: Endpoint, items: Sequence[int], attempt: int, timeout_s: float) -> Answers:
        """Send the items with these indexes to a server. Raise `NotAnswered` if the call fails."""

    def chain_of(self, item: int) -> range:
        """Return the indexes of the items that succeed or fail together with this item."""


class Settling:
    """One batch call with its retries. `deadline_s` uses the event loop's clock."""

    def __init__(self, endpoints: Endpoints, items: Items, deadline_s: float) -> None:
        self._items, self._attempts = items, Attempts(endpoints, deadline_s, changes=True)
        self._packed = bytearray(len(items.ids) * RESULT_BYTES)
        self._told: dict[int, Told] = {}
        self._maybe_logged: set[int] = set()
        self.log_indexes: dict[int, int] = {}

    async def answers(self) -> BatchResults:
        """Retry until every item has an outcome or a permanent fault, or until the deadline.

        Raises `Fault` if no attempt got a response.
        """
        pending: Sequence[int] = range(len(self._items.ids))
        rounds = 0
        while pending:
            try:
                await self._ask(pending)
            except Fault as fault:
                if not rounds:
                    all_ids = self._items.ids
                    raise fault_of(
                        fault.told, outcome_unknown=fault.outcome_unknown, attempts=fault.attempts, ids=all_ids
                    ) from None
                self._told.update((item, fault.told) for item in pending)
                break
            rounds += 1
            pending = self._worth_retrying()
            status = next((self._told[item] for item in pending if item in self._told), None)
            if status is None or not await self._paused(status, rounds):
                break
        return BatchResults(self._items.ids, bytes(self._packed), self._faults())

    async def _ask(self, asked: Sequence[int]) -> None:
        results = await self._attempts.ask(
            lambda endpoint, attempt, timeout_s: self._asked_once(endpoint, asked, attempt, timeout_s)
        )
        self._place(asked, results.packed)
        for item in asked if self._told else ():
            self._told.pop(item, None)
        for index, status in results.told.items():
            self._told[asked[index]] = status
            if status.may_be_logged:
                self._maybe_logged.add(asked[index])
        for group, log_index in results.log_indexes:
            self.log_indexes[group] = max(log_index, self.log_indexes.get(group, 0))

    async def _asked_once(self, endpoint: Endpoint, asked: Sequence[int], attempt: int, timeout_s: float) -> Answers:
        """Make one attempt. A malformed response also raises `NotAnswered`, because the items may have been posted."""
        try:
            results = await self._items.ask(endpoint, asked, attempt, timeout_s)
            if len(results.packed) != len(asked) * RESULT_BYTES:
                raise ValueError(f"{len(asked)} items were answered with {len(results.packed)} bytes of results")
            require_answers(results.packed, len(results.told))
        except (ValueError, DecodeError) as error:
            raise NotAnswered(Told(grpc.StatusCode.UNKNOWN, f"{type(error).__name__}: {error}")) from None
        return results

    def _place(self, asked: Sequence[int], packed: bytes) -> None:
        if len(packed) == len(self._packed):
            self._packed[:] = packed
            return
        for index, item in enumerate(asked):
            result = packed[index * RESULT_BYTES : (index + 1) * RESULT_BYTES]
            self._packed[item * RESULT_BYTES : (item + 1) * RESULT_BYTES] = result

    def _worth_retrying(self) -> list[int]:
        """Return the sorted indexes of the items to retry, in complete chains."""
        chains = {self._items.chain_of(item) for item, status in self._told.items() if status.is_transient}
        retryable = (chain for chain in chains if self._all_transient(chain))
        return sorted(item for chain in retryable for item in chain)

    def _all_transient(self, chain: Iterable[int]) -> bool:
        return all(self._told[item].is_transient for item in chain if item in self._told)

    async def _paused(self, told: Told, rounds: int) -> bool:
        """Sleep before the next attempt, or return False if there is no time for one."""
        pause = pause_s(told, rounds, 1)
        if pause + ATTEMPT_S_MIN >= self._attempts.left_s():
            return False
        await asyncio.sleep(pause)
        return True

    def _faults(self) -> dict[int, Fault]:
        """Return the fault of each item without an outcome, by ascending index."""
        return {
            item: fault_of(
                self._told[item]._replace(item=item),
                outcome_unknown=item in self._maybe_logged or self._attempts.may_be_logged,
                attempts=self._attempts.count,
                ids=[self._items.ids[item]],
            )
            for item in sorted(self._told)
        }
