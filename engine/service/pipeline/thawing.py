"""Holds a write back until the cold chunks that it needs are in the log."""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import numpy as np

from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import RECORD_BYTES, Words, as_words
from engine.host.shared_tasks import start_shared_task
from engine.messages.batch import spread_over_chains
from engine.messages.texts import NO_TEXTS, Texts
from engine.replication.interface import ReplicatedLog
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, cold_history_unavailable, deadline_passed
from engine.service.applying.applier import Applier
from engine.service.applying.fetching import fetch_chunks, require_bounded_size
from engine.service.pipeline.batcher import AnyStepSubmission, Batcher
from engine.service.pipeline.submission import Caller, MustWait, Submission
from engine.service.pipeline.table_budget import Request as AdmittedRequest
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_storage import PARALLEL_CHUNKS, ColdStorage
from engine.storage.cold.moves import repack_chunk
from engine.storage.cold.needs import Request, SingleTransferCheck, find_chunks_to_thaw, mask_cold_rows
from engine.storage.cold.records import Chunk, ColdChange, ReleaseCopies, encode_cold_record, split_into_pieces

THAWED_BYTES_MAX: Final = 512 << 20
"""No more chunks are thawed while this many bytes await their release."""
PENDING_THAWS_MAX: Final = 4096
SHARED_WAIT_S_MAX: Final = 0.5
"""Longest wait for a thaw by a request that may combine several callers. The thaw continues for their retries."""
INLINE_ROWS_MAX: Final = 256
RELEASE_POLL_INTERVAL_S: Final = 0.01
_STILL_FETCHING: Final = cold_history_unavailable(
    "an old transfer is still being fetched from cold storage; retry with the same ids"
)
_NOT_CONFIGURED: Final = cold_history_unavailable(
    "the request needs cold history, but the leader's cluster.yml has no `cold_history` section; restart the leader "
    "with that section, and retry with the same ids"
)


