"""Posts a job's transfers in bulk, each exactly once, and reports the result of each.

The first request for an id posts the transfer, and later requests replay its outcome. A refusal is permanent for its
id, so a transfer that an earlier run had refused is retried under the next derived id. A transfer that may have been
posted is always retried under its own id.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from itertools import batched
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from apps.jobs.run_marks import TextsByReference, pack_marked_rows
from apps.jobs.transfers import IDS_PER_READ_MAX, as_ids, derive_retry_id, is_reversed
from engine.core.formats.records import CREDIT, DEBIT, FLAGS_SHIFT, ID, LAST_WORD, Flag, Words
from operations.common.rate_limiter import RateLimiter
from postingengine import AsyncClient, Fault, StoredTransfer
from postingengine.results import CONFLICT_MAX, CONFLICT_MIN, REPLAYED, TOOK_EFFECT_MAX
from postingengine.statements import ChainState
from postingengine.v1.outcomes import Outcome

BATCHES_PER_S_MIN: Final = 10
"""Fewest batches that a rate-limited job sends per second.

At a low rate limit, batches are made smaller to reach this number.
"""
UNDECIDED_MESSAGE: Final = "a cross-group transfer with this id and other fields is in progress, and may still be paid"
_FORCE_BIT: Final = np.uint64(Flag.FORCE) << FLAGS_SHIFT
_RESULT_DTYPE: Final = np.dtype(
    [("position", "<u8"), ("timestamp", "<u8"), ("outcome", "<u2"), ("flags", "<u2"), ("group", "<u4")]
)
"""The layout of a packed result, the same as `postingengine.results.PACKED_RESULT`."""

RowIndexes = npt.NDArray[np.intp]


class PaymentState(IntEnum):
    """The result of one transfer of a job."""

    UNSERVED = 0
    """Nothing was posted. The transfer's outcome or fault gives the reason."""
    PAID = 1
    """This run posted the transfer."""
    PAID_BEFORE = 2
    """The transfer was already posted, by another run or by an attempt of this run whose response was lost."""
    PAID_OTHERWISE = 3
    """The id was already posted with different fields, because a user corrected the payment."""
    REVERSED = 4
    """The transfer was already posted, and has been reversed completely. It is not posted again."""


class JobRun(NamedTuple):
    """What the poster must know about the run that posts the transfers."""

    mark: str = ""
    """The value of the transfers' metadata key `run`, or empty for no metadata."""
    is_first_start: bool = True
    """Whether no earlier run can have stored a transfer. Otherwise each batch is read before it is posted."""


UNMARKED_RUN: Final = JobRun()


class JobPace(NamedTuple):
    """The rate limit, batch size, concurrency and timeout for posting a job."""

    transfers_per_s: float = 0
    """The rate limit, or 0 for no limit."""
    batch_transfers: int = 512
    """Transfers per batch. Larger or more concurrent batches are hardly faster and would delay live traffic."""
    in_flight_batches: int = 2
    timeout_s: float = 120
    """How long a batch is retried before the run ends with a fault. Running the job again resumes it."""

    @property
    def batch_size(self) -> int:
        """The number of transfers per batch, reduced if the rate limit is low."""
        if self.transfers_per_s <= 0:
            return self.batch_transfers
        return max(1, min(self.batch_transfers, int(self.transfers_per_s / BATCHES_PER_S_MIN)))


