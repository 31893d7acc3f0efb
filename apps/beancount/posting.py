"""Posts the transfers of a Beancount import through the client, in small, rate-limited, concurrent batches."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from apps.beancount.connection import RETRY_TIMEOUT_S, build_import_error
from apps.beancount.plan import PlannedTransfer
from engine.exit_codes import EngineStopped
from operations.common.rate_limiter import RateLimiter
from operations.common.values import id_text
from postingengine import Fault, Flag, Kind, Result
from postingengine.common.ids import NO_ID
from postingengine.common.transfers import pack
from postingengine.sending.balancer import Endpoints
from postingengine.sending.bulk import AttemptResults, BatchCall
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.items import PackedTransfers
from postingengine.sending.stream import AttemptFailed
from postingengine.texts import texts_of

REFUSALS_KEPT_MAX: Final = 20

Chain = Sequence[PlannedTransfer]


class PostingPace(NamedTuple):
    """The batch size, concurrency, rate limit and timeouts for posting."""

    batch_transfers: int = 64
    """The target number of transfers per batch. A longer transaction gets a batch of its own."""
    in_flight_batches: int = 4
    transfers_per_s: float = 0
    """The rate limit, or 0 for no limit."""
    attempt_timeout_s: float = 5.0
    """Timeout of the first attempt to post a batch. The client doubles it after each slow attempt."""
    retry_timeout_s: float = RETRY_TIMEOUT_S


class PostingTally:
    """Counts the transfers that have been posted, replayed (already known to the engine) or refused so far."""

    def __init__(self) -> None:
        self.posted = 0
        self.replayed = 0
        self.refused = 0
        self.refusals: list[tuple[str, str]] = []
        """The id and outcome of the first `REFUSALS_KEPT_MAX` refused transfers."""
        self.unknown = 0
        """The number of transfers that were retried because an attempt left their outcome unknown."""
        self.in_flight = 0
        """The number of batches that are awaiting a response."""
        self.last_sent_at_s = 0.0
        """The monotonic time at which the most recently answered attempt was sent."""

    @property
    def acknowledged(self) -> int:
        """The number of transfers that have an outcome."""
        return self.posted + self.replayed + self.refused

    def count(self, result: Result) -> None:
        """Count the outcome of one transfer."""
        if result.refused:
            self.refused += 1
            if len(self.refusals) < REFUSALS_KEPT_MAX:
                self.refusals.append((id_text(result.id), result.outcome.name))
        elif result.replayed:
            self.replayed += 1
        else:
            self.posted += 1


ProgressCallback = Callable[[PostingTally], Awaitable[object] | None]
"""A callback that runs after each batch.

If it returns an awaitable, the worker awaits it before sending its next request.
"""


class _TalliedTransfers(PackedTransfers):
    """A batch that records each of the client's attempts in a tally."""

    def __init__(self, records: Sequence[bytes], tally: PostingTally) -> None:
        super().__init__(b"".join(records), texts_of(records))
        self._tally = tally

    async def send(self, endpoint: Endpoint, items: Sequence[int], attempt: int, timeout_s: float) -> AttemptResults:
        self._tally.in_flight += 1
        sent_at_s = time.monotonic()
        try:
            results = await super().send(endpoint, items, attempt, timeout_s)
        except AttemptFailed as error:
            self._tally.unknown += len(items) if error.status.may_be_logged else 0
            raise
        finally:
            self._tally.in_flight -= 1
        self._tally.last_sent_at_s = sent_at_s
        self._tally.unknown += sum(status.may_be_logged for status in results.statuses.values())
        return results


class ChainPoster:
    """Posts chains of transfers through one router or node."""

    def __init__(
        self, endpoints: Endpoints, ledgers: Mapping[str, int], pace: PostingPace, progress: ProgressCallback
    ) -> None:
        """Create a poster. `ledgers` maps each commodity to its ledger number."""
        self.tally = PostingTally()
        self._endpoints = endpoints
        self._ledgers = ledgers
        self._pace = pace
        self._progress = progress
        self._rate_limiter = RateLimiter(pace.transfers_per_s)

    async def post(self, chains: Iterable[Chain]) -> PostingTally:
        """Post all chains. Raise `EngineStopped` if a batch times out or fails with an error that cannot be retried."""
        batches = split_into_batches(chains, self._pace.batch_transfers)
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self._pace.in_flight_batches):
                    group.create_task(self._run_worker(batches))
        except* EngineStopped as errors:
            failure = errors.exceptions[0]
        else:
            return self.tally
        raise failure

    async def _run_worker(self, batches: Iterator[list[Chain]]) -> None:
        for batch in batches:  # All workers share this iterator.
            await self._rate_limiter.wait_for_turn(sum(map(len, batch)))
            await self._post_batch(batch)
            if (wait := self._progress(self.tally)) is not None:
                await wait

    async def _post_batch(self, chains: list[Chain]) -> None:
        deadline_s = asyncio.get_running_loop().time() + self._pace.retry_timeout_s
        try:
            items = _TalliedTransfers([self._pack(transfer) for chain in chains for transfer in chain], self.tally)
            response = await BatchCall(self._endpoints, items, deadline_s, self._pace.attempt_timeout_s).run()
            for result in response.results():
                self.tally.count(result)
        except Fault as fault:
            raise build_import_error(fault, "the engine rejected a transfer", self._pace.retry_timeout_s) from fault

    def _pack(self, transfer: PlannedTransfer) -> bytes:
        return pack(
            Kind.REVERSE if transfer.reverses else Kind.POST,
            transfer.id,
            transfer.debit,
            transfer.credit,
            transfer.amount,
            self._ledgers[transfer.commodity],
            followed=transfer.reverses or NO_ID,
            reference=transfer.reference or NO_ID,
            flags=(Flag.LINKED if transfer.linked else 0) | (Flag.LATE if transfer.late else 0),
            effective_at=transfer.effective_at_ns,
            description=transfer.description,
        )


def split_into_batches(chains: Iterable[Chain], transfers: int) -> Iterator[list[Chain]]:
    """Yield batches of about `transfers` transfers each, without splitting a chain."""
    batch: list[Chain] = []
    for chain in chains:
        if batch and sum(map(len, batch)) + len(chain) > transfers:
            yield batch
            batch = []
        batch.append(chain)
    if batch:
        yield batch
