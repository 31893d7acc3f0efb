"""What a replica watches of its data folder: that it is there, and reads as it was written."""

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
from engine.replication.wal.scrub import read_again as log_again
from engine.rpc.faults import CallFailed
from engine.service.background_tasks import begun, ended
from engine.service.data_marker import mend_of, note_data
from engine.service.replica import Replica
from engine.service.subscriptions.feed import Feed
from engine.storage.folder import IDENTITY_FILE
from engine.storage.journal.pages import At
from engine.storage.journal.pages import read_again as journal_again

LOOK_EVERY_S: Final = 1.0


class FolderWatch:
    """One per replica. On the event loop's thread."""

    def __init__(self, replica: Replica, folder: Path) -> None:
        """Watch the open data folder of `replica`."""
        self._replica, self._folder = replica, folder
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to look."""
        self._task = begun(self._run(), "watching the data folder")

    async def stop(self) -> None:
        """End."""
        await ended(self._task)

    async def _run(self) -> None:
        identity, is_noted = self._folder / IDENTITY_FILE, False
        # Held open, so that no other file gets its inode.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), identity.open("rb") as held:
            while await asyncio.to_thread(is_there, identity, held.fileno()):
                if not is_noted and self._has_own_data():
                    await asyncio.to_thread(note_data, self._replica.place)
                    is_noted = True
                await asyncio.sleep(LOOK_EVERY_S)
        words = f"the data folder {self._folder} was removed, unmounted or exchanged while this replica ran"
        mend = f"bring it back and start again, or, if it is lost, {mend_of(self._replica.place)}"
        self._replica.fail(EngineStopped(ExitCode.DATA_MISSING, f"{words}: {mend}"))

    def _has_own_data(self) -> bool:
        """A standby has its archive, and a new group another one's journal until it has accounts."""
        book = self._replica.machine.book
        return self._replica.place.config.standby is None and book.settings is not None and not book.is_copied


def is_there(path: Path, held: int) -> bool:
    """Whether an open file still has its name; raises `FileNotFoundError` or `NotADirectoryError` where none has it.
    A file system that cannot tell at this moment has lost nothing."""
    try:
        return os.path.samestat(path.stat(), os.fstat(held))
    except (FileNotFoundError, NotADirectoryError):
        raise
    except OSError:
        return True


# Reads a replica's old journal and log again at leisure: a damaged byte is told while other replicas are whole.

LOG: Final = logging.getLogger(__name__)

PIECE_BYTES: Final = 128 << 10
"""Read in one go: short enough for those who wait for the processor."""
ROUND_EVERY_S: Final = 600.0
"""From the end of one round to the next."""
AGAIN_S: Final = 60.0
"""A block that was found whole is trusted for as long by those who read a few rows of it."""
AWAY_S: Final = 1.0
"""To wait while a snapshot takes the store's place."""
_WHAT_TO_DO: Final = "replace this replica while the others are whole, or, if its group has no other, restore a backup"


class Rereading:
    """One per replica. On the event loop's thread; it reads on others."""

    def __init__(self, replica: Replica, feed: Feed, log_folder: Path) -> None:
        """log_folder: the replica's `log` folder."""
        self._replica, self._feed, self._log_folder = replica, feed, log_folder
        self._bytes_per_s = replica.place.config.limits.reread_bytes_per_s
        self._task: asyncio.Task[None] | None = None
        self._forgetting: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin."""
        self._task = begun(self._run(), "reading old journal and log again")
        self._forgetting = begun(self._forget(), "checking blocks again")

    async def stop(self) -> None:
        """End; what is being read is left."""
        await ended(self._task)
        await ended(self._forgetting)

    async def _forget(self) -> None:
        while True:
            await asyncio.sleep(AGAIN_S)
            self._replica.machine.store.journal.check_again()

    async def _run(self) -> None:
        """Round after round, until something is damaged: then there is no more to find out."""
        try:
            while True:
                for part in (self._journal(), self._log()):
                    async with aclosing(part) as pieces:
                        async for size in pieces:
                            self._replica.reread_bytes += size
                            await asyncio.sleep(size / self._bytes_per_s)
                await asyncio.sleep(ROUND_EVERY_S)
        except EngineStopped as damaged:
            self._replica.damage = f"{damaged}: {_WHAT_TO_DO}"
            LOG.error("%s", self._replica.damage)

    async def _journal(self) -> AsyncGenerator[int, None]:
        """Check the journal from a random place on, and then what is before it: however often a replica is started
        again, all of it has its turn."""
        end = self._replica.machine.book.next_position
        begin = random.randrange(end) if end else 0
        for first, until in ((begin, end), (0, begin)):
            at = At(first)
            while not at.is_end and at.position < until:
                before_bytes = at.read_bytes
                read = partial(journal_again, folder=self._replica.machine.store.folder, after=at)
                try:
                    at = await self._feed.look(partial(read, bytes_max=PIECE_BYTES))
                except CallFailed:
                    await asyncio.sleep(AWAY_S)
                yield at.read_bytes - before_bytes

    async def _log(self) -> AsyncGenerator[int, None]:
        """Check the log's finished segments."""
        pieces = log_again(records_folder(self._log_folder))
        while size := await asyncio.to_thread(next, pieces, 0):
            yield size
