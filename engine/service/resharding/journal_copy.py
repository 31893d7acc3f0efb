"""Copies the source group's journal to a replica of a new group, up to the cutover record (step 1 of resharding).

Each replica copies independently, from any replica of the source group that responds, and resumes after a restart. The
new group serves nothing before the cutover. Until then it can be removed, because the source group keeps no state about
the copy.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from engine.config import group_config
from engine.core.reshard_history import INDEX_SHIFT
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.new_group_log import BehindCopy
from engine.service.replica import Replica
from engine.service.snapshots import take_over
from engine.storage.journal.block import HEADER_BYTES, BlockDamaged, peek_length
from engine.storage.journal.pages import Place
from engine.threads import step_aside, step_back

LOG: Final = logging.getLogger(__name__)
PAUSE_S: Final = 0.2
"""Delay before retrying a journal read that failed."""
SHARE_FIRST: Final = 0.1
"""Initial fraction of time spent copying while the copy lags far behind, because clients need CPU and disk too.

The fraction doubles whenever the source journal grows by more than half of the amount copied in the same period, so the
copy catches up under any load.
"""
REST_S_MAX: Final = 0.2
"""Longest throttling sleep after a chunk. On a busy machine a chunk is slow because other work already runs first."""
NEAR_BYTES: Final = 1 << 20
"""Size of a read response at or below which the copy counts as close to the source and runs unthrottled."""
NEAR_S: Final = 0.03
"""Delay between reads. It lets records accumulate, so that the copy does not sync each record separately."""
NEAR_RECORDS: Final = 64
"""Largest lag, in log records, at which the copy is ready for a cutover."""
PART_BYTES: Final = 256 << 10
"""Target size of a chunk that a throttled copy saves at once. It is small because other syncs wait for the save."""
PART_BLOCKS: Final = 64
"""Maximum number of blocks in a throttled chunk, which matters when blocks have few rows."""
BLOCK_ROWS: Final = 100
"""Fixed CPU cost of copying one block, expressed as an equivalent number of rows."""


class Copied(NamedTuple):
    """A page of journal data received from the source group."""

    data: bytes
    """Complete blocks, possibly followed by a partial block. Empty if the source has nothing new."""
    saved_log_index: int
    path: tuple[int, ...] = ()
    """The groups whose journals make up the source group's journal, in order, ending with the source group.

    Only the first page carries this field.
    """
    saved_position: int = 0


ReadJournal = Callable[[Place], Awaitable[Copied | None]]
"""Reads the source journal after a cursor, waiting briefly for new data.

