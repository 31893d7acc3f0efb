"""Monitors a replica's data folder: checks that it still exists, and scrubs the journal and log for damage."""

import asyncio
import contextlib
import logging
import os
import random
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.inspection import records_folder
from engine.replication.wal.scrub import scrub_segments as log_again
from engine.rpc.faults import CallFailed
from engine.service.activity import sleep_aligned
from engine.service.background_tasks import EndlessTask, cancel_and_wait, start_background_task
from engine.service.health.data_marker import format_recovery_advice, write_data_markers
from engine.service.replica import Replica
from engine.service.subscriptions.feed import JournalFeed
from engine.storage.folder import IDENTITY_FILE
from engine.storage.journal.pages import ScrubCursor
from engine.storage.journal.pages import scrub_journal as journal_again

FOLDER_CHECK_INTERVAL_S: Final = 1.0


class DataFolderMonitor(EndlessTask):
    """Stops the replica if its data folder is removed, unmounted or replaced. Use it only on the event loop."""

    def __init__(self, replica: Replica, folder: Path) -> None:
        """Watch the open data folder of `replica`, which must not have started yet."""
        super().__init__(self._run, "watching the data folder")
        self._replica, self._folder = replica, folder
        replica.pipeline.before_first_record.append(self._write_markers)

    async def _run(self) -> None:
        identity, callbacks = self._folder / IDENTITY_FILE, self._replica.pipeline.before_first_record
        # Held open, so that no other file gets its inode.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), identity.open("rb") as identity_file:
            while await asyncio.to_thread(is_same_file, identity, identity_file.fileno()):
                if self._write_markers in callbacks and self._has_own_data():
                    callbacks.remove(self._write_markers)
                    self._write_markers()
                await sleep_aligned(FOLDER_CHECK_INTERVAL_S)
        problem = f"the data folder {self._folder} was removed, unmounted or exchanged while this replica ran"
        remedy = f"bring it back and start again, or, if it is lost, {format_recovery_advice(self._replica.identity)}"
        self._replica.fail(EngineStopped(ExitCode.DATA_MISSING, f"{problem}: {remedy}"))

    def _write_markers(self) -> None:
        """Write the data markers once. This blocks the event loop, so that no write is acknowledged without them."""
        write_data_markers(self._replica.identity)

    def _has_own_data(self) -> bool:
        """Return whether the folder holds data that exists nowhere else.

        A standby or a new group that is still copying can rebuild its data.
        """
        ledger_state = self._replica.machine.ledger_state
        return (
            self._replica.identity.config.standby is None
            and ledger_state.settings is not None
            and not ledger_state.is_source_copy
        )


def is_same_file(path: Path, descriptor: int) -> bool:
    """Return whether `path` still names the open file `descriptor`.

    Raises `FileNotFoundError` or `NotADirectoryError` if the path is gone. Other errors count as transient and return
    True.
    """
    try:
        return os.path.samestat(path.stat(), os.fstat(descriptor))
    except FileNotFoundError, NotADirectoryError:
        raise
    except OSError:
        return True


# Scrubbing: slowly rereads the old journal and log, to report damage while other replicas are still intact.

LOG: Final = logging.getLogger(__name__)

SCRUB_READ_BYTES: Final = 128 << 10
"""Amount of data scrubbed per read, small enough not to delay other work."""
SCRUB_PASS_INTERVAL_S: Final = 600.0
"""Pause between the end of one scrub pass and the start of the next."""
VERIFIED_BLOCK_TTL_S: Final = 60.0
"""How long readers trust a verified journal block before they check its checksum again."""
STORE_UNAVAILABLE_RETRY_S: Final = 1.0
"""Delay before the scrub retries while a snapshot is replacing the store."""
_DAMAGE_REMEDY: Final = (
    "replace this replica while the others are healthy, or, in a group of one or two, "
    "back up any surviving replica and restore a backup"
)


class DiskScrubber:
    """Verifies a replica's journal and log in the background. Use it on the event loop; it reads in other threads."""

    def __init__(self, replica: Replica, feed: JournalFeed, log_folder: Path) -> None:
        """Set up the scrubber. `log_folder` is the replica's `log` folder."""
        self._replica, self._feed, self._log_folder = replica, feed, log_folder
        self._bytes_per_s = replica.identity.config.limits.reread_bytes_per_s
        self._task: asyncio.Task[None] | None = None
        self._expiry_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start rereading the journal and log to find damage, and start expiring the cache of verified journal
        blocks.
        """
        self._task = start_background_task(self._run(), "reading old journal and log again")
        self._expiry_task = start_background_task(self._expire_verified_blocks(), "checking blocks again")

    async def stop(self) -> None:
        """Stop scrubbing without waiting for a read in progress."""
        await cancel_and_wait(self._task)
        await cancel_and_wait(self._expiry_task)

    async def _expire_verified_blocks(self) -> None:
        while True:
            await asyncio.sleep(VERIFIED_BLOCK_TTL_S)
            self._replica.machine.store.journal.reset_verified_pages()

    async def _run(self) -> None:
        """Verify the journal and log on disk repeatedly, and stop after reporting the first damage."""
        try:
            while True:
                for scrub in (self._scrub_journal(), self._scrub_log()):
                    async with aclosing(scrub) as read_sizes:
                        async for size in read_sizes:
                            self._replica.reread_bytes += size
                            await asyncio.sleep(size / self._bytes_per_s)
                await asyncio.sleep(SCRUB_PASS_INTERVAL_S)
        except EngineStopped as error:
            self._replica.damage = f"{error}: {_DAMAGE_REMEDY}"
            LOG.error("%s", self._replica.damage)

    async def _scrub_journal(self) -> AsyncGenerator[int]:
        """Verify the whole journal, starting at a random position so that frequent restarts still cover all of it.

        Yields the bytes read.
        """
        end = self._replica.machine.ledger_state.next_position
        begin = random.randrange(end) if end else 0
        for start_position, end_position in ((begin, end), (0, begin)):
            cursor = ScrubCursor(start_position)
            while not cursor.is_end and cursor.position < end_position:
                before_bytes = cursor.read_bytes
                scrub_job = partial(journal_again, folder=self._replica.machine.store.folder, after=cursor)
                try:
                    cursor = await self._feed.run_on_journal(partial(scrub_job, bytes_max=SCRUB_READ_BYTES))
                except CallFailed:
                    await asyncio.sleep(STORE_UNAVAILABLE_RETRY_S)
                yield cursor.read_bytes - before_bytes

    async def _scrub_log(self) -> AsyncGenerator[int]:
        """Verify the log's finished segment files, and yield the number of bytes in each read."""
        pieces = log_again(records_folder(self._log_folder))
        while size := await asyncio.to_thread(next, pieces, 0):
            yield size
