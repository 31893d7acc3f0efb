"""Copies the source group's journal to a replica of a new group, up to the cutover record (step 1 of resharding).

Each replica copies independently, from any replica of the source group that responds, and resumes after a restart. The
new group serves nothing before the cutover. Until then it can be removed, because the source group keeps no state about
the copy.

The copy starts where a snapshot of the source group ends (`source_snapshot`).
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from engine.config import group_config
from engine.core.reshard_history import LOG_INDEX_SHIFT
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.threads import deprioritize_process, restore_process_priority
from engine.replication.new_group_log import NewGroupLog
from engine.service.background_tasks import cancel_and_wait
from engine.service.replica import Replica
from engine.service.snapshots import apply_journal_blocks
from engine.storage.journal.block import HEADER_BYTES, BlockDamaged, peek_length
from engine.storage.journal.pages import JournalCopyCursor

LOG: Final = logging.getLogger(__name__)
READ_RETRY_DELAY_S: Final = 0.2
"""Delay before retrying a journal read that failed."""
INITIAL_DUTY_CYCLE: Final = 0.1
"""Initial fraction of time spent copying while the copy lags far behind, because clients need CPU and disk too.

The fraction doubles whenever the source journal grows by more than half of the amount copied in the same period, so the
copy catches up under any load.
"""
THROTTLE_SLEEP_S_MAX: Final = 0.2
"""Longest sleep with which the journal copy throttles itself after a chunk of blocks.

The cap matters on a busy machine, where a chunk is slow because other work already runs first.
"""
UNTHROTTLED_PAGE_BYTES_MAX: Final = 1 << 20
"""Largest page of the source group's journal at which the copy counts as nearly caught up and runs at full speed."""
READ_INTERVAL_S: Final = 0.03
"""Delay between reads of the source group's journal.

It lets records accumulate, so that the copy does not sync each record separately.
"""
CAUGHT_UP_LAG_RECORDS_MAX: Final = 64
"""Largest lag, in log records, at which a new group's copy of the source journal is ready for a cutover."""
CHUNK_BYTES_TARGET: Final = 256 << 10
"""Target size of the journal data that a throttled copy saves at once.

It is small because other disk syncs wait for the save.
"""
CHUNK_BLOCKS_MAX: Final = 64
"""Maximum number of journal blocks that a throttled copy saves at once, which matters when blocks have few rows."""
BLOCK_COST_ROWS: Final = 100
"""Fixed CPU cost of copying one journal block, expressed as an equivalent number of journal rows."""


class SourceJournalPage(NamedTuple):
    """A page of journal data received from the source group."""

    data: bytes
    """Complete journal blocks, possibly followed by a partial block. Empty if the source group has nothing new."""
    saved_log_index: int
    path: tuple[int, ...] = ()
    """The lineage of the source group's journal, as group numbers in order, ending with the source group.

    A group that resharding created starts with a copy of another group's journal. Only the first page carries this
    field.
    """
    saved_position: int = 0


ReadJournal = Callable[[JournalCopyCursor], Awaitable[SourceJournalPage | None]]
"""Reads the source journal after a cursor, waiting briefly for new data.

Returns None if no replica responded. A repeated read of the same cursor goes to a different replica.
"""