Returns None if no replica responded. A repeated read of the same cursor goes to a different replica.
"""


class Copying:
    """Copies and replays the source group's journal on one replica of a new group. Use it only on the event loop."""

    def __init__(self, replica: Replica, log: BehindCopy, read: ReadJournal) -> None:
        """Set up the copy. `log` is the new group's own log, which delivers no records until the copy is complete."""
        self._replica, self._log, self._read = replica, log, read
        self._task: asyncio.Task[None] | None = None
        self._rest, self._share = b"", SHARE_FIRST
        self._before: tuple[int, int] | None = None
        """The copied and the available work (see `_estimate_work`) at the previous read, or None if the copy
        was close.
        """
        self.is_near = False
        """Whether the copy has nearly everything that the source replica had saved at the last read."""
        self.hurries = False
        """Whether the cutover has been logged, so that clients are waiting for the copy to finish."""
        self._records, self._begun_s = 0, time.monotonic()
        """The number of records copied so far, and the monotonic time at which copying started."""

    @property
    def is_done(self) -> bool:
        """Whether the cutover record has been applied, so that the new group owns its accounts."""
        return not self._replica.machine.book.is_copied

    def start(self) -> None:
        """Resume the copy in the background, or release the group's own log if the copy is already complete."""
        if self.is_done:
            step_back()
            self._log.release()
        else:
            self._log.copying = self._sentence()
            step_aside()
            self._task = asyncio.create_task(self._run(), name="copy")

    async def stop(self) -> None:
        """Stop copying. A chunk that is being applied is applied completely."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))

    async def _run(self) -> None:
        machine = self._replica.machine
        while not self.is_done:
            try:
                await self._step()
            except EngineStopped as stopped:
                if stopped.code is not ExitCode.DATA_DAMAGED:
                    self._replica.fail(stopped)
                    return
                # Another replica may have an intact block, and a repeated read of the same cursor goes there.
                LOG.warning("the journal copy received damaged data and will retry: %s", stopped)
                self._rest = b""
                await asyncio.sleep(PAUSE_S)
            except Exception as error:
                LOG.exception("the journal copy failed")
                message = f"copying another group's journal failed, which is a bug: {error!r}; restart the node"
                self._replica.fail(EngineStopped(ExitCode.APPLY_FAILED, message))
                return
        LOG.info("this group has taken over its accounts", extra={"log_index": machine.head.log_index})
        step_back()
        self._replica.applier.jumped_to(machine.head.log_index)
        self._replica.begin_own()
        self._log.release()

    async def _step(self) -> None:
        """Read the next page of the source journal and apply its complete blocks, throttling if the copy lags far
        behind.
        """
        machine = self._replica.machine
        head = machine.head
        page = await self._read(Place(head.log_index, head.next_position, len(self._rest)))
        if page is None:
            self.is_near = False
            await asyncio.sleep(PAUSE_S)
            return
        if page.path and not head.log_index:
            path = (*page.path, self._replica.place.group)
            await asyncio.shield(self._replica.applier.run(lambda: machine.begin_as(path)))
        if not self._records:  # the wait for the first response would distort the time estimate
            self._begun_s = time.monotonic()
        new_blocks = self._cut_off(page.data)
        is_far = len(page.data) > NEAR_BYTES or len(new_blocks) > PART_BLOCKS
        copied, saved = _work(head.log_index, head.next_position), _work(page.saved_log_index, page.saved_position)
        duty_cycle = self._share_at(copied, saved, is_far=is_far and not self.hurries)
        for blocks in self._parts(new_blocks, rests=duty_cycle < 1):
            started_s = time.monotonic()
            # Stop at the cutover record, because later records belong to the source group alone.
            await take_over(self._replica, blocks, lambda: self.is_done, saves=not self.hurries)
            self._note(head.log_index, page.saved_log_index)
            head = machine.head
            if duty_cycle < 1:
                await asyncio.sleep(min((time.monotonic() - started_s) * (1 / duty_cycle - 1), REST_S_MAX))
        lag_records = self._note(head.log_index, page.saved_log_index)
        self.is_near = duty_cycle == 1 and lag_records <= NEAR_RECORDS
        if not self.is_done and not self.hurries:
            await asyncio.sleep(NEAR_S)

    def _share_at(self, copied: int, saved: int, *, is_far: bool) -> float:
        """Return the fraction of time to spend copying, given the `copied` and `saved` amounts of work."""
        previous, self._before = self._before, (copied, saved) if is_far else None
        if previous is not None and 2 * (saved - previous[1]) > copied - previous[0] > 0:
            self._share = min(1.0, 2 * self._share)
        return self._share if is_far else 1.0

    @staticmethod
    def _parts(blocks: list[bytes], *, rests: bool) -> list[list[bytes]]:
        """Split blocks into chunks that are saved together.

        A throttled copy uses small chunks, because other syncs wait for each save.
        """
        if not rests:
            return [blocks] if blocks else []
        chunks, size = [list[bytes]()], 0
        for block in blocks:
            if size and (size + len(block) > PART_BYTES or len(chunks[-1]) == PART_BLOCKS):
                chunks.append([])
                size = 0
            chunks[-1].append(block)
            size += len(block)
        return chunks if blocks else []

    def _note(self, before: int, saved: int) -> int:
        """Update the progress that operators see, and return the number of records left to copy.

        `previous_index` is the log index before the last chunk, and `source_index` is the source replica's saved log
        index.
        """
        log_index = self._replica.machine.head.log_index
        self._records += log_index - before
        self._log.copying = self._sentence(remaining := max(0, saved - log_index))
        return remaining

    def _sentence(self, behind: int | None = None) -> str:
        """Format the copy's status for operators, with the remaining records and time if they are known."""
        identity, elapsed_s = self._replica.place, time.monotonic() - self._begun_s
        status = f"copies group {group_config(identity.config, identity.group).splits}'s journal"
        # log indexes jump if the source journal itself began as a copy
        if behind is None or behind >> INDEX_SHIFT:
            return status
        remaining_s = behind * elapsed_s / max(self._records, 1)
        return f"{status}: {behind} log records are left, for about {remaining_s:.0f} s"

    def _cut_off(self, data: bytes) -> list[bytes]:
        """Return the complete blocks received so far, and buffer a trailing partial block.

        Stops before a damaged block. Raises `EngineStopped` if the first block is damaged.
        """
        blocks, buffer, offset = list[bytes](), self._rest + data, 0
        while len(buffer) - offset >= HEADER_BYTES:
            try:
                end = offset + peek_length(buffer[offset : offset + HEADER_BYTES])
            except BlockDamaged as error:
                if blocks:  # the next read starts at the damaged block
                    self._rest = b""
                    return blocks
                raise EngineStopped(ExitCode.DATA_DAMAGED, f"the source group sent a damaged block: {error}") from error
            if end > len(buffer):
                break
            blocks.append(buffer[offset:end])
            offset = end
        self._rest = buffer[offset:]
        return blocks


def _work(log_index: int, position: int) -> int:
    """Estimate the cost of copying a journal up to a log index and position, in rows.

    Counting only records would make a stream of single transfers appear to outrun the copy of large batches.
    """
    return position + BLOCK_ROWS * log_index
