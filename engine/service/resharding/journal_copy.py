"""A replica of a new group copies the journal of the group that it splits, up to the record that gives it accounts.

Each replica does so by itself, from whichever replica of that group answers, and goes on where it ended. Nothing of it
is served before the cut: until then this can be given up, and the other group knows nothing of it.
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
"""After an answer that did not come."""
SHARE_FIRST: Final = 0.1
"""Of the time, for copying a journal that is far ahead: callers need processors and disk too. Doubled whenever they
added more than half as much as was copied meanwhile, so that the copy arrives under any load."""
REST_S_MAX: Final = 0.2
"""Behind a part. On a full machine a part takes long because others go first already."""
NEAR_BYTES: Final = 1 << 20
"""Once no more is left, a copy follows closely,"""
NEAR_S: Final = 0.03
"""but not record by record, each of which would be synced by itself;"""
NEAR_RECORDS: Final = 64
"""and with no more log records than these the accounts may be cut over."""
PART_BYTES: Final = 256 << 10
"""Saved at a time before that, if blocks are so small: others' syncs wait for it."""
PART_BLOCKS: Final = 64
"""Or so many, whose rows are few:"""
BLOCK_ROWS: Final = 100
"""each costs the processor as much as so many rows."""


class Copied(NamedTuple):
    """What the other group sent."""

    data: bytes
    """Whole blocks and a part of one, or nothing new."""
    saved_log_index: int
    path: tuple[int, ...] = ()
    """With the beginning: the groups with whose journals the other one's begins, and itself at the end."""
    saved_position: int = 0


ReadJournal = Callable[[Place], Awaitable[Copied | None]]
"""Returns what follows a place, or None if nobody answered; waits a moment for something new. Asked for the same place
again, it asks another replica."""