class JournalCopier:
    """Copies and replays the source group's journal on one replica of a new group. Use it only on the event loop."""

    def __init__(
        self,
        replica: Replica,
        log: NewGroupLog,
        read: ReadJournal,
        copy_snapshot: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Set up the copy. `log` is the new group's own log, which delivers no records until the copy is complete.

        `copy_snapshot` runs first, and may fill the empty store.
        """
        self._replica, self._log, self._read, self._copy_snapshot = replica, log, read, copy_snapshot
        self._task: asyncio.Task[None] | None = None
        self._partial_block, self._duty_cycle = b"", INITIAL_DUTY_CYCLE
        self._previous_work: tuple[int, int] | None = None
        """The sizes of the copy and of the source journal at the previous read, as estimated by `_estimate_work`.

        None if the copy had nearly caught up.
        """
        self.is_caught_up = False
        """Whether the copy has nearly everything that the source replica had saved at the last read."""
        self.is_urgent = False
        """Whether the cutover has been logged, so that clients are waiting for the copy to finish."""
        self._copied_records, self._started_s = 0, time.monotonic()
        """The number of records copied so far, and the monotonic time at which copying started."""

    @property
    def is_done(self) -> bool:
        """Whether the cutover record has been applied, so that the new group owns its accounts."""
        return not self._replica.machine.ledger_state.is_source_copy

    def start(self) -> None:
        """Resume the copy in the background, or release the group's own log if the copy is already complete."""
        if self.is_done:
            restore_process_priority()
            self._log.release()
        else:
            self._log.copy_progress = self._format_progress()
            deprioritize_process()
            self._task = asyncio.create_task(self._run(), name="copy")

    async def stop(self) -> None:
        """Stop copying. A chunk that is being applied is applied completely."""
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        machine = self._replica.machine
        while not self.is_done:
            try:
                if self._copy_snapshot is None:
                    await self._copy_next_page()
                else:
                    await self._copy_snapshot()
                    self._copy_snapshot = None
            except EngineStopped as engine_error:
                if engine_error.code is not ExitCode.DATA_DAMAGED:
                    self._replica.fail(engine_error)
                    return
                # Another replica may have an intact block, and a repeated read of the same cursor goes there.
                LOG.warning(
                    "this new group received damaged data while copying another group's journal, and will retry: %s; "
                    "if this repeats, run `verify` on the other group's replicas",
                    engine_error,
                )
                self._partial_block = b""
                await asyncio.sleep(READ_RETRY_DELAY_S)
            except Exception as error:
                LOG.exception(
                    "this new group failed to copy another group's journal because of an unexpected error: report "
                    "this as a bug"
                )
                message = f"copying another group's journal failed, which is a bug: {error!r}; restart the node"
                self._replica.fail(EngineStopped(ExitCode.APPLY_FAILED, message))
                return
        LOG.info("this group has taken over its accounts", extra={"log_index": machine.head.log_index})
        restore_process_priority()
        self._replica.applier.skip_to(machine.head.log_index)
        self._replica.start_serving_accounts()
        self._log.release()

    async def _copy_next_page(self) -> None:
        """Read the next page of the source journal and apply its complete blocks, throttling if the copy lags far
        behind.
        """
        machine = self._replica.machine
        head = machine.head
        page = await self._read(JournalCopyCursor(head.log_index, head.next_position, len(self._partial_block)))
        if page is None:
            self.is_caught_up = False
            await asyncio.sleep(READ_RETRY_DELAY_S)
            return
        if page.path and not head.log_index:
            path = (*page.path, self._replica.identity.group)
            await asyncio.shield(self._replica.applier.run(lambda: machine.set_origin(path)))
        if not self._copied_records:  # the wait for the first response would distort the time estimate
            self._started_s = time.monotonic()
        new_blocks = self._extract_blocks(page.data)
        is_far = len(page.data) > UNTHROTTLED_PAGE_BYTES_MAX or len(new_blocks) > CHUNK_BLOCKS_MAX
        copied_work = _estimate_work(head.log_index, head.next_position)
        source_work = _estimate_work(page.saved_log_index, page.saved_position)
        duty_cycle = self._update_duty_cycle(copied_work, source_work, is_far=is_far and not self.is_urgent)
        for blocks in self._split_into_chunks(new_blocks, is_throttled=duty_cycle < 1):
            started_s = time.monotonic()
            # Stop at the cutover record, because later records belong to the source group alone.
            await apply_journal_blocks(self._replica, blocks, lambda: self.is_done, saves=not self.is_urgent)
            self._record_progress(head.log_index, page.saved_log_index)
            head = machine.head
            if duty_cycle < 1:
                await asyncio.sleep(min((time.monotonic() - started_s) * (1 / duty_cycle - 1), THROTTLE_SLEEP_S_MAX))
        lag_records = self._record_progress(head.log_index, page.saved_log_index)
        self.is_caught_up = duty_cycle == 1 and lag_records <= CAUGHT_UP_LAG_RECORDS_MAX
        if not self.is_done and not self.is_urgent:
            await asyncio.sleep(READ_INTERVAL_S)

    def _update_duty_cycle(self, copy_size: int, source_size: int, *, is_far: bool) -> float:
        """Return the fraction of time to spend copying, and raise it if the source journal grows too fast for the copy.

        `copy_size` and `source_size` are the `_estimate_work` estimates for the copy and the source journal.
        """
        previous_work, self._previous_work = self._previous_work, (copy_size, source_size) if is_far else None
        if previous_work is not None and 2 * (source_size - previous_work[1]) > copy_size - previous_work[0] > 0:
            self._duty_cycle = min(1.0, 2 * self._duty_cycle)
        return self._duty_cycle if is_far else 1.0

    @staticmethod
    def _split_into_chunks(blocks: list[bytes], *, is_throttled: bool) -> list[list[bytes]]:
        """Split journal blocks into chunks that are saved together.

        A throttled copy uses small chunks, because other disk syncs wait for each save.
        """
        if not is_throttled:
            return [blocks] if blocks else []
        chunks, size = [list[bytes]()], 0
        for block in blocks:
            if size and (size + len(block) > CHUNK_BYTES_TARGET or len(chunks[-1]) == CHUNK_BLOCKS_MAX):
                chunks.append([])
                size = 0
            chunks[-1].append(block)
            size += len(block)
        return chunks if blocks else []

    def _record_progress(self, previous_index: int, source_index: int) -> int:
        """Update the progress that operators see, and return the number of records left to copy.

        `previous_index` is the log index before the last chunk, and `source_index` is the source replica's saved log
        index.
        """
        log_index = self._replica.machine.head.log_index
        self._copied_records += log_index - previous_index
        self._log.copy_progress = self._format_progress(remaining_records := max(0, source_index - log_index))
        return remaining_records

    def _format_progress(self, lag_records: int | None = None) -> str:
        """Format the copy's status for operators, with the remaining records and time if they are known."""
        identity, elapsed_s = self._replica.identity, time.monotonic() - self._started_s
        status = f"copies group {group_config(identity.config, identity.group).splits}'s journal"
        # log indexes jump if the source journal itself began as a copy
        if lag_records is None or lag_records >> LOG_INDEX_SHIFT:
            return status
        remaining_s = lag_records * elapsed_s / max(self._copied_records, 1)
        return f"{status}: {lag_records} log records are left, for about {remaining_s:.0f} s"

    def _extract_blocks(self, data: bytes) -> list[bytes]:
        """Return the complete blocks received so far, and buffer a trailing partial block.

        Stops before a damaged block. Raises `EngineStopped` if the first block is damaged.
        """
        blocks, buffer, offset = list[bytes](), self._partial_block + data, 0
        while len(buffer) - offset >= HEADER_BYTES:
            try:
                end = offset + peek_length(buffer[offset : offset + HEADER_BYTES])
            except BlockDamaged as error:
                if blocks:  # the next read starts at the damaged block
                    self._partial_block = b""
                    return blocks
                raise EngineStopped(
                    ExitCode.DATA_DAMAGED,
                    f"the group whose journal this new group copies sent a damaged block: {error}",
                ) from error
            if end > len(buffer):
                break
            blocks.append(buffer[offset:end])
            offset = end
        self._partial_block = buffer[offset:]
        return blocks


def _estimate_work(log_index: int, position: int) -> int:
    """Estimate the cost of copying a journal up to a log index and position, in rows.

    Counting only records would make a stream of single transfers appear to outrun the copy of large batches.
    """
    return position + BLOCK_COST_ROWS * log_index
