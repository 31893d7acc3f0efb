"""Posts the transfers of a Beancount import in small, rate-limited, concurrent batches, and retries unanswered batches
with the same ids.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

import grpc
from google.rpc.status_pb2 import Status

from apps.beancount.plan import PlannedTransfer
from apps.common.connection import enum_value_name, format_fault, is_known_not_logged, raise_if_too_large, status_of
from apps.common.values import id_text
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.sockets import open_channel
from postingengine.amounts import uint128
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.transfer_pb2 import Transfer, TransferFlag, TransferKind, TransferResult

RETRY_PAUSE_S_MIN: Final = 0.05
RETRY_PAUSE_S_MAX: Final = 0.3
REFUSALS_KEPT_MAX: Final = 20
PERMANENT_ERROR_CODES: Final = frozenset(
    code.value[0]
    for code in (
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNIMPLEMENTED,
        grpc.StatusCode.FAILED_PRECONDITION,
    )
)
"""Status codes that a retry would get again.

After any other code, the outcome is unknown or the batch was not admitted.
"""

Chain = Sequence[PlannedTransfer]

ATTEMPT_TIMEOUT_S_MAX: Final = 5.0
TIMEOUT_DOUBLINGS_MAX: Final = 30


class PostingPace(NamedTuple):
    """The batch size, concurrency, rate limit and timeouts for posting."""

    batch_transfers: int = 64
    """The target number of transfers per batch. A longer transaction gets a batch of its own."""
    in_flight_batches: int = 4
    transfers_per_s: float = 0
    """The rate limit, or 0 for no limit."""
    attempt_timeout_s: float = 5.0
    """Timeout of the first attempt to post a batch.

    It doubles with each retry up to `ATTEMPT_TIMEOUT_S_MAX`, because constant short timeouts would add load to a slow
    machine.
    """
    retry_timeout_s: float = 120.0
    """How long one batch is retried before the import stops. Running the import again resumes it."""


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

    def count(self, transfer: PlannedTransfer, result: TransferResult) -> None:
        """Count the outcome of one transfer."""
        if result.outcome != Outcome.OUTCOME_POSTED:
            self.refused += 1
            if len(self.refusals) < REFUSALS_KEPT_MAX:
                self.refusals.append((id_text(transfer.id), enum_value_name(Outcome, result.outcome)))
        elif result.replayed:
            self.replayed += 1
        else:
            self.posted += 1


ProgressCallback = Callable[[PostingTally], Awaitable[object] | None]
"""A callback that runs after each response.