class JobResults(NamedTuple):
    """The results of posting a batch job's transfers, as arrays with one element per transfer."""

    rows: Words
    """The job's 128-byte transfer rows as they were posted, each with the last id that was tried."""
    states: npt.NDArray[np.uint8]
    """The `PaymentState` of each of the job's transfers, such as paid or not paid."""
    outcomes: npt.NDArray[np.uint16]
    """The engine's last outcome code for each of the job's transfers, or 0 if the transfer got an error instead."""
    faults: dict[int, str]

    def count(self, state: PaymentState) -> int:
        """Count the job's transfers that ended in the given payment state."""
        return int((self.states == state).sum())

    def as_sole_run(self) -> JobResults:
        """Return a copy of the results in which transfers reported as already posted count as paid by this run.

        Use this only if the job has never been run by another process or at another time.
        """
        states = np.where(self.states == PaymentState.PAID_BEFORE, np.uint8(PaymentState.PAID), self.states)
        return self._replace(states=states)

    def list_unserved(self) -> Iterator[tuple[int, str]]:
        """Yield the index of each transfer that was not paid, with its error message or the name of the outcome that
        refused it.
        """
        for index in np.flatnonzero(self.states == PaymentState.UNSERVED).tolist():
            yield index, self.faults.get(index) or Outcome(int(self.outcomes[index])).name


ProgressCallback = Callable[[int], object]
"""A callback that receives the number of transfers that were just answered."""


async def post_rows(
    client: AsyncClient,
    rows: Words,
    pace: JobPace,
    progress: ProgressCallback,
    texts: TextsByReference | None = None,
    job_run: JobRun = UNMARKED_RUN,
) -> JobResults:
    """Post a batch job's 128-byte transfer rows in no particular order, and return the result of each.

    `apps.jobs.transfers` builds the rows. Raise `Fault` if some rows got no answer. It is always safe to post the same
    rows again.
    """
    return await _BulkPoster(client, rows.copy(), pace, texts or {}, job_run).run(progress)


