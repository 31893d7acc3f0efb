"""Fetches cold chunks for the event loop and for jobs on the apply thread, without blocking either."""

import asyncio
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from engine.exit_codes import EngineStopped, ExitCode
from engine.host import threads
from engine.rpc.faults import CallFailed, Reason, cold_history_unavailable, invalid
from engine.service.applying.applier import Applier
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_blocks import ChunksMissing, limit_fetching
from engine.storage.cold.cold_storage import PARALLEL_CHUNKS, ColdStorage, ColdStorageFailed
from engine.storage.cold.records import Chunk
from engine.storage.cross_group.open_transactions import POSITION_COLUMN, OpenReferences

REQUEST_BYTES_MAX: Final = 128 << 20
"""Maximum compressed size of the chunks that one lookup may hold in memory, or one write may thaw."""
FETCHING_JOBS_MAX: Final = 4
"""Maximum number of jobs that hold fetched chunks at the same time."""


async def run_detached[T](work: Callable[[], T]) -> T:
    """Run `work` on a daemon thread, so that stalled cold storage delays neither other work nor the process's exit."""
    future = Future[T]()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(work())
            except Exception as error:
                future.set_exception(error)

    threads.create_thread("cold", run, gives_way=True).start()
    return await asyncio.wrap_future(future)


async def fetch_chunks(storage: ColdStorage, chunks: list[Chunk]) -> dict[bytes, bytes]:
    """Return the compressed bytes of up to `PARALLEL_CHUNKS` chunks, by digest. Raises `CallFailed`."""
    try:
        frames = await run_detached(lambda: storage.fetch(chunks))
    except ColdStorageFailed as error:
        raise CallFailed(cold_history_unavailable(str(error))) from error
    return {chunk.digest: frame for chunk, frame in zip(chunks, frames, strict=True)}


def require_bounded_size(chunks: Iterable[Chunk], earlier_bytes: int = 0) -> None:
    """Raise `CallFailed` if a request needs too much of cold history at once."""
    if (size := earlier_bytes + sum(chunk.size for chunk in chunks)) > REQUEST_BYTES_MAX:
        message = (
            f"the request needs {size >> 20} MiB of cold history, more than {REQUEST_BYTES_MAX >> 20} MiB: split the "
            "request, and keep its ids"
        )
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message))


class FetchingApplier(Applier):
    """An applier that abandons a job at a cold chunk, fetches the chunk on another thread and repeats the job."""

    def __init__(self, storage: ColdStorage, *arguments: Any, **options: Any) -> None:
        """Take the arguments of `Applier` after `storage`."""
        super().__init__(*arguments, **options)
        self._storage, self._fetching_jobs = storage, asyncio.Semaphore(FETCHING_JOBS_MAX)

    async def run[T](self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a repeatable job as `Applier.run` does. Raises `CallFailed` if it needs cold storage and that fails."""
        fetched: dict[bytes, bytes] = {}

        def attempt() -> tuple[T] | list[Chunk]:
            try:
                with limit_fetching(fetched):
                    return (job(),)
            except ChunksMissing as missing:
                return list(missing.chunks)

        result = await super().run(attempt, is_short=is_short)
        if isinstance(result, tuple):
            return result[0]
        async with self._fetching_jobs:
            while isinstance(result, list):
                require_bounded_size(result, sum(map(len, fetched.values())))
                for first in range(0, len(result), PARALLEL_CHUNKS):
                    fetched.update(await fetch_chunks(self._storage, result[first : first + PARALLEL_CHUNKS]))
                result = await super().run(attempt)
        return result[0]

    async def run_and_save[T](self, job: Callable[[], T]) -> T:
        """Run a job, and make a background save due even if no record is unsaved."""

        def run() -> T:
            if not self._unsaved:
                self._unsaved, self._unsaved_since_s = 1, 0.0
            return job()

        return await self.run(run)

    def _to_fatal_error(self, error: Exception) -> EngineStopped:
        if isinstance(error, ColdStorageFailed):
            return EngineStopped(
                ExitCode.UNREACHABLE,
                "a log record cannot be applied without old transfers from cold storage, and fetching them failed: "
                f"{error}; restart this replica after cold storage is readable again",
            )
        return super()._to_fatal_error(error)


async def run_on_readable[T](
    applier: Applier, machine: StateMachine, job: Callable[[OpenReferences], T], references: OpenReferences
) -> T:
    """Run `job` on the apply thread with all references, or with only the hot ones if cold storage fails.

    An overdue reservation whose row is cold would otherwise delay the recovery of other transactions.
    """
    try:
        return await applier.run(partial(job, references))
    except CallFailed as error:
        if error.fault.reason != Reason.COLD_HISTORY_UNAVAILABLE:
            raise
    is_hot = references[:, POSITION_COLUMN] >= machine.store.cold.hot_start.position
    return await applier.run(partial(job, references[is_hot]))