If it returns an awaitable, the worker awaits it before sending its next request.
"""


class ChainPoster:
    """Posts chains of transfers through one router or node."""

    def __init__(
        self, channel: grpc.aio.Channel, ledgers: Mapping[str, int], pace: PostingPace, progress: ProgressCallback
    ) -> None:
        """Create a poster. `ledgers` maps each commodity to its ledger number."""
        self.tally = PostingTally()
        self._stub = PostingServiceStub(channel)
        self._ledgers = ledgers
        self._pace = pace
        self._progress = progress
        self._next_start_s = 0.0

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
            await self._wait_for_turn(sum(map(len, batch)))
            await self._post_until_answered(batch)

    async def _wait_for_turn(self, transfers: int) -> None:
        """Sleep as long as needed to keep all workers together within the rate limit."""
        if self._pace.transfers_per_s <= 0:
            return
        now_s = time.monotonic()
        start_s = max(now_s, self._next_start_s)
        self._next_start_s = start_s + transfers / self._pace.transfers_per_s
        await asyncio.sleep(start_s - now_s)

    async def _post_until_answered(self, chains: list[Chain]) -> None:
        deadline_s = time.monotonic() + self._pace.retry_timeout_s
        attempt, pause_s = 0, RETRY_PAUSE_S_MIN
        while chains:
            attempt += 1
            chains = await self._attempt(chains, attempt)
            if chains and time.monotonic() > deadline_s:
                message = (
                    f"no answer from the cluster within {self._pace.retry_timeout_s:g} s: start the import again, and "
                    "it resumes where it stopped"
                )
                raise EngineStopped(ExitCode.UNREACHABLE, message)
            if chains:
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, RETRY_PAUSE_S_MAX)

    async def _attempt(self, chains: list[Chain], attempt: int) -> list[Chain]:
        """Send a batch of linked transfer chains once, and return the chains that must be retried."""
        transfers = [self._build_message(planned_transfer) for chain in chains for planned_transfer in chain]
        request = PostTransfersRequest(transfers=transfers, attempt=attempt)
        self.tally.in_flight += 1
        sent_at_s = time.monotonic()
        try:
            response = await self._stub.PostTransfers(request, timeout=self._attempt_timeout_s(attempt))
        except grpc.aio.AioRpcError as error:
            raise_if_too_large("the import stopped, and it resumes when you start it again", error)
            self._note_fault(status_of(error), len(transfers))
            return chains
        finally:
            self.tally.in_flight -= 1
        self.tally.last_sent_at_s = sent_at_s
        results = iter(response.results)
        to_retry = [chain for chain in chains if not self._count_outcomes(chain, [next(results) for _ in chain])]
        wait = self._progress(self.tally)
        if wait is not None:
            await wait
        return to_retry

    def _attempt_timeout_s(self, attempt: int) -> float:
        first_s = self._pace.attempt_timeout_s
        return max(first_s, min(first_s * 2.0 ** min(attempt - 1, TIMEOUT_DOUBLINGS_MAX), ATTEMPT_TIMEOUT_S_MAX))

    def _count_outcomes(self, chain: Chain, results: list[TransferResult]) -> bool:
        """Add the outcomes of one chain of linked transfers to the import's counts, and return True.

        Return False instead if any transfer got an error rather than an outcome, in which case the whole chain must be
        retried.
        """
        faults = [result.fault for result in results if result.HasField("fault")]
        if faults:
            self._note_fault(faults[0], len(chain))
            return False
        for transfer, result in zip(chain, results, strict=True):
            self.tally.count(transfer, result)
        return True

    def _note_fault(self, fault: Status, transfers: int) -> None:
        if fault.code in PERMANENT_ERROR_CODES:
            raise EngineStopped(
                ExitCode.REFUSED,
                f"the engine rejected a transfer: {format_fault(fault)}; fix that cause and start the import again, "
                "which resumes where it stopped",
            )
        if not is_known_not_logged(fault):
            self.tally.unknown += transfers

    def _build_message(self, planned_transfer: PlannedTransfer) -> Transfer:
        flags = {
            TransferFlag.TRANSFER_FLAG_LINKED: planned_transfer.linked,
            TransferFlag.TRANSFER_FLAG_LATE: planned_transfer.late,
        }
        return Transfer(
            id=planned_transfer.id,
            debit_account=planned_transfer.debit,
            credit_account=planned_transfer.credit,
            amount=uint128(planned_transfer.amount),
            ledger=self._ledgers[planned_transfer.commodity],
            kind=TransferKind.TRANSFER_KIND_REVERSE if planned_transfer.reverses else TransferKind.TRANSFER_KIND_POST,
            followed=planned_transfer.reverses,
            flags=[flag for flag, is_set in flags.items() if is_set],
            reference=planned_transfer.reference,
            effective_at=planned_transfer.effective_at_ns,
            description=planned_transfer.description,
        )


@asynccontextmanager
async def connect(address: str, credentials: grpc.ChannelCredentials | None = None) -> AsyncIterator[grpc.aio.Channel]:
    """Open a channel that reconnects quickly to an unavailable server.

    A failed call within the block raises `EngineStopped`.
    """
    async with open_channel(address, credentials) as channel:
        try:
            yield channel
        except grpc.aio.AioRpcError as error:
            raise_if_too_large(address, error)
            raise EngineStopped(ExitCode.UNREACHABLE, f"{address}: {format_fault(status_of(error))}") from error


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