class _BulkPoster:
    """Posts all transfers of one run of a batch job, and keeps the result of each."""

    def __init__(self, client: AsyncClient, rows: Words, pace: JobPace, texts: TextsByReference, run: JobRun) -> None:
        self._job_run = run
        self._client, self._rows, self._pace, self._texts = client, rows, pace, texts
        self._states, self._outcomes = np.zeros(len(rows), np.uint8), np.zeros(len(rows), np.uint16)
        self._is_replayed = np.zeros(len(rows), np.bool_)
        """For each transfer, whether the engine returned the stored outcome of an earlier request instead of deciding a
        new one.
        """
        self._faults: dict[int, str] = {}
        self._rate_limiter = RateLimiter(pace.transfers_per_s)

    async def run(self, progress: ProgressCallback) -> JobResults:
        indexes = np.arange(len(self._rows))
        while len(indexes):
            await self._post(indexes, progress)
            progress = _ignore_progress
            indexes = await self._prepare_retries(indexes)
        return JobResults(self._rows, self._states, self._outcomes, self._faults)

    async def _post(self, indexes: RowIndexes, progress: ProgressCallback) -> None:
        """Post the job's transfers at these indexes, several batches at a time."""
        step = self._pace.batch_size
        batches = (indexes[start : start + step] for start in range(0, len(indexes), step))
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self._pace.in_flight_batches):
                    group.create_task(self._run_worker(batches, progress))
        except* Fault as faults:
            fault = faults.exceptions[0]
        else:
            return
        raise fault

    async def _run_worker(self, batches: Iterator[RowIndexes], progress: ProgressCallback) -> None:
        for batch in batches:  # All workers share this iterator.
            await self._rate_limiter.wait_for_turn(len(batch))
            await self._post_batch(batch)
            progress(len(batch))

    async def _respect_blocks(self, indexes: RowIndexes) -> None:
        """Remove FORCE from the transfers that it would take past a block, so that the engine refuses them.

        A job uses FORCE only to pass balance limits. A stored transfer keeps the flag, so that it is replayed.
        """
        forced = indexes[self._rows[indexes, LAST_WORD] & _FORCE_BIT != 0].tolist()
        if not forced:
            return
        sides = [[self._rows[index, word : word + 2].tobytes() for word in (DEBIT, CREDIT)] for index in forced]
        ids, timeout_s = list({id for pair in sides for id in pair}), self._pace.timeout_s
        states = [state for state in await self._client.accounts(ids, timeout_s=timeout_s) if state]
        debit_blocks = {bytes(state.id) for state in states if state.debit_block}
        credit_blocks = {bytes(state.id) for state in states if state.credit_block}
        blocked = [
            index
            for index, (debit, credit) in zip(forced, sides, strict=True)
            if debit in debit_blocks or credit in credit_blocks
        ]
        if blocked:
            stored_transfers = await self._client.transfers(map(self._get_row_id, blocked), timeout_s=timeout_s)
            for index, stored in zip(blocked, stored_transfers, strict=True):
                if stored is None or not stored.transfer.flags & Flag.FORCE:
                    self._rows[index, LAST_WORD] &= ~_FORCE_BIT

    async def _post_batch(self, indexes: RowIndexes) -> None:
        await self._respect_blocks(indexes)
        stored_transfers = await self._read_stored(indexes)
        record = pack_marked_rows(self._rows[indexes], self._texts, self._job_run.mark, stored_transfers)
        response = await self._client.post_batch(record, timeout_s=self._pace.timeout_s)
        for position, fault in response.faults.items():
            if fault.retryable:  # Even a denied payment may have posted in an earlier attempt.
                raise fault
            self._faults[int(indexes[position])] = fault.told.message
        results = np.frombuffer(response.packed, _RESULT_DTYPE)
        outcomes, is_replayed = results["outcome"], results["flags"] & REPLAYED != 0
        took_effect = (outcomes > 0) & (outcomes <= TOOK_EFFECT_MAX)
        self._states[indexes] = np.where(
            took_effect, np.where(is_replayed, PaymentState.PAID_BEFORE, PaymentState.PAID), PaymentState.UNSERVED
        )
        are_reversed = np.array([stored is not None and is_reversed(stored) for stored in stored_transfers], np.bool_)
        self._states[indexes[are_reversed & took_effect]] = PaymentState.REVERSED
        self._outcomes[indexes], self._is_replayed[indexes] = outcomes, is_replayed

    async def _read_stored(self, indexes: RowIndexes) -> Sequence[StoredTransfer | None]:
        if self._job_run.is_first_start:
            return [None] * len(indexes)
        return await self._client.transfers(map(self._get_row_id, indexes.tolist()), timeout_s=self._pace.timeout_s)

    async def _prepare_retries(self, indexes: RowIndexes) -> RowIndexes:
        """Prepare to retry the transfers at `indexes` that an earlier run of the job posted and the engine refused.

        Give each a new derived id, and return their indexes so that they are posted again.

        An id may belong to a stored transfer with different fields, which means that a user corrected and retried the
        payment. Such a payment is retried only if the stored transfer was refused too.
        """
        outcomes = self._outcomes[indexes]
        is_conflict = (outcomes >= CONFLICT_MIN) & (outcomes <= CONFLICT_MAX)
        refused_indexes = indexes[
            self._is_replayed[indexes] & (self._states[indexes] == PaymentState.UNSERVED) & ~is_conflict
        ].tolist()
        conflicting_indexes = indexes[is_conflict].tolist()
        for batch in batched(conflicting_indexes, IDS_PER_READ_MAX, strict=False):
            stored_transfers = await self._client.transfers(
                map(self._get_row_id, batch), timeout_s=self._pace.timeout_s
            )
            for index, record in zip(batch, stored_transfers, strict=True):
                if record is not None and 1 <= record.outcome <= TOOK_EFFECT_MAX:
                    self._states[index] = PaymentState.REVERSED if is_reversed(record) else PaymentState.PAID_OTHERWISE
                elif record is not None and record.chain_state is ChainState.OPEN:
                    self._faults[index] = UNDECIDED_MESSAGE
                elif record is not None:
                    refused_indexes.append(index)
        if refused_indexes:
            self._rows[refused_indexes, ID : ID + 2] = as_ids(
                derive_retry_id(self._get_row_id(index)) for index in refused_indexes
            )
        return np.array(refused_indexes, np.intp)

    def _get_row_id(self, index: int) -> bytes:
        return self._rows[index, ID : ID + 2].tobytes()


def _ignore_progress(_: int) -> None:
    """Ignore progress, so that a retried transfer is not counted twice."""