class ThawingBatcher(Batcher):
    """A batcher that thaws cold chunks before it queues a request. Use it only on the event loop."""

    applier: Applier
    """The replica's applier, which the owner must set before the first request."""

    def __init__(
        self, storage: ColdStorage | None, machine: StateMachine, log: ReplicatedLog, *arguments: Any, **options: Any
    ) -> None:
        """Take the arguments of `Batcher` after `machine`.

        `storage` is None while this replica's cluster.yml has no `cold_history` section. History may be cold all the
        same, for example in a restored cluster. The leader then thaws chunks from its own journal.
        """
        super().__init__(log, *arguments, **options)
        self._storage, self._machine, self._single_check = storage, machine, SingleTransferCheck(machine)
        self._thaws: dict[Chunk, asyncio.Task[None]] = {}
        self._thaw_slots = asyncio.Semaphore(PARALLEL_CHUNKS)
        self._requests: dict[object, Fault | None] = {}
        """A token for each unfinished request, with the fault of any `fail_queued` call since it arrived."""
        self._releasing_through = 0
        """The log index up to which thawed chunks are about to be released, so that new requests must not use them."""
        self._release_task: asyncio.Task[None] | None = None
        self.thawed_chunks = 0

    async def post(self, rows: Words, caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS) -> Submission:
        """Thaw what the rows need, and then post them. Raises `CallFailed`."""
        if self._storage is None and not self._machine.store.cold.state.end.position:
            return await super().post(rows, caller, deadline_s, texts)
        with self._track_request() as token:
            wait_s = 0.0 if caller.is_merged else SHARED_WAIT_S_MAX if caller.is_shared else math.inf
            try:
                await self._thaw_for(token, rows, caller, deadline_s, wait_s)
            except CallFailed as error:
                if caller.is_merged:  # This makes the router send each call in a request of its own.
                    raise CallFailed(error.fault._replace(logged=Logged.NO)) from error
                if not caller.is_shared or error.fault.reason != Reason.COLD_HISTORY_UNAVAILABLE:
                    raise
                return await self._post_hot_rows(rows, caller, deadline_s, texts, error.fault)
            return await super().post(rows, caller, deadline_s, texts)

    async def _post_hot_rows(
        self, rows: Words, caller: Caller, deadline_s: float, texts: Texts, fault: Fault
    ) -> Submission:
        """Give `fault` to the transfers of a shared batch that need cold storage, and post those of other callers."""
        is_cold = await self.applier.run(partial(mask_cold_rows, self._machine, rows, self._releasing_through))
        is_cold = spread_over_chains(rows, is_cold)
        submission = self.wrap(rows, caller, deadline_s)
        submission.fail_rows(np.flatnonzero(is_cold), fault)
        if len(hot_rows := np.flatnonzero(~is_cold)):
            caller = caller.select_rows(~is_cold)
            submission.merge_retry(hot_rows, await super().post(rows[hot_rows], caller, deadline_s, texts))
        return submission

    async def step(self, submission: AnyStepSubmission) -> AnyStepSubmission:
        """Thaw what the steps, runs or marked transfers need, and then log them. Raises `CallFailed`."""
        if self._storage is None and not self._machine.store.cold.state.end.position:
            return await super().step(submission)
        request = _read_request(submission)
        with self._track_request() as token:
            await self._thaw_for(token, request, submission.caller, submission.deadline_s, SHARED_WAIT_S_MAX)
            return await super().step(submission)

    def can_admit(self, submission: AdmittedRequest) -> bool:
        """Return whether a request fits in the tables, and certainly needs no cold chunk."""
        if self._machine.store.cold.state.end.position:
            row = _find_only_row(_read_request(submission))
            if row is None or self.may_need_thaw(row):
                return False
        return super().can_admit(submission)

    def may_need_thaw(self, packed: bytes) -> bool:
        """Return whether a transfer or chain may need a cold chunk, and must therefore avoid the short path."""
        if not self._machine.store.cold.state.end.position:
            return False
        check = partial(self._single_check.is_independent_of_journal, packed)
        return len(packed) > RECORD_BYTES or not self.applier.check_at_once(check)

    def fail_queued(self, fault: Fault) -> None:
        """Fail the queued requests, and those that wait for a thaw, whose earlier checks are just as outdated."""
        self._requests = dict.fromkeys(self._requests, fault)
        super().fail_queued(fault)

    async def log_cold_change(self, change: ColdChange) -> None:
        """Log a change, even with a nearly full disk, and wait until it is applied. Raises `CallFailed`."""
        self._require_admission()
        await self._propose_and_wait(encode_cold_record(change, self._clock_ns()))

    async def release_copies(self) -> None:
        """Let the replicas drop all cold blocks and thawed chunks, after the requests that may rely on them.

        Without the wait, a retry could find its row hot, stay in the queue, and be applied after the row was dropped
        (`test_local_copy_of_archived_history_is_kept_until_an_in_flight_retry_is_logged`). Raises `CallFailed`.
        """
        state, term = self._machine.store.cold.state, self._replicated_log.status().term
        self._releasing_through, earlier_requests = state.last_thaw_index, self._list_requests()
        while not earlier_requests.isdisjoint(self._list_requests()):  # Each request has a deadline.
            await asyncio.sleep(RELEASE_POLL_INTERVAL_S)
        if self._replicated_log.status().term == term:
            await self.log_cold_change(ReleaseCopies(state.end, state.last_thaw_index))

    def _list_requests(self) -> set[object]:
        """Return the unfinished requests, including those that were admitted without a task."""
        return {*self._requests, *self.table_budget.list_admitted()}

    def _require_admission(self) -> None:
        if self.refusal is not None and self.refusal.reason != Reason.DISK_NEARLY_FULL:
            raise CallFailed(self.refusal)

    @contextmanager
    def _track_request(self) -> Iterator[object]:
        token = object()
        self._requests[token] = None
        try:
            yield token
        finally:
            del self._requests[token]

    async def _thaw_for(
        self, token: object, request: Request, caller: Caller, deadline_s: float, wait_s_max: float
    ) -> None:
        catalog = self._machine.store.cold
        if not catalog.state.end.position:
            return
        self._require_admission()
        check = partial(find_chunks_to_thaw, self._machine, request, self._releasing_through)
        is_small = len(request if isinstance(request, np.ndarray) else request.rows) <= INLINE_ROWS_MAX
        is_short = is_small and catalog.saved_state.end == catalog.state.end  # Otherwise the check saves the store.
        while chunks := await self._run_check(check, deadline_s, is_short=is_short):
            if caller.never_waits:
                raise MustWait
            await self._wait_for_thaws(chunks, min(deadline_s - self._loop.time(), wait_s_max))
        if (fault := self._requests[token]) is not None:
            raise CallFailed(fault)

    async def _run_check(self, check: Callable[[], list[Chunk]], deadline_s: float, *, is_short: bool) -> list[Chunk]:
        try:
            async with asyncio.timeout_at(deadline_s):
                return await self.applier.run(check, is_short=is_short)
        except TimeoutError:
            raise CallFailed(deadline_passed("the deadline passed before the request was logged; retry")) from None

    async def _wait_for_thaws(self, chunks: list[Chunk], wait_s: float) -> None:
        self._require_leadership()
        require_bounded_size(chunks)
        if len(self._thaws) >= PENDING_THAWS_MAX:
            raise CallFailed(_STILL_FETCHING)
        thaws = [self._start_thaw(chunk) for chunk in chunks]
        finished, unfinished = await asyncio.wait(thaws, timeout=wait_s, return_when=asyncio.FIRST_EXCEPTION)
        for task in finished:
            task.result()
        if unfinished:
            raise CallFailed(_STILL_FETCHING)

    def _start_thaw(self, chunk: Chunk) -> asyncio.Task[None]:
        if chunk not in self._thaws:
            self._thaws[chunk] = start_shared_task(self._thaw(chunk))
        return self._thaws[chunk]

    async def _thaw(self, chunk: Chunk) -> None:
        try:
            async with self._thaw_slots:
                self._release_if_half_full()
                if self._machine.store.cold.state.thawed_bytes >= THAWED_BYTES_MAX:
                    raise CallFailed(_STILL_FETCHING)
                for piece in split_into_pieces(chunk, await self._read_chunk(chunk)):
                    await self.log_cold_change(piece)
                self.thawed_chunks += 1
        finally:
            del self._thaws[chunk]

    async def _read_chunk(self, chunk: Chunk) -> bytes:
        """Return a chunk's compressed bytes, from this replica's journal if possible. Raises `CallFailed`."""
        if (data := await self.applier.run(lambda: repack_chunk(self._machine.store, chunk))) is not None:
            return data
        if self._storage is None:
            raise CallFailed(_NOT_CONFIGURED)
        return (await fetch_chunks(self._storage, [chunk]))[chunk.digest]

    def _release_if_half_full(self) -> None:
        """Start to release the thawed chunks before they reach their limit. The next thaw repeats a failed release."""
        is_half_full = 2 * self._machine.store.cold.state.thawed_bytes >= THAWED_BYTES_MAX
        if is_half_full and (self._release_task is None or self._release_task.done()):
            self._release_task = start_shared_task(self.release_copies())


def _read_request(submission: AdmittedRequest) -> Request:
    if isinstance(submission, Submission):
        return as_words(submission.rows_bytes(0, submission.count))
    return submission.record


def _find_only_row(request: Request) -> bytes | None:
    """Return a request's transfer if the request names no other id or journal position."""
    rows = request if isinstance(request, np.ndarray) else request.rows
    if len(rows) != 1 or (isinstance(request, RunRequest) and len(request.settlements)):
        return None
    row = rows.tobytes()
    return None if isinstance(request, StepRecord) and request.steps.tobytes()[:16] != row[:16] else row