class Copying:
    """Of one replica. On the event loop's thread."""

    def __init__(self, replica: Replica, log: BehindCopy, read: ReadJournal) -> None:
        """`log` hands nothing over before the copy is whole."""
        self._replica, self._log, self._read = replica, log, read
        self._task: asyncio.Task[None] | None = None
        self._rest, self._share = b"", SHARE_FIRST
        self._before: tuple[int, int] | None = None
        """The work that was done, and that there was, before the last step if that rested."""
        self.is_near = False
        """Whether next to nothing is left of what the other group had saved a moment ago."""
        self.hurries = False
        """Callers wait for the accounts that have just moved."""
        self._records, self._begun_s = 0, time.monotonic()
        """Copied so far, and since when."""

    @property
    def is_done(self) -> bool:
        """Whether the group has become itself."""
        return not self._replica.machine.book.is_copied

    def start(self) -> None:
        """Copy on, if there is something left."""
        if self.is_done:
            step_back()
            self._log.release()
        else:
            self._log.copying = self._sentence()
            step_aside()
            self._task = asyncio.create_task(self._run(), name="copy")

    async def stop(self) -> None:
        """End; what is being taken over is taken whole."""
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
                # Another replica may have a sound block there: whoever reads asks that one for the same place.
                LOG.warning("the copy does not go on: %s", stopped)
                self._rest = b""
                await asyncio.sleep(PAUSE_S)
            except Exception as error:
                LOG.exception("the copy failed")
                words = f"copying another group's journal failed, which is a bug: {error!r}; start again"
                self._replica.fail(EngineStopped(ExitCode.APPLY_FAILED, words))
                return
        LOG.info("this group has its accounts now", extra={"log_index": machine.head.log_index})
        step_back()
        self._replica.applier.jumped_to(machine.head.log_index)
        self._replica.begin_own()
        self._log.release()

    async def _step(self) -> None:
        """Copy the next part."""
        machine = self._replica.machine
        head = machine.head
        found = await self._read(Place(head.log_index, head.next_position, len(self._rest)))
        if found is None:
            self.is_near = False
            await asyncio.sleep(PAUSE_S)
            return
        if found.path and not head.log_index:
            path = (*found.path, self._replica.place.group)
            await asyncio.shield(self._replica.applier.run(lambda: machine.begin_as(path)))
        if not self._records:  # how long it took to be answered at all says nothing of the rest
            self._begun_s = time.monotonic()
        new = self._cut_off(found.data)
        is_far = len(found.data) > NEAR_BYTES or len(new) > PART_BLOCKS
        copied, saved = _work(head.log_index, head.next_position), _work(found.saved_log_index, found.saved_position)
        share = self._share_at(copied, saved, is_far=is_far and not self.hurries)
        for blocks in self._parts(new, rests=share < 1):
            began_s = time.monotonic()
            # Behind the cut all is the other group's own.
            await take_over(self._replica, blocks, lambda: self.is_done, saves=not self.hurries)
            self._note(head.log_index, found.saved_log_index)
            head = machine.head
            if share < 1:
                await asyncio.sleep(min((time.monotonic() - began_s) * (1 / share - 1), REST_S_MAX))
        behind = self._note(head.log_index, found.saved_log_index)
        self.is_near = share == 1 and behind <= NEAR_RECORDS
        if not self.is_done and not self.hurries:
            await asyncio.sleep(NEAR_S)

    def _share_at(self, copied: int, saved: int, *, is_far: bool) -> float:
        """Return how much of the time to copy in, with so much `_work` done of so much."""
        before, self._before = self._before, (copied, saved) if is_far else None
        if before is not None and 2 * (saved - before[1]) > copied - before[0] > 0:
            self._share = min(1.0, 2 * self._share)
        return self._share if is_far else 1.0

    @staticmethod
    def _parts(blocks: list[bytes], *, rests: bool) -> list[list[bytes]]:
        """Return what is to be saved at a time: little, where there are rests between, as others' syncs wait for it."""
        if not rests:
            return [blocks] if blocks else []
        parts, size = [list[bytes]()], 0
        for block in blocks:
            if size and (size + len(block) > PART_BYTES or len(parts[-1]) == PART_BLOCKS):
                parts.append([])
                size = 0
            parts[-1].append(block)
            size += len(block)
        return parts if blocks else []

    def _note(self, before: int, saved: int) -> int:
        """Tell operators how far the copy is, which was at one log index, of a journal that is saved up to another one;
        return how many records are left."""
        log_index = self._replica.machine.head.log_index
        self._records += log_index - before
        self._log.copying = self._sentence(left := max(0, saved - log_index))
        return left

    def _sentence(self, behind: int | None = None) -> str:
        """Say what is left, and how long that takes."""
        place, took_s = self._replica.place, time.monotonic() - self._begun_s
        words = f"copies group {group_config(place.config, place.group).splits}'s journal"
        if behind is None or behind >> INDEX_SHIFT:  # that begins with another one's, and the indexes leap
            return words
        left_s = behind * took_s / max(self._records, 1)
        return f"{words}: {behind} log records are left, for about {left_s:.0f} s"

    def _cut_off(self, data: bytes) -> list[bytes]:
        """Return the whole blocks of what came, up to the first that is none, and keep the rest."""
        found, whole, at = list[bytes](), self._rest + data, 0
        while len(whole) - at >= HEADER_BYTES:
            try:
                end = at + peek_length(whole[at : at + HEADER_BYTES])
            except BlockDamaged as error:
                if found:  # it comes first the next time
                    self._rest = b""
                    return found
                raise EngineStopped(ExitCode.DATA_DAMAGED, f"what was sent is damaged: {error}") from error
            if end > len(whole):
                break
            found.append(whole[at:end])
            at = end
        self._rest = whole[at:]
        return found


def _work(log_index: int, position: int) -> int:
    """Return what it takes to copy a journal up to there, in rows. By its records alone, single posts would seem to
    outrun the copy of any bulk."""
    return position + BLOCK_ROWS * log_index
