"""Holds a write back until the cold chunks that it needs are in the log."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final, cast

import numpy as np

from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.step_record import StepRecord
from engine.host.shared_tasks import start_shared_task
from engine.messages.batch import spread_over_chains
from engine.replication.interface import ReplicatedLog
from engine.rpc.faults import CallFailed, Logged, Reason, cold_history_unavailable, deadline_passed
from engine.service.applying.applier import Applier
from engine.service.applying.fetching import fetch_chunks, require_bounded_size
from engine.service.pipeline.kinds import TRANSFERS
from engine.service.pipeline.transfers import submit_other_rows
from engine.service.pipeline.write import AnyWrite, Caller, MustWait
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_storage import PARALLEL_CHUNKS
from engine.storage.cold.moves import repack_chunk
from engine.storage.cold.needs import Request, SingleTransferCheck, find_chunks_to_thaw, mask_cold_rows
from engine.storage.cold.records import Chunk, ColdChange, ReleaseCopies, split_into_pieces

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


class Thawer:
    """Logs the cold chunks that writes need, and releases them again. Use it only on the event loop.

    History may be cold even if this replica's cluster.yml has no `cold_history` section, for example in a restored
    cluster. The leader then thaws chunks from its own journal.
    """

    def __init__(
        self,
        machine: StateMachine,
        applier: Applier,
        log: ReplicatedLog,
        admitted: Collection[AnyWrite],
        log_change: Callable[[ColdChange], Awaitable[None]],
        require_leadership: Callable[[], None],
    ) -> None:
        """`admitted` is `Pipeline.admitted`. `log_change` logs a change, even with a nearly full disk."""
        self._machine, self._applier, self._log, self._admitted = machine, applier, log, admitted
        self.log_change, self._require_leadership = log_change, require_leadership
        self._single_check = SingleTransferCheck(machine)
        self._thaws: dict[Chunk, asyncio.Task[None]] = {}
        self._thaw_slots = asyncio.Semaphore(PARALLEL_CHUNKS)
        self._checked_writes = set[AnyWrite]()
        """The writes that rely on a check of their chunks, and may not have been admitted yet."""
        self._releasing_through = 0
        """The log index up to which thawed chunks are about to be released, so that new writes must not use them."""
        self._release_task: asyncio.Task[None] | None = None
        self.thawed_chunks = 0

    def may_need_chunks(self, request: Request) -> bool:
        """Return False only if a quick check shows that a single transfer needs no cold chunk."""
        if (row := _find_only_row(request)) is None:
            return True
        return not self._applier.check_at_once(partial(self._single_check.is_independent_of_journal, row))

    async def submit_after_thawing(self, write: AnyWrite, submit: Callable[[AnyWrite], Awaitable[None]]) -> None:
        """Thaw the chunks that a write needs, and then `submit` it. Raises `CallFailed` or `MustWait`.

        In a shared batch, only the transfers that need cold storage fail, and those of other callers are submitted.
        """
        request, caller, is_post = cast(Any, write.kind.view_rows)(write), write.caller, write.kind is TRANSFERS
        wait_s = SHARED_WAIT_S_MAX if caller.is_shared or not is_post else math.inf
        self._checked_writes.add(write)
        try:
            await self._thaw_for(request, caller, write.deadline_s, 0.0 if is_post and caller.is_merged else wait_s)
        except CallFailed as error:
            if is_post and caller.is_merged:  # This makes the router send each call in a request of its own.
                raise CallFailed(error.fault._replace(logged=Logged.NO)) from error
            if not (is_post and caller.is_shared and error.fault.reason == Reason.COLD_HISTORY_UNAVAILABLE):
                raise
            is_cold = await self._applier.run(partial(mask_cold_rows, self._machine, request, self._releasing_through))
            await submit_other_rows(write, spread_over_chains(request, is_cold), error.fault, submit)
        else:
            await submit(write)
        finally:
            self._checked_writes.discard(write)

    async def release_copies(self) -> None:
        """Let the replicas drop all cold blocks and thawed chunks, after the writes that may rely on them.

        Without the wait, a retry could find its row hot, stay in the queue, and be applied after the row was dropped
        (`test_local_copy_of_archived_history_is_kept_until_an_in_flight_retry_is_logged`). Raises `CallFailed`.
        """
        state, term = self._machine.store.cold.state, self._log.status().term
        self._releasing_through, earlier_writes = state.last_thaw_index, self._list_writes()
        while not earlier_writes.isdisjoint(self._list_writes()):  # Each write has a deadline.
            await asyncio.sleep(RELEASE_POLL_INTERVAL_S)
        if self._log.status().term == term:
            await self.log_change(ReleaseCopies(state.end, state.last_thaw_index))

    def _list_writes(self) -> set[AnyWrite]:
        return self._checked_writes.union(self._admitted)

    async def _thaw_for(self, request: Request, caller: Caller, deadline_s: float, wait_s_max: float) -> None:
        catalog = self._machine.store.cold
        check = partial(find_chunks_to_thaw, self._machine, request, self._releasing_through)
        is_small = len(request if isinstance(request, np.ndarray) else request.rows) <= INLINE_ROWS_MAX
        is_short = is_small and catalog.saved_state.end == catalog.state.end  # Otherwise the check saves the store.
        while chunks := await self._run_check(check, deadline_s, is_short=is_short):
            if caller.never_waits:
                raise MustWait
            await self._wait_for_thaws(chunks, min(deadline_s - asyncio.get_running_loop().time(), wait_s_max))

    async def _run_check(self, check: Callable[[], list[Chunk]], deadline_s: float, *, is_short: bool) -> list[Chunk]:
        try:
            async with asyncio.timeout_at(deadline_s):
                return await self._applier.run(check, is_short=is_short)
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
                    await self.log_change(piece)
                self.thawed_chunks += 1
        finally:
            del self._thaws[chunk]

    async def _read_chunk(self, chunk: Chunk) -> bytes:
        """Return a chunk's compressed bytes, from this replica's journal if possible. Raises `CallFailed`."""
        if (data := await self._applier.run(lambda: repack_chunk(self._machine.store, chunk))) is not None:
            return data
        if (storage := self._machine.store.cold_storage) is None:
            raise CallFailed(_NOT_CONFIGURED)
        return (await fetch_chunks(storage, [chunk]))[chunk.digest]

    def _release_if_half_full(self) -> None:
        """Start to release the thawed chunks before they reach their limit. The next thaw repeats a failed release."""
        is_half_full = 2 * self._machine.store.cold.state.thawed_bytes >= THAWED_BYTES_MAX
        if is_half_full and (self._release_task is None or self._release_task.done()):
            self._release_task = start_shared_task(self.release_copies())


def _find_only_row(request: Request) -> bytes | None:
    """Return a request's transfer if the request names no other id or journal position."""
    rows = request if isinstance(request, np.ndarray) else request.rows
    if len(rows) != 1 or (isinstance(request, RunRequest) and len(request.settlements)):
        return None
    row = rows.tobytes()
    return None if isinstance(request, StepRecord) and request.steps.tobytes()[:16] != row[:16] else row
